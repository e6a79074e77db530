//! Staged transactions through the client library: begin, append, and commit or abort.

use std::time::Duration;

use futures_util::FutureExt as _;
use sequor_broker::testing::Cluster;
use sequor_client::{
    AppendError, AppendOnceError, Client, Compare, ElectionError, Offset, Op, OpenTransaction, Producer,
    Record, Rejection, TopicRetention, Transaction, TransactionError,
    protocol::{FenceScope, Sequence, SequenceOutcome, limits::TRANSACTION_TIMEOUT_MS_MAX},
};
use sequor_sim::simulate;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{
    record_helpers::{append, open_producer, read_values},
    restore::{open_backup, restore, restore_options, take_backup},
};

const MINUTE: Duration = Duration::from_secs(60);

/// Begins a transaction, and waits until the brokers have staged these values.
async fn stage(producer: &Producer, values: &[&'static str]) -> OpenTransaction {
    let mut transaction = producer.begin().await.unwrap();
    for value in values {
        transaction.append(Record::new(*value)).await.unwrap();
    }
    transaction.flush().await.unwrap();
    transaction
}

fn rejection(error: AppendError) -> Rejection {
    match error {
        AppendError::Rejected(rejection) => rejection,
        other => panic!("not a rejection: {other:?}"),
    }
}

async fn assert_no_transactions(client: &Client) {
    assert_eq!(client.transactions().list().await.unwrap(), []);
}

#[test]
fn open_transaction_delays_no_reader_and_commits_contiguously() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let mut tail = client.tail(Offset(0)).await.unwrap();
        let mut transaction = stage(&producer, &["first"]).await;
        append(&producer, "plain").await;
        assert_eq!(tail.recv().await.unwrap().text(), Some("plain"));

        transaction.append(Record::new("second")).await.unwrap();
        let committed = transaction.commit().await.unwrap();
        assert_eq!((committed.offset, committed.end), (Some(Offset(1)), Offset(3)));
        assert_eq!(tail.recv().await.unwrap().text(), Some("first"));
        assert_eq!(tail.recv().await.unwrap().text(), Some("second"));
        assert_no_transactions(&client).await;
    });
}

#[test]
fn large_transaction_is_written_once_despite_lost_replies_and_leaders() {
    simulate(2, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let values: Vec<_> = (0..600).map(|number| format!("{number:<10000}")).collect();
        let mut transaction = producer.begin().await.unwrap();
        for (number, value) in values.iter().enumerate() {
            transaction.append(Record::new(value.clone())).await.unwrap();
            if number % 250 == 249 {
                let dead = cluster.kill_leader().await.unwrap();
                cluster.restart(dead).unwrap();
            }
        }
        transaction.flush().await.unwrap();

        let leader = cluster.leader().await.unwrap();
        cluster.drop_replies(leader, true).unwrap();
        let kill_after_commit = async {
            let has_committed = || cluster.status(leader).is_some_and(|status| status.end == Offset(600));
            while !has_committed() {
                sleep(Duration::from_millis(1)).await;
            }
            cluster.kill(leader).unwrap();
        };
        let (committed, ()) = tokio::join!(transaction.commit(), kill_after_commit);
        let committed = committed.unwrap();
        assert_eq!(
            (committed.offset, committed.end, committed.duplicate),
            (Some(Offset(0)), Offset(600), true)
        );
        assert!(read_values(&client).await == values);
    });
}

#[test]
fn aborted_dropped_and_failed_transactions_write_nothing() {
    simulate(3, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let once = || Transaction::new().when(Compare::absent("done")).then(Op::put("done", ""));
        stage(&producer, &["aborted"]).await.abort().await.unwrap();
        assert_no_transactions(&client).await;
        drop(stage(&producer, &["dropped"]).await);
        producer.flush().await.unwrap();
        assert_no_transactions(&client).await;

        let first = stage(&producer, &["once"]).await.commit_with(once()).await.unwrap();
        assert_eq!((first.failed_compare, first.results.len()), (None, 1));
        let second = stage(&producer, &["twice"]).await.commit_with(once()).await.unwrap();
        assert!(second.failed_compare.is_some());
        assert_eq!(stage(&producer, &[]).await.commit().await.unwrap().offset, None);

        assert_eq!(read_values(&client).await, ["once"]);
        assert_no_transactions(&client).await;
        client.close().await.unwrap();
    });
}

#[test]
fn transaction_expires_at_its_timeout_and_not_before() {
    simulate(4, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let commit_after_90_seconds = async |timeout| {
            let mut transaction = producer.begin_with_timeout(timeout).await?;
            transaction.append(Record::new("slow")).await?;
            transaction.flush().await?;
            sleep(Duration::from_secs(90)).await;
            transaction.commit().await
        };
        let expired = rejection(commit_after_90_seconds(MINUTE).await.unwrap_err());
        assert_eq!(expired, TransactionError::Expired { timeout_ms: 60_000 }.into());
        // The message advises a longer timeout.
        commit_after_90_seconds(2 * MINUTE).await.unwrap();
        assert_eq!(read_values(&client).await, ["slow"]);

        let out_of_range =
            Rejection::TransactionTimeoutOutOfRange { found: 0, max: TRANSACTION_TIMEOUT_MS_MAX };
        assert_eq!(rejection(commit_after_90_seconds(Duration::ZERO).await.unwrap_err()), out_of_range);
    });
}

#[test]
fn operator_aborts_only_the_listed_transaction() {
    simulate(5, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let operator = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let mut transaction = stage(&producer, &["a", "b"]).await;
        let listed = operator.transactions().list().await.unwrap().remove(0);
        assert_eq!((listed.producer_name.as_deref(), listed.records, listed.failure), (Some("p"), 2, None));
        assert!(operator.transactions().abort(&listed).await.unwrap());

        transaction.append(Record::new("c")).await.unwrap();
        let aborted = rejection(transaction.commit().await.unwrap_err());
        assert_eq!(aborted, TransactionError::AbortedByOperator.into());

        let next = stage(&producer, &["next"]).await;
        assert!(!operator.transactions().abort(&listed).await.unwrap());
        next.commit().await.unwrap();
        assert_eq!(read_values(&client).await, ["next"]);
    });
}

#[test]
fn transaction_ends_with_its_producer() {
    simulate(6, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let zombie = stage(&open_producer(&client).await, &["zombie"]).await;
        let successor = cluster.client().await.unwrap();
        let _reopened = open_producer(&successor).await;
        assert_no_transactions(&successor).await;
        let error = zombie.commit().await.unwrap_err();
        assert!(matches!(error, AppendError::Fenced(_)), "{error:?}");

        let process = cluster.process();
        let vanishing = process.client().await.unwrap();
        let session = vanishing.anonymous_producer(Duration::from_secs(5)).open().await.unwrap();
        let _abandoned = stage(&session, &["abandoned"]).await;
        process.cut_off();
        sleep(MINUTE).await;
        assert_no_transactions(&successor).await;
        assert_eq!(successor.end().await.unwrap().end, Offset(0));
    });
}

#[test]
fn commit_is_rejected_if_a_topic_was_recreated_or_the_log_was_fenced() {
    simulate(7, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let mut transaction = producer.begin().await.unwrap();
        transaction.append(Record::new("old").with_topic("orders")).await.unwrap();
        transaction.flush().await.unwrap();
        assert!(other.topics().delete("orders").await.unwrap());
        other.topics().create("orders", TopicRetention::Inherited).await.unwrap();
        assert_eq!(rejection(transaction.commit().await.unwrap_err()), TransactionError::TopicDeleted.into());

        let transaction = stage(&producer, &["before the fence"]).await;
        let _lock = other.lock("writer").fence(FenceScope::Log).acquire().await.unwrap();
        let fenced = rejection(transaction.commit().await.unwrap_err());
        assert!(matches!(fenced, Rejection::FencingTokenRequired { .. }), "{fenced:?}");
        assert_eq!(other.end().await.unwrap().end, Offset(0));
    });
}

#[test]
fn ignored_error_or_cancelled_call_prevents_the_commit() {
    simulate(8, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let mut transaction = stage(&producer, &["valid"]).await;
        transaction.append(Record::new(vec![0; 2 << 20])).await.unwrap_err();
        assert!(matches!(transaction.commit().await, Err(AppendError::Record(_))));

        let mut transaction = stage(&producer, &["valid"]).await;
        assert!(matches!(producer.begin().await, Err(AppendError::TransactionInProgress)));
        transaction.append(Record::new("in flight")).await.unwrap();
        assert!(transaction.flush().now_or_never().is_none());
        assert!(matches!(transaction.commit().await, Err(AppendError::TransactionInterrupted)));

        stage(&producer, &["whole"]).await.commit().await.unwrap();
        assert_eq!(read_values(&client).await, ["whole"]);
    });
}

#[test]
fn consumer_commits_large_results_once_with_their_input() {
    simulate(9, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        open_producer(&client).await.append(Record::new("order").with_topic("orders")).await.unwrap();
        let stage_results = async |client: &Client| {
            let mut member = client.consumer("tickets").topic("orders").join().await.unwrap();
            let order = member.recv().await.unwrap();
            let mut results = member.begin(&order).await.unwrap();
            for _ in 0..300 {
                results.append(Record::new(vec![b't'; 10_000]).with_topic("tickets")).await.unwrap();
            }
            (member, results)
        };

        let process = cluster.process();
        let (mut zombie, stale) = stage_results(&process.client().await.unwrap()).await;
        process.cut_off();
        let (mut member, results) = stage_results(&client).await;
        member.commit_transaction(results).await.unwrap();
        process.reconnect();
        zombie.commit_transaction(stale).await.unwrap_err();

        assert_eq!(client.topics().get("tickets").await.unwrap().unwrap().end, Offset(300));
        assert_eq!(client.groups().lags_of("tickets").await.unwrap()[0].records, 0);
    });
}

#[test]
fn writers_that_resume_by_sequence_number_reject_discarded_records() {
    simulate(10, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let input = || ["a", "b", "c"].map(Record::new);
        let _abandoned = stage(&open_producer(&client).await, &["a", "b"]).await;

        let successor = cluster.client().await.unwrap();
        let error = successor.append_once("p", input()).await.unwrap_err();
        assert!(
            matches!(&error, AppendOnceError::Aborted { indexes, .. } if *indexes == (0..2)),
            "{error:?}"
        );
        let error = successor.elected_producer("p").campaign().await.unwrap_err();
        assert!(matches!(error, ElectionError::Aborted(_)), "{error:?}");

        let resending = successor.producer("p").from_sequence(Sequence(0)).open().await.unwrap();
        let resent = rejection(resending.append(Record::new("a")).await.unwrap_err());
        assert_eq!(resent, Rejection::Aborted { first: Sequence(0), end: Sequence(2) });
        assert!(matches!(resending.begin().await, Err(AppendError::ExternalSequence)));
        let counting = successor.producer("q").keep_sequence().open().await.unwrap();
        assert!(matches!(counting.begin().await, Err(AppendError::ExternalSequence)));
        assert_eq!(successor.end().await.unwrap().end, Offset(0));
    });
}

#[test]
fn abort_leaves_the_sequence_numbers_of_other_writes_written() {
    simulate(11, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let mut transaction = stage(&producer, &["staged"]).await;
        append(&producer, "plain").await;
        transaction.append(Record::new("staged")).await.unwrap();
        transaction.flush().await.unwrap();
        transaction.abort().await.unwrap();
        stage(&producer, &["committed"]).await.commit().await.unwrap();

        let aborted = client.producers().get("p").await.unwrap().unwrap().aborted;
        assert_eq!(aborted, [(Sequence(0), Sequence(1)), (Sequence(2), Sequence(3))]);
    });
}

#[test]
fn resent_record_has_an_unknown_outcome_if_the_brokers_have_not_recorded_its_abort() {
    simulate(12, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let mut transaction = producer.begin().await.unwrap();
        for _ in 0..257 {
            transaction.append(Record::new("staged")).await.unwrap();
            transaction.flush().await.unwrap();
            append(&producer, "plain").await;
        }
        transaction.abort().await.unwrap();

        let resending = client.producer("p").from_sequence(Sequence(512)).open().await.unwrap();
        let error = resending.append(Record::new("staged")).await.unwrap_err();
        assert!(
            matches!(error, AppendError::Unknown { last: Some(Rejection::SequenceInDoubt { .. }), .. }),
            "{error:?}"
        );
    });
}

#[tokio::test]
async fn restore_keeps_committed_transactions_and_fails_open_ones() {
    let cluster = Cluster::start(1).await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let producer = open_producer(&client).await;
    stage(&producer, &["committed", "too"]).await.commit().await.unwrap();
    let _open = stage(&producer, &["open"]).await;
    let dir = TempDir::new().unwrap();
    restore(open_backup(&take_backup(&client).await), dir.path(), &restore_options(None)).unwrap();

    let cluster = Cluster::builder().data_dir(dir.path()).start().await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let listed = client.transactions().list().await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|it| it.failure)), [Some(TransactionError::Restored)]);
    let id = producer.initial_state().id;
    let resolve = |number| client.producers().resolve(id, producer.epoch(), Sequence(number), false);
    assert!(matches!(resolve(1).await, Ok(SequenceOutcome::Committed { .. })));
    assert_eq!(resolve(3).await.unwrap(), SequenceOutcome::Aborted);
    stage(&open_producer(&client).await, &["after"]).await.commit().await.unwrap();
    assert_eq!(read_values(&client).await, ["committed", "too", "after"]);
}

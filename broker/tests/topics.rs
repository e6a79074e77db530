//! Topics through the client library: offsets, transactions, consumer groups, retention and access control.

use std::{collections::BTreeSet, time::Duration};

use sequor_client::{
    AppendError, CallError, Client, Compare, CompareOp, ConsumerError, Offset, Record, RecordFilter,
    TailError, TailRecord, TopicRetention, Transaction, UnprocessedPolicy,
    core::SubscriptionFailure,
    protocol::{FenceScope, Rejection, Sequence, TopicError},
};
use sequor_sim::simulate;
use tokio::time::sleep;

fn record(topic: &str, value: u64) -> Record {
    Record::new(value.to_string()).with_topic(topic)
}

/// Returns all readable records that match a filter.
async fn read_all(client: &Client, filter: RecordFilter) -> Vec<TailRecord> {
    let bounds = client.bounds(filter.topic.as_deref()).await.unwrap();
    let mut tail = client.tail_filtered(bounds.first, filter).await.unwrap();
    let mut all = Vec::new();
    while let Some(record) = tail.next_before(bounds.end).await.unwrap() {
        all.push(record);
    }
    all
}

/// Returns the topic offset and the log offset of each readable record of a topic.
async fn offsets(client: &Client, topic: &str) -> Vec<(u64, u64)> {
    let all = read_all(client, RecordFilter::topic(topic)).await;
    all.iter().map(|record| (record.offset.0, record.log_offset().0)).collect()
}

/// Appends one record to each of these topics, in order.
async fn append_to(client: &Client, topics: impl IntoIterator<Item = &'static str>) {
    let producer = client.producer("writer").open().await.unwrap();
    for topic in topics {
        drop(producer.send(record(topic, 0)).await.unwrap());
    }
    producer.flush().await.unwrap();
}

#[test]
fn producers_share_a_topic_whose_offsets_have_no_gaps() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut early = client.tail_topic("orders", Offset(0)).await.unwrap();
        let a = client.producer("a").open().await.unwrap();
        let b = client.producer("b").open().await.unwrap();
        assert_eq!(a.append(Record::new("none")).await.unwrap().topic_offset, None);
        a.append_batch([record("orders", 0), record("orders", 1)]).await.unwrap();
        a.append(record("audit", 0)).await.unwrap();
        cluster.kill_leader().await.unwrap();
        let ack = b.append(record("orders", 2)).await.unwrap();
        assert_eq!((ack.first_offset, ack.topic_offset), (Offset(4), Some(Offset(2))));

        assert_eq!(offsets(&client, "orders").await, [(0, 1), (1, 2), (2, 4)]);
        assert_eq!(
            early.recv().await.unwrap().text(),
            Some("0"),
            "a reader may start before its topic exists"
        );
        let log = read_all(&client, RecordFilter::default()).await;
        let topics =
            log.iter().map(|record| record.topic.as_ref().map(|topic| (&*topic.name, topic.offset.0)));
        let expected =
            [None, Some(("orders", 0)), Some(("orders", 1)), Some(("audit", 0)), Some(("orders", 2))];
        assert_eq!(topics.collect::<Vec<_>>(), expected);
    });
}

#[test]
fn resent_records_keep_their_topic_offsets_and_cannot_change_their_topic() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_to(&client, ["orders"]).await;
        let resend = async || client.producer("p").from_sequence(Sequence(0)).open().await.unwrap();
        resend().await.append_batch([record("orders", 1), record("orders", 2)]).await.unwrap();

        let again = resend().await;
        for offset in [1, 2] {
            let ack = again.append(record("orders", offset)).await.unwrap();
            assert_eq!((ack.duplicate, ack.topic_offset), (true, Some(Offset(offset))));
        }

        for records in [vec![record("other", 1)], vec![record("other", 1), record("other", 2)]] {
            let error = resend().await.append_batch(records).await.unwrap_err();
            assert!(format!("{error:?}").contains("SequenceReused"), "{error:?}");
        }
    });
}

#[test]
fn readers_of_a_topic_or_a_producer_start_at_any_offset_of_a_long_chain() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_to(&client, ["a", "b"].repeat(700)).await;
        for from in [0, 255, 256, 257, 699] {
            let first = client.tail_topic("b", Offset(from)).await.unwrap().recv().await.unwrap();
            assert_eq!((first.offset.0, first.log_offset().0), (from, 2 * from + 1));
        }
        client.cluster().trim_log(Offset(301)).await.unwrap();
        let by_producer = RecordFilter { producer: Some("writer".into()), ..RecordFilter::default() };
        assert!(read_all(&client, by_producer).await.iter().map(|record| record.offset.0).eq(0..1400));
        assert!(offsets(&client, "a").await.into_iter().eq((0..700).map(|offset| (offset, 2 * offset))));
    });
}

#[test]
fn transaction_appends_to_several_topics_if_a_topic_ends_where_expected() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        let transfer = |expected| {
            let start =
                Transaction::new().when(Compare::TopicEnd("a".into(), CompareOp::Equal, Offset(expected)));
            ["a", "b", "a"].iter().fold(start, |txn, topic| txn.append(&record(topic, expected)).unwrap())
        };
        assert_eq!(producer.transact(transfer(0)).await.unwrap().topic_offsets, [0, 0, 1].map(Offset));
        assert!(producer.transact(transfer(0)).await.unwrap().failed_compare.is_some());

        // The first attempt commits, and changes the end offset that its retry compares.
        let leader = cluster.leader().await.unwrap();
        cluster.drop_replies(leader, true).unwrap();
        let fail_over = async {
            sleep(Duration::from_millis(200)).await;
            cluster.kill(leader).unwrap();
        };
        let done = tokio::join!(producer.transact(transfer(2)), fail_over).0.unwrap();
        assert_eq!((done.duplicate, done.failed_compare), (true, None));
        assert_eq!(done.topic_offsets, [2, 1, 3].map(Offset));
        assert_eq!(offsets(&client, "a").await, [(0, 0), (1, 2), (2, 3), (3, 5)]);
    });
}

#[test]
fn reader_of_a_deleted_topic_fails_instead_of_reading_its_successor() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_to(&client, ["t"]).await;
        let mut tail = client.tail_topic("t", Offset(0)).await.unwrap();
        tail.recv().await.unwrap();
        assert!(client.topics().delete("t").await.unwrap());
        append_to(&client, ["t", "t"]).await;
        let error = tail.recv().await.unwrap_err();
        let deleted = SubscriptionFailure::Rejected(TopicError::Deleted.into_rejection("t"));
        assert!(matches!(&error, TailError::Failed(failure) if *failure == deleted), "{error:?}");
        assert_eq!(offsets(&client, "t").await, [(0, 1), (1, 2)]);
    });
}

#[test]
fn trim_of_the_log_takes_no_record_of_a_topic() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        client.topics().create("audit", TopicRetention::FOREVER).await.unwrap();
        append_to(&client, ["audit", "noise", "noise", "noise", "audit"]).await;
        assert_eq!(client.cluster().trim_log(Offset(3)).await.unwrap(), Offset(3));
        assert_eq!(offsets(&client, "audit").await, [(0, 0), (1, 4)]);
        assert_eq!(offsets(&client, "noise").await, [(0, 1), (1, 2), (2, 3)]);

        client.topics().trim("noise", Offset(2), UnprocessedPolicy::Reject).await.unwrap();
        assert_eq!(offsets(&client, "noise").await, [(2, 3)]);
        let error = client.tail_topic("noise", Offset(1)).await.unwrap().recv().await.unwrap_err();
        assert_eq!(error.trimmed_before(), Some(Offset(2)));

        client.topics().trim("audit", Offset(2), UnprocessedPolicy::Reject).await.unwrap();
        assert_eq!(offsets(&client, "audit").await, []);
        assert_eq!(client.end().await.unwrap().first, Offset(3));
    });
}

#[test]
fn topic_removes_records_by_size_and_by_age_even_on_an_idle_cluster() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let day = Duration::from_secs(86_400);
        client
            .topics()
            .create("small", TopicRetention::Own { age_ms: None, bytes: Some(2000) })
            .await
            .unwrap();
        client
            .topics()
            .create("young", TopicRetention::Own { age_ms: Some(86_400_000), bytes: None })
            .await
            .unwrap();
        append_to(&client, ["small", "young"].repeat(50)).await;
        let small = client.topics().get("small").await.unwrap().unwrap();
        assert!((2000..2250).contains(&small.bytes), "{small:?}");

        sleep(day / 2).await;
        let noon = client.time_ms().await.unwrap();
        append_to(&client, ["young"]).await;
        assert_eq!(client.offset_at_in(Some("young"), noon).await.unwrap(), Offset(50));
        assert_eq!(offsets(&client, "young").await.len(), 51);
        sleep(day * 3 / 4).await;
        assert_eq!(offsets(&client, "young").await, [(50, 100)]);
        assert_eq!(client.end().await.unwrap().first.0, 2 * small.first.0);
    });
}

#[test]
fn group_counts_its_lag_in_its_topic_and_protects_the_topic() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_to(&client, ["noise", "orders"].repeat(3)).await;
        let mut member = client.consumer("billing").topic("orders").join().await.unwrap();
        let order = member.recv().await.unwrap();
        member.commit_with(&order, [record("invoices", 1), record("mail", 1)]).await.unwrap();
        append_to(&client, ["noise", "orders"]).await;
        let lag = client.groups().lags_of("billing").await.unwrap().remove(0);
        assert_eq!((lag.group.position, lag.records, lag.is_exact), (Offset(1), 3, true));
        assert_eq!(offsets(&client, "mail").await, [(0, 7)]);

        let bad = member.recv().await.unwrap();
        member.dead_letter(bad.offset, "invalid").await.unwrap();
        assert_eq!(client.dead_letters().list("billing", Offset(0)).await.unwrap()[0].record, bad);

        client.cluster().trim_log(Offset(8)).await.expect("the topic keeps its records");
        let trim = client.topics().trim("orders", Offset(3), UnprocessedPolicy::Reject).await;
        assert!(matches!(trim, Err(ConsumerError::Unprocessed(_))), "{trim:?}");
        let delete = client.topics().delete("orders").await;
        assert!(matches!(delete, Err(CallError::Rejected(Rejection::TopicInUse { .. }))), "{delete:?}");
        member.leave().await.unwrap();
        let other = client.consumer("billing").topic("noise").change_filter().join().await;
        assert!(matches!(other, Err(ConsumerError::FilterMismatch(_))), "{other:?}");

        client.topics().trim("orders", Offset(3), UnprocessedPolicy::Delete).await.unwrap();
        let late = client.consumer("billing").topic("orders").join().await;
        assert!(matches!(late, Err(ConsumerError::Trimmed { records: 1, .. })), "{late:?}");
    });
}

#[test]
fn partitions_of_a_group_share_the_records_of_its_topic() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_to(&client, ["noise", "orders"].repeat(5)).await;
        let builder = client.consumer("g").topic("orders");
        let mut group = builder.join_partitioned(2.try_into().unwrap()).await.unwrap();
        let mut seen = BTreeSet::new();
        let mut members = Vec::new();
        for _ in 0..2 {
            members.push(group.next().await.unwrap());
        }
        append_to(&client, ["noise", "orders"]).await;

        for member in &mut members {
            while let Some(record) = member.next_before(Offset(6)).await.unwrap() {
                assert!(seen.insert(record.offset.0));
                member.commit(&record).await.unwrap();
            }
        }

        assert!(seen.into_iter().eq(0..6));
        assert!(client.groups().lags_of("g").await.unwrap().iter().all(|lag| lag.records == 0));
    });
}

#[test]
fn only_the_holder_of_a_fence_changes_its_topic() {
    simulate(1, 1, async |cluster| {
        let holder = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let _lock = holder.lock("l").fence(FenceScope::Topic("t".into())).acquire().await.unwrap();
        append_to(&holder, ["t"]).await;
        let producer = other.producer("other").open().await.unwrap();
        producer.append(record("free", 1)).await.unwrap();

        let error = producer.append(record("t", 1)).await.unwrap_err();
        let is_fenced = matches!(error, AppendError::Rejected(Rejection::FencingTokenRequired { .. }));
        assert!(is_fenced, "{error:?}");
        assert!(other.topics().delete("t").await.is_err());
        assert!(holder.topics().delete("t").await.unwrap());
    });
}

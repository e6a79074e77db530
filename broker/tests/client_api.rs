//! Simulation tests of the client library's supporting features: shutdown, streams, batching, limits and statistics.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _};
use sequor_client::{
    Client, KeyRange, Offset, Record, RecordFilter, TailError, TopicRetention, Transaction, WatchEvent,
    WatchQuery, WriteOutcome, protocol::batch::BatchBuilder,
};
use sequor_sim::simulate;
use tokio::time::{sleep, timeout};

use crate::record_helpers::{append, enqueue, numbered_values, open_producer, read_values, read_with_times};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn lock_is_free_immediately_after_release_or_client_close() {
    simulate(1, 1, |cluster| async move {
        let first = cluster.client().await.unwrap();
        let second = cluster.client().await.unwrap();
        let take = |client: &Client, name| client.lock(name).ttl(600 * SECOND).wait(SECOND).acquire();
        let shared = Arc::new(take(&first, "a").await.unwrap());
        let held = take(&first, "b").await.unwrap();
        for _ in 0..2 {
            shared.release().await.unwrap();
        }
        assert!(shared.validity().remaining().is_zero());

        let next = take(&second, "a").await.unwrap();
        drop(shared);
        first.close().await.unwrap();
        timeout(Duration::ZERO, held.lost()).await.expect("the holder's tasks are notified");
        take(&second, "b").await.unwrap();
        assert!(
            next.kv().transact(next.transaction()).await.unwrap().failed_compare.is_none(),
            "the lock is still held"
        );
    });
}

#[test]
fn records_can_be_read_in_batches_and_as_streams() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let mut watch =
            client.kv().watch(WatchQuery::new(KeyRange::prefix("k")).with_snapshot()).await.unwrap();
        assert!(matches!(watch.next().await, Some(Ok(WatchEvent::Reset))));
        let producer = client.producer("orders").open().await.unwrap();
        let sent: Vec<_> =
            (0..10).map(|number| producer.try_send(Record::new(format!("{number}"))).unwrap()).collect();
        for (acknowledgement, offset) in sent.into_iter().zip(0..) {
            assert_eq!(acknowledgement.await.unwrap().first_offset, Offset(offset));
        }
        let tail = client.tail(Offset(8)).await.unwrap();
        let last: Vec<_> = tail.take(2).try_collect().await.unwrap();
        assert_eq!([last[0].text(), last[1].text()], [Some("8"), Some("9")]);

        let mut group = client.consumer("g").join().await.unwrap();
        let first: Vec<_> = group.by_ref().take(2).try_collect().await.unwrap();
        group.commit(&first).await.unwrap();
        sleep(SECOND).await;
        for (max, count, position) in [(3, 3, 5), (100, 5, 10)] {
            let batch = group.next_batch(max).await.unwrap();
            group.commit(&batch).await.unwrap();
            assert_eq!((batch.len(), group.group().position), (count, Offset(position)));
        }
        assert_eq!(client.stats().records_written, 10);
    });
}

#[test]
fn tail_returns_batches_like_a_consumer_and_its_error_after_them() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        client.topics().create("t", TopicRetention::Inherited).await.unwrap();
        let mut tail = client.tail_topic("t", Offset(0)).await.unwrap();
        timeout(SECOND, tail.next_batch(3)).await.expect_err("there is no record yet");

        for _ in 0..2 {
            producer.append_batch(["a", "b"].map(|value| Record::new(value).with_topic("t"))).await.unwrap();
        }
        sleep(SECOND).await;
        client.topics().delete("t").await.unwrap();
        sleep(5 * SECOND).await;

        for expected in [&[0_u64, 1, 2][..], &[3]] {
            let batch = tail.next_batch(3).await.unwrap();
            assert_eq!(batch.iter().map(|record| record.offset.0).collect::<Vec<_>>(), expected);
        }
        let error = tail.next_batch(3).await.unwrap_err();
        assert!(matches!(error, TailError::Failed(_)), "{error:?}");
    });
}

#[test]
fn records_sent_while_a_batch_is_in_flight_share_the_next_batch() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        for value in numbered_values(5_000) {
            drop(enqueue(&producer, value).await);
        }
        producer.flush().await.unwrap();
        assert_eq!(read_values(&client).await, numbered_values(5_000));
        let batches = cluster.status(cluster.brokers()[0]).unwrap().counters.batches;
        assert!((1..1_000).contains(&batches), "{batches} batches");
    });
}

#[test]
fn failed_tail_is_closed_and_its_client_keeps_working() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let mut beyond = client.tail(Offset(1)).await.unwrap();
        assert!(matches!(beyond.recv().await, Err(TailError::Failed(_))));
        assert!(matches!(beyond.recv().await, Err(TailError::Closed)));
        let stream: Vec<_> = client.tail(Offset(1)).await.unwrap().collect().await;
        assert!(matches!(stream[..], [Err(TailError::Failed(_))]), "a stream ends after its error");
        append(&open_producer(&client).await, "a").await;
    });
}

#[test]
fn filtered_batch_has_only_matching_records_before_the_end() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let records = ["eu/1", "us/1", "us/2", "eu/2", "eu/3"].map(|key| Record::new(key).with_key(key));
        open_producer(&client).await.append_batch(records).await.unwrap();
        let filter = RecordFilter { keys: Some("eu/".into()), ..RecordFilter::default() };
        let mut tail = client.tail_filtered(Offset(0), filter).await.unwrap();
        for (end, expected) in [(2, Some(0)), (3, None), (4, Some(3)), (4, None), (5, Some(4))] {
            let batch = tail.next_raw_batch_before(Offset(end)).await.unwrap();
            let offsets =
                batch.map(|batch| batch.records().map(|record| record.offset.0).collect::<Vec<_>>());
            assert_eq!((offsets, tail.position()), (expected.map(|offset| vec![offset]), Offset(end)));
        }
    });
}

#[test]
fn every_kind_of_write_sets_the_timestamp() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let start = client.wall_clock_ms();
        let transaction = || Transaction::new().append(&Record::new("transaction")).unwrap();
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("encoded batch")).unwrap();
        producer.send_batch(batch).await.unwrap().await.unwrap();
        producer.append_batch([Record::new("batch"), Record::new("old").with_timestamp(5)]).await.unwrap();
        producer.transact(transaction()).await.unwrap();
        client.kv().transact(transaction()).await.unwrap();
        let mut group = client.consumer("g").join().await.unwrap();
        let record = group.recv().await.unwrap();
        group.commit_with(&record, [Record::new("result")]).await.unwrap();

        let now = start..=client.wall_clock_ms();
        let (current, others): (Vec<_>, _) =
            read_with_times(&client).await.into_iter().partition(|(_, timestamp)| now.contains(timestamp));
        assert_eq!((current.len(), others), (5, vec![("old".to_owned(), 5)]));
    });
}

#[test]
fn a_watch_or_tail_beyond_the_limit_is_rejected_and_the_others_continue() {
    simulate(1, 1, |cluster| async move {
        let client = Client::connect(&cluster.client_config().with_subscriptions(2)).await.unwrap();
        let watch = async || client.kv().watch(WatchQuery::new(KeyRange::all())).await;
        let watcher = watch().await.unwrap();
        let mut tail = client.tail(Offset(0)).await.unwrap();
        for error in
            [watch().await.unwrap_err().to_string(), client.tail(Offset(0)).await.unwrap_err().to_string()]
        {
            assert!(error.contains("limit of 2 open watches and tails"), "{error}");
        }

        append(&open_producer(&client).await, "a").await;
        assert_eq!(tail.recv().await.unwrap().text(), Some("a"));
        drop(watcher);
        watch().await.unwrap();
    });
}

#[test]
fn outage_is_counted_once_and_try_send_fails_without_capacity() {
    simulate(1, 1, |cluster| async move {
        let config = cluster.client_config().with_in_flight_bytes(1 << 20).with_request_timeout(30 * SECOND);
        let client = Client::connect(&config).await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        let large = || Record::new(vec![0; 600_000]);
        assert_eq!(client.stats().outages, 0);

        cluster.pause(cluster.brokers()[0]).unwrap();
        let sent = producer.try_send(large()).unwrap();
        assert!(producer.try_send(large()).is_err());
        assert_eq!(sent.await.unwrap_err().outcome(), WriteOutcome::Unknown);
        assert_eq!(client.kv().get("k").await.unwrap_err().outcome(), WriteOutcome::NotDone);
        let stats = client.stats();
        assert!(stats.outages == 1 && stats.request_bytes > 600_000 && stats.connections == 1, "{stats:?}");
    });
}

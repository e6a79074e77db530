//! Simulation tests of consumer groups that name a topic: cycles, a moving first offset, and mixed-up topics.

use std::{num::NonZeroU32, time::Duration};

use sequor_client::{
    AppendError, Client, Consumer, ConsumerError, Offset, Record, RecordFilter, UnprocessedPolicy,
};
use sequor_sim::simulate;
use tokio::time::sleep;

use crate::record_helpers::open_producer;

fn record(topic: &str) -> Record {
    Record::new("x").with_topic(topic)
}

async fn append(client: &Client, topic: &str, count: usize) {
    open_producer(client).await.append_batch(vec![record(topic); count]).await.unwrap();
}

async fn join(client: &Client, group: &str, topic: &str) -> Consumer {
    client.consumer(group).topic(topic).join().await.unwrap()
}

async fn trim(client: &Client, before: u64) {
    client.topics().trim("t", Offset(before), UnprocessedPolicy::Delete).await.unwrap();
}

async fn lag(client: &Client, group: &str) -> u64 {
    client.groups().lags_of(group).await.unwrap()[0].records
}

#[test]
fn group_receives_and_counts_the_replies_to_its_own_requests() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "events", 1).await;
        for (group, input, output) in
            [("saga", "events", "commands"), ("worker", "commands", "events")].repeat(2)
        {
            let mut member = join(&client, group, input).await;
            assert_eq!(lag(&client, group).await, 1);
            let received = member.recv().await.unwrap();
            member.commit_with(&received, [record(output)]).await.unwrap();
        }
    });
}

#[test]
fn revived_group_starts_at_the_first_record_that_remains_when_it_reads() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        drop(join(&client, "g", "t").await);
        append(&client, "t", 10).await;
        trim(&client, 2).await;
        assert_eq!(client.groups().skip_trimmed("g").await.unwrap()[0].1, 2);

        trim(&client, 4).await;
        let mut member = join(&client, "g", "t").await;
        trim(&client, 5).await;
        member.rewind().await.unwrap();
        let first = member.recv().await.unwrap();
        member.commit(&first).await.unwrap();
        assert_eq!((first.offset, member.missed_records(), lag(&client, "g").await), (Offset(5), 3, 4));

        trim(&client, 7).await;
        member.rewind().await.unwrap();
        assert!(matches!(member.recv().await, Err(ConsumerError::Trimmed { records: 1, .. })));
        drop(member);
        assert!(matches!(
            client.consumer("g").topic("t").join().await,
            Err(ConsumerError::Trimmed { records: 1, .. })
        ));
    });
}

#[test]
fn new_partition_skips_trimmed_records_only_for_its_first_member() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "t", 10).await;
        let mut partitions = client.consumer("g").topic("t").join_partitioned(NonZeroU32::MIN).await.unwrap();
        trim(&client, 2).await;
        assert_eq!(partitions.next().await.unwrap().recv().await.unwrap().offset, Offset(2));

        trim(&client, 3).await;
        assert!(matches!(partitions.next().await, Err(ConsumerError::Trimmed { records: 1, .. })));
    });
}

#[test]
fn group_that_opts_to_skip_trimmed_records_counts_them_and_keeps_an_exact_lag() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut member = client.consumer("g").topic("t").skip_trimmed().join().await.unwrap();
        append(&client, "t", 10).await;
        for (first, missed) in [(2, 2), (6, 5)] {
            trim(&client, first).await;
            member.rewind().await.unwrap();
            let received = member.recv().await.unwrap();
            member.commit(&received).await.unwrap();
            assert_eq!(
                (received.offset.0, member.missed_records(), lag(&client, "g").await),
                (first, missed, 9 - first)
            );
        }
    });
}

#[test]
fn record_of_another_topic_cannot_be_committed() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "a", 1).await;
        append(&client, "b", 1).await;
        let foreign = join(&client, "b", "b").await.recv().await.unwrap();
        for builder in [client.consumer("a").topic("a"), client.consumer("log")] {
            let mut member = builder.join().await.unwrap();
            assert_eq!(member.recv().await.unwrap().offset, foreign.offset);
            assert!(matches!(member.commit(&foreign).await, Err(ConsumerError::ForeignRecord(Offset(0)))));
        }
    });
}

#[test]
fn errors_name_the_limit_that_was_exceeded() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mixed = open_producer(&client).await.append_batch(["a", "b"].map(record)).await;
        assert!(matches!(mixed, Err(AppendError::MixedTopics { index: 1 })), "{mixed:?}");

        append(&client, "t", 1).await;
        let mut member = join(&client, "g", "t").await;
        let input = member.recv().await.unwrap();
        let tiny = member.commit_with(&input, vec![record("a"); 70_000]).await;
        assert!(matches!(tiny, Err(ConsumerError::TooLarge { bytes, limit }) if bytes > limit), "{tiny:?}");

        let mut topics = ["a", "b"].repeat(600);
        let alternating = member.commit_with(&input, topics.iter().copied().map(record)).await;
        assert!(matches!(alternating, Err(ConsumerError::TooManyTopicChanges)), "{alternating:?}");
        topics.sort_unstable();
        member.commit_with(&input, topics.into_iter().map(record)).await.unwrap();
    });
}

#[test]
fn failing_record_that_is_trimmed_is_missed_once_and_takes_its_failures_with_it() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "t", 3).await;
        let failing = client.consumer("g").topic("t").handler_loop().until(sleep(Duration::from_secs(5)));
        failing.max_attempts(100).run(async |_| Err::<[Record; 0], _>("invalid".into())).await.unwrap();
        let mut member = client.consumer("g").topic("t").skip_trimmed().join().await.unwrap();
        member.recv().await.unwrap();
        assert_ne!(member.group().failures, 0);

        trim(&client, 1).await;
        for _attempt in 0..2 {
            member.rewind().await.unwrap();
            assert_eq!((member.recv().await.unwrap().offset, member.missed_records()), (Offset(1), 1));
        }
        member.commit([]).await.unwrap();
        assert_eq!(member.group().failures, 0);

        trim(&client, 2).await;
        member.dead_letter(Offset(1), "invalid").await.unwrap();
        assert_eq!((member.recv().await.unwrap().offset, member.missed_records()), (Offset(2), 2));
    });
}

#[test]
fn tail_from_the_earliest_record_survives_a_trim_before_its_start() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&client, "t", 3).await;
        let bounds = client.bounds(Some("t")).await.unwrap();
        trim(&client, 2).await;
        let mut tail =
            client.tail_from_earliest(bounds.first..bounds.end, RecordFilter::topic("t")).await.unwrap();
        assert_eq!((tail.position(), tail.recv().await.unwrap().offset), (Offset(2), Offset(2)));
    });
}

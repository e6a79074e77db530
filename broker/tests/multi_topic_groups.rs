//! Consumer groups of a prefix, of all partitions or of the whole log, while their topics remove records.

use std::num::NonZeroU32;

use sequor_client::{
    CallError, Client, Consumer, ConsumerBuilder, ConsumerError, Offset, Record, Rejection, TopicRetention,
    UnprocessedPolicy,
};
use sequor_sim::simulate;

use crate::record_helpers::{open_producer, trim_as_retention};

/// Runs a test twice: with its records in the brokers' window, and with those up to its last removal before it.
fn in_and_before_window(test: impl AsyncFn(&Client, Remover<'_>) + Copy) {
    for moves_window in [false, true] {
        simulate(1, 1, async |cluster| {
            let client = cluster.client().await.unwrap();
            test(&client, Remover { client: &client, moves_window }).await;
        });
    }
}

struct Remover<'a> {
    client: &'a Client,
    moves_window: bool,
}

impl Remover<'_> {
    /// Removes all records of a topic.
    async fn empty(&self, topic: &str) {
        let end = self.client.bounds(Some(topic)).await.unwrap().end;
        self.client.topics().trim(topic, end, UnprocessedPolicy::Delete).await.unwrap();
        if self.moves_window {
            trim_as_retention(self.client, self.client.end().await.unwrap().end).await;
        }
    }
}

/// Appends one record to each topic. Its key is the topic's name.
async fn append(client: &Client, topics: &[&'static str]) {
    let producer = open_producer(client).await;
    for topic in topics {
        producer.append(Record::new("x").with_key(*topic).with_topic(*topic)).await.unwrap();
    }
}

/// Commits all records up to the end of the log, leaves the group, and returns their offsets.
async fn drain(client: &Client, mut member: Consumer) -> Vec<u64> {
    let end = client.end().await.unwrap().end;
    let mut offsets = Vec::new();
    while let Some(record) = member.next_before(end).await.unwrap() {
        member.commit(&record).await.unwrap();
        offsets.push(record.offset.0);
    }
    member.leave().await.unwrap();
    offsets
}

async fn lag(client: &Client) -> u64 {
    let mut lags = client.groups().lags_of("g").await.unwrap();
    client.groups().count_exact_lags(&mut lags).await.unwrap();
    lags[0].records
}

#[test]
fn group_skips_earlier_removals_across_restarts_and_fails_for_a_later_one() {
    for selector in [None, Some("a/*")] {
        in_and_before_window(async |client, remover| {
            let join = || selector.into_iter().fold(client.consumer("g"), ConsumerBuilder::topic).join();
            append(client, &["a/kept", "a/early", "a/late", "a/kept"]).await;
            remover.empty("a/early").await;
            for _start in 0..2 {
                join().await.unwrap().leave().await.unwrap();
                assert_eq!(lag(client).await, 3);
            }

            remover.empty("a/late").await;
            let error = join().await.unwrap_err();
            assert!(
                matches!(error, ConsumerError::Trimmed { records: 1, is_counted: true, .. }),
                "{error:?}"
            );
            client.groups().skip_trimmed("g").await.unwrap();
            assert_eq!(drain(client, join().await.unwrap()).await, [0, 3]);

            client.groups().seek("g", Offset(0)).await.unwrap();
            assert_eq!(drain(client, join().await.unwrap()).await, [0, 3]);
        });
    }
}

#[test]
fn removal_of_records_that_a_group_does_not_need_never_fails_it() {
    in_and_before_window(async |client, remover| {
        let groups = [
            client.consumer("prefix").topic("a/*"),
            client.consumer("keys").keys("a/"),
            client.consumer("idle").keys("none"),
        ];
        let mut running = Vec::new();
        for group in &groups {
            running.push(group.clone().join().await.unwrap());
        }
        append(client, &["a/1", "b", "a/2"]).await;
        client.topics().trim("b", Offset(1), UnprocessedPolicy::Reject).await.unwrap();
        remover.empty("b").await;
        for (mut member, expected) in running.into_iter().zip([&[0, 2][..], &[0, 2], &[]]) {
            member.rewind().await.unwrap();
            assert_eq!(drain(client, member).await, expected);
        }

        append(client, &["a/1", "b"]).await;
        remover.empty("a/2").await;
        remover.empty("b").await;
        for (group, expected) in groups.into_iter().zip([&[3][..], &[3], &[]]) {
            assert_eq!(drain(client, group.join().await.unwrap()).await, expected);
        }
    });
}

#[test]
fn removal_of_its_own_output_does_not_fail_a_group() {
    in_and_before_window(async |client, remover| {
        append(client, &["in", "in"]).await;
        let mut member = client.consumer("g").join().await.unwrap();
        let first = member.recv().await.unwrap();
        member.commit_with(&first, [Record::new("x").with_topic("out")]).await.unwrap();
        remover.empty("out").await;
        member.rewind().await.unwrap();
        assert_eq!(drain(client, member).await, [1]);

        append(client, &["in"]).await;
        assert_eq!(drain(client, client.consumer("g").join().await.unwrap()).await, [3]);
    });
}

#[test]
fn running_member_that_skips_a_removal_keeps_older_records_and_stores_the_skip() {
    in_and_before_window(async |client, remover| {
        let mut member = client.consumer("g").skip_trimmed().join().await.unwrap();
        append(client, &["kept", "lost", "kept", "lost", "kept"]).await;
        remover.empty("lost").await;
        member.rewind().await.unwrap();
        for expected in [0, 2] {
            let record = member.recv().await.unwrap();
            assert_eq!(record.offset, Offset(expected));
            member.commit(&record).await.unwrap();
        }
        assert!(member.missed_records() >= 2);
        member.leave().await.unwrap();

        assert_eq!(lag(client).await, 1);
        assert_eq!(drain(client, client.consumer("g").join().await.unwrap()).await, [4]);
    });
}

#[test]
fn estimated_lag_does_not_turn_an_older_removal_into_a_loss() {
    in_and_before_window(async |client, remover| {
        let mut transaction = client.producer("staging").open().await.unwrap().begin().await.unwrap();
        transaction.append(Record::new("x").with_key("wanted").with_topic("t")).await.unwrap();
        transaction.flush().await.unwrap();
        let group = client.consumer("g").keys("wanted");
        group.clone().join().await.unwrap().leave().await.unwrap();
        append(client, &["other"]).await;
        remover.empty("other").await;
        transaction.commit().await.unwrap();

        assert!(!client.groups().lags_of("g").await.unwrap()[0].is_exact);
        assert_eq!(drain(client, group.join().await.unwrap()).await, [1]);
    });
}

#[test]
fn seek_keeps_a_dead_letter_whose_record_is_removed() {
    in_and_before_window(async |client, remover| {
        append(client, &["kept", "lost", "early"]).await;
        remover.empty("early").await;
        let mut member = client.consumer("g").join().await.unwrap();
        for _record in 0..2 {
            let offset = member.recv().await.unwrap().offset;
            member.dead_letter(offset, "invalid").await.unwrap();
        }
        remover.empty("lost").await;

        let refused = client.groups().seek("g", Offset(0)).await;
        assert!(matches!(refused, Err(ConsumerError::DeadLetterIsOnlyCopy(Offset(1)))), "{refused:?}");
        client.dead_letters().delete("g", Offset(1)).await.unwrap();
        assert!(client.groups().seek("g", Offset(0)).await.unwrap());
    });
}

#[test]
fn trims_and_deletions_wait_only_for_groups_that_would_lose_records() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let topics = client.topics();
        open_producer(&client).await.append(Record::new("no topic")).await.unwrap();
        append(&client, &["done", "t"]).await;
        drain(&client, client.consumer("g").join().await.unwrap()).await;
        append(&client, &["other", "t", "t"]).await;

        client.cluster().trim_log(Offset(6)).await.unwrap();
        topics.delete("done").await.unwrap();
        let kept = topics.trim("t", Offset(3), UnprocessedPolicy::Keep).await.unwrap();
        assert_eq!((kept.first, kept.unprocessed[0].record_count), (Offset(1), 2));
        assert!(matches!(topics.delete("t").await, Err(CallError::Rejected(Rejection::TopicInUse { .. }))));
        topics.trim("t", Offset(3), UnprocessedPolicy::Delete).await.unwrap();
        topics.delete("t").await.unwrap();
    });
}

#[test]
fn group_of_all_partitions_reads_their_records_including_its_own_results() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let two = NonZeroU32::new(2).unwrap();
        client.topics().create_partitioned("t", TopicRetention::Inherited, two).await.unwrap();
        append(&client, &["t#1", "t2", "t"]).await;
        let mut member = client.consumer("g").topic("t#*").join().await.unwrap();
        let first = member.recv().await.unwrap();
        member.commit_with(&first, [Record::new("x").with_topic("t#1")]).await.unwrap();
        assert_eq!(lag(&client).await, 2);
        assert_eq!(drain(&client, member).await, [2, 3]);

        assert!(matches!(
            client.topics().delete("t").await,
            Err(CallError::Rejected(Rejection::TopicInUse { .. }))
        ));
        let changed = client.consumer("g").topic("t*").change_filter().join().await;
        assert!(matches!(changed, Err(ConsumerError::FilterMismatch(_))));
    });
}

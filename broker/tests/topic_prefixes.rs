//! Partitions, and readers of all topics with a prefix.

use std::num::NonZeroU32;

use sequor_client::{
    CallError, Client, Offset, Record, RecordFilter, ShorteningPolicy, Tail, TailError, TopicRetention,
    UnprocessedPolicy,
    core::SubscriptionFailure,
    protocol::{Rejection, TopicError},
};
use sequor_sim::simulate;

const THREE: NonZeroU32 = NonZeroU32::new(3).unwrap();

/// Appends one record to each of these topics, in order.
async fn append_to(client: &Client, topics: impl IntoIterator<Item = &str>) {
    let producer = client.producer("writer").open().await.unwrap();
    for topic in topics {
        drop(producer.send(Record::new("x".repeat(100)).with_topic(topic)).await.unwrap());
    }
    producer.flush().await.unwrap();
}

/// Returns the offsets that a tail reads before `end`.
async fn read_until(tail: &mut Tail, end: u64) -> Result<Vec<u64>, TopicError> {
    let mut offsets = Vec::new();
    loop {
        match tail.next_before(Offset(end)).await {
            Ok(Some(record)) => offsets.push(record.offset.0),
            Ok(None) => return Ok(offsets),
            Err(TailError::Failed(SubscriptionFailure::Rejected(Rejection::Topic { reason, .. }))) => {
                return Err(reason);
            }
            Err(other) => panic!("{other:?}"),
        }
    }
}

async fn tail_from_start(client: &Client, selector: &str) -> Tail {
    let bounds = client.bounds(Some(selector)).await.unwrap();
    client.tail_from_earliest(bounds.first..bounds.end, RecordFilter::topic(selector)).await.unwrap()
}

#[test]
fn partitions_are_created_altered_and_deleted_only_with_their_topic() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let topics = client.topics();
        topics.create_partitioned("t", TopicRetention::Inherited, THREE).await.unwrap();
        topics.set_retention("t", TopicRetention::FOREVER, ShorteningPolicy::Reject).await.unwrap();
        topics.grow("t", THREE.saturating_add(1)).await.unwrap();
        let all = topics.partitions("t").await.unwrap();
        assert!(
            all.iter()
                .map(|it| (&*it.name, it.retention))
                .eq(["t", "t#1", "t#2", "t#3"].map(|it| (it, TopicRetention::FOREVER)))
        );

        for refused in [
            topics.delete("t#0").await.err(),
            topics.delete("t#1").await.err(),
            topics.create("t#4", TopicRetention::Inherited).await.err(),
        ] {
            assert!(
                matches!(
                    refused,
                    Some(CallError::Rejected(Rejection::Topic { reason: TopicError::IsSubtopic, .. }))
                ),
                "{refused:?}"
            );
        }
        let producer = client.producer("p").open().await.unwrap();
        let error = producer.append(Record::new("x").with_topic("t#4")).await.unwrap_err();
        assert!(format!("{error:?}").contains("NotFound"), "{error:?}");

        topics.delete("t").await.unwrap();
        assert_eq!(topics.list("").await.unwrap(), []);
    });
}

#[test]
fn reader_of_a_plain_name_fails_once_its_topic_has_several_partitions() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_to(&client, ["t", "t2", "t!"]).await;
        let mut plain = tail_from_start(&client, "t").await;
        let mut first = tail_from_start(&client, "t#0").await;
        let mut whole = tail_from_start(&client, "t#*").await;
        client.topics().grow("t", THREE).await.unwrap();
        append_to(&client, ["t#2"]).await;
        assert_eq!(read_until(&mut plain, 2).await, Err(TopicError::HasSubtopics));

        append_to(&client, ["t2", "t"]).await;
        assert_eq!(read_until(&mut first, 2).await, Ok(vec![0, 1]));
        assert_eq!(read_until(&mut whole, 6).await, Ok(vec![0, 3, 5]));
        let refused = client.consumer("g").topic("t").join().await.unwrap_err();
        assert!(format!("{refused:?}").contains("HasSubtopics"), "{refused:?}");
    });
}

#[test]
fn prefix_reader_gets_the_records_of_many_topics_in_log_order_after_the_log_is_trimmed() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let accounts = Vec::from_iter((0..300).map(|number| format!("account/{number}")));
        for name in &accounts {
            client.topics().create(name, TopicRetention::FOREVER).await.unwrap();
        }
        append_to(&client, accounts.iter().cycle().take(900).flat_map(|name| [name, "other"])).await;
        client.cluster().trim_log(Offset(1001)).await.unwrap();

        let mut tail = client.tail_topic("account/*", 0).await.unwrap();
        let start = read_until(&mut tail, 500).await.unwrap();
        cluster.kill_leader().await.unwrap();
        append_to(&client, ["account/new"]).await;
        let rest = read_until(&mut tail, 1801).await.unwrap();
        assert_eq!([start, rest].concat(), Vec::from_iter((0..=1800).step_by(2)));
    });
}

#[test]
fn prefix_reader_skips_removed_records_only_if_it_starts_at_the_earliest() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        for name in ["a/1", "a/2"] {
            client.topics().create(name, TopicRetention::FOREVER).await.unwrap();
        }
        append_to(&client, ["a/1", "a/2", "a/2", "a/2", "a/deleted", "a/1"]).await;
        client.topics().trim("a/2", Offset(2), UnprocessedPolicy::Reject).await.unwrap();
        client.topics().delete("a/deleted").await.unwrap();

        for log_start in [0, 6] {
            client.cluster().trim_log(Offset(log_start)).await.unwrap();
            let read_from =
                async |from: u64| read_until(&mut client.tail_topic("a/*", from).await.unwrap(), 6).await;
            assert_eq!(read_until(&mut tail_from_start(&client, "a/*").await, 6).await, Ok(vec![0, 3, 5]));
            assert_eq!(read_from(2).await, Err(TopicError::Trimmed));
            assert_eq!(read_from(4).await, Err(TopicError::Trimmed), "the deleted topic");
            assert_eq!(read_from(5).await, Ok(vec![5]));
        }
    });
}

#[test]
fn topic_that_was_emptied_long_ago_does_not_fail_a_prefix_reader_that_resumes() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        client.topics().create("a/kept", TopicRetention::FOREVER).await.unwrap();
        append_to(&client, ["a/emptied", "a/kept", "a/kept"]).await;
        client.topics().trim("a/emptied", Offset(1), UnprocessedPolicy::Reject).await.unwrap();
        client.cluster().trim_log(Offset(3)).await.unwrap();
        assert_eq!(read_until(&mut client.tail_topic("a/*", 1).await.unwrap(), 3).await, Ok(vec![1, 2]));
    });
}

//! The brokers track the lag of each consumer group, even while it has no members, and after a trim.

use std::{num::NonZeroU32, time::Duration};

use proptest::prelude::RngExt as _;
use rand_chacha::{ChaCha8Rng, rand_core::SeedableRng as _};
use sequor_client::{
    Client, Consumer, ConsumerBuilder, ConsumerError, ConsumerGroupState, Record, TopicRetention,
    protocol::{Offset, RecordFilter, Rejection},
    stored::StoredValue as _,
};
use sequor_sim::simulate;
use tokio::time::{sleep, timeout};

use crate::record_helpers::trim_as_retention;

const SECOND: Duration = Duration::from_secs(1);
const GROUPS: [&str; 5] = ["all", "one", "starred", "keyed", "parted"];

/// A record in the test's model of the log.
struct ModelRecord {
    producer: String,
    key: Option<&'static str>,
    /// The consumer group that appended this record as its output, if any.
    written_by_group: Option<&'static str>,
}

fn consumer_builder(client: &Client, group: &str) -> ConsumerBuilder {
    match group {
        "one" | "parted" => client.consumer(group).producer("orders"),
        "starred" => client.consumer(group).producer("or*"),
        "keyed" => client.consumer(group).keys("eu"),
        _ => client.consumer(group),
    }
}

/// Returns the offsets, from `position` on, of the records that a group has to process.
fn unprocessed_offsets(
    log: &[ModelRecord],
    family: &str,
    filter: &RecordFilter,
    position: Offset,
) -> Vec<Offset> {
    let is_match = |offset: &Offset| {
        let ModelRecord { producer, key, written_by_group: by } = &log[offset.0 as usize];
        filter.matches(producer, key.map(str::as_bytes), *offset) && *by != Some(family)
    };
    (position.0..log.len() as u64).map(Offset).filter(is_match).collect()
}

/// Consumes some records, and commits some of them together with an output record.
async fn consume_some(
    consumer: &mut Consumer,
    group: &'static str,
    log: &mut Vec<ModelRecord>,
    rng: &mut ChaCha8Rng,
) {
    let expected = unprocessed_offsets(log, group, &consumer.group().filter, consumer.group().position);
    let taken = &expected[..rng.random_range(0..=expected.len())];
    let mut records = Vec::new();
    for offset in taken {
        let record = consumer.recv().await.unwrap();
        assert_eq!(record.offset, *offset, "{group}");
        records.push(record);
    }
    records.truncate(rng.random_range(0..=taken.len()));
    if records.is_empty() {
        return;
    }

    // Append no output record for another group's output: that group would skip it too, which the model does not track.
    let results = log[taken[0].0 as usize]
        .written_by_group
        .is_none()
        .then(|| Record::new("result").with_key("eu/result"));
    let producer = consumer.group().output_producer_name();
    log.extend(results.iter().map(|_| ModelRecord {
        producer: producer.clone(),
        key: Some("eu/result"),
        written_by_group: Some(group),
    }));
    consumer.commit_with(&records, results).await.unwrap();
}

/// Runs a group for a while. If it cannot start because of a trim, returns the number of records that it missed.
async fn run_group(
    client: &Client,
    group: &'static str,
    log: &mut Vec<ModelRecord>,
    rng: &mut ChaCha8Rng,
) -> Option<u64> {
    let mut partitions = match group {
        "parted" => {
            Some(consumer_builder(client, group).join_partitioned(NonZeroU32::new(2).unwrap()).await.unwrap())
        }
        _ => None,
    };

    let mut held = Vec::new();
    for _ in 0..=usize::from(partitions.is_some()) {
        let joined = match &mut partitions {
            Some(partitions) => partitions.next().await,
            None => consumer_builder(client, group).join().await,
        };
        match joined {
            Err(ConsumerError::Trimmed { records, is_counted: true, .. }) => return Some(records),
            joined => held.push(joined.unwrap()),
        }
    }

    for mut consumer in held {
        consume_some(&mut consumer, group, log, rng).await;
        consumer.leave().await.unwrap();
    }
    None
}

#[test]
fn reported_lag_and_missed_records_match_the_model() {
    let seeds = std::env::var("SEQUOR_TEST_ROUNDS").map_or(2, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        simulate(seed, 3, |cluster| async move {
            let client = cluster.client().await.unwrap();
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut log = Vec::<ModelRecord>::new();
            let mut first = Offset(0);
            for step in 0..100 {
                let group = GROUPS[rng.random_range(0..GROUPS.len())];
                let random_offset = Offset(rng.random_range(first.0..=log.len() as u64));
                match rng.random_range(0..20) {
                    0..8 => {
                        let name = ["orders", "origins", "noise", "noise"][rng.random_range(0..4)];
                        let producer = client.producer(name).open().await.unwrap();
                        for _ in 0..rng.random_range(1..4) {
                            let key =
                                [None, Some("eu/1"), Some("us/1"), Some("us/4")][rng.random_range(0..4)];
                            producer
                                .append(Record { key: key.map(Into::into), ..Record::new("x") })
                                .await
                                .unwrap();
                            log.push(ModelRecord { producer: name.to_owned(), key, written_by_group: None });
                        }
                    }
                    8..10 => first = trim_as_retention(&client, random_offset).await,
                    10 => _ = client.groups().seek(group, random_offset).await.unwrap(),
                    11 if rng.random_bool(0.3) => {
                        let dead = cluster.kill_leader().await.unwrap();
                        cluster.restart(dead).unwrap();
                    }
                    _ => {
                        // A group that was revived also skips what has been trimmed since.
                        let mut lags = client.groups().lags_of(group).await.unwrap();
                        lags.retain(|lag| !lag.group.starts_at_first);
                        let missed = client.groups().count_trimmed_unprocessed(&lags).await.unwrap();
                        let trimmed = run_group(&client, group, &mut log, &mut rng).await;
                        assert_eq!(
                            trimmed.is_some(),
                            missed.iter().any(|missed| *missed > 0),
                            "seed {seed}, step {step}"
                        );

                        if trimmed.is_some() {
                            client.groups().skip_trimmed(group).await.unwrap();
                        }
                    }
                }

                let lags = client.groups().lags().await.unwrap().items;
                for (lag, missed) in
                    lags.iter().zip(client.groups().count_trimmed_unprocessed(&lags).await.unwrap())
                {
                    let unprocessed = unprocessed_offsets(
                        &log,
                        lag.group.parent_or_own_name(),
                        &lag.group.filter,
                        lag.group.position,
                    );

                    let trimmed_count = unprocessed.iter().filter(|offset| **offset < first).count();
                    let expected = (unprocessed.len() as u64, trimmed_count as u64, true);
                    assert_eq!(
                        (lag.records, missed, lag.is_exact),
                        expected,
                        "seed {seed}, step {step}: {lag:?}"
                    );
                    assert!(
                        unprocessed.iter().all(|offset| (lag.first_unprocessed..lag.until).contains(offset)),
                        "seed {seed}: {lag:?}"
                    );
                }
            }
        });
    }
}

#[test]
fn member_overtaken_by_a_trim_fails_only_if_it_missed_a_record() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let writer = client.producer("orders").open().await.unwrap();
        let append =
            async |key: &'static str| _ = writer.append(Record::new("x").with_key(key)).await.unwrap();
        let process = cluster.process();
        let mut member = consumer_builder(&process.client().await.unwrap(), "keyed").join().await.unwrap();
        for (hidden, expected) in [("us", Ok(Offset(3))), ("eu", Err(1))] {
            append("eu").await;
            member.recv().await.unwrap();

            process.cut_off();
            append("us").await;
            append(hidden).await;
            trim_as_retention(&client, client.end().await.unwrap().end).await;
            append("eu").await;
            process.reconnect();
            let next = member.recv().await.map(|record| record.offset).map_err(|error| match error {
                ConsumerError::Trimmed { records, .. } => records,
                error => panic!("{error}"),
            });
            assert_eq!(next, expected);
        }
    });
}

#[test]
fn partitions_of_a_new_group_start_at_the_first_untrimmed_record() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let writer = client.producer("orders").open().await.unwrap();
        for _ in 0..6 {
            writer.append(Record::new("x")).await.unwrap();
        }

        let mut partitions =
            consumer_builder(&client, "parted").join_partitioned(NonZeroU32::new(2).unwrap()).await.unwrap();
        trim_as_retention(&client, Offset(4)).await;
        let mut even = partitions.next().await.unwrap();
        let mut odd = partitions.next().await.unwrap();
        assert_eq!(
            [even.recv().await.unwrap().offset, odd.recv().await.unwrap().offset],
            [Offset(4), Offset(5)]
        );
    });
}

#[test]
fn producer_cannot_be_deleted_while_a_group_has_its_records_unprocessed() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let mut member = consumer_builder(&client, "starred").join().await.unwrap();
        for name in ["orders", "origins"] {
            client.producer(name).open().await.unwrap().append(Record::new("x")).await.unwrap();
        }

        let order = member.recv().await.unwrap();
        member.commit(&order).await.unwrap();
        assert!(client.producers().delete("orders").await.unwrap());
        let rejected = client.producers().delete("origins").await.unwrap_err();
        assert!(
            matches!(rejected, sequor_client::CallError::Rejected(Rejection::ProducerInUse { .. })),
            "{rejected:?}"
        );
    });
}

#[test]
fn group_does_not_need_the_producers_of_other_topics() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        for (name, topics) in [("single", "mine"), ("prefix", "mi*")] {
            let filter = RecordFilter { producer: Some("app/*".into()), ..RecordFilter::topic(topics) };
            let group = ConsumerGroupState { name: name.into(), filter, ..Default::default() };
            client.kv().put(group.storage_key(), group.encode()).await.unwrap();
        }
        for topic in ["mine", "yours"] {
            client.append_once(format!("app/{topic}"), [Record::new("x").with_topic(topic)]).await.unwrap();
        }

        assert!(client.producers().delete("app/yours").await.unwrap());
        let rejected = client.producers().delete("app/mine").await;
        assert!(format!("{rejected:?}").contains("ProducerInUse"), "{rejected:?}");
    });
}

#[test]
fn group_of_one_topic_does_not_need_other_producers_if_thousands_of_topics_start_with_its_name() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let partitions = NonZeroU32::new(1024).unwrap();
        for name in ["mine-a", "mine-b"] {
            client.topics().create_partitioned(name, TopicRetention::Inherited, partitions).await.unwrap();
        }
        let filter = RecordFilter { producer: Some("app/*".into()), ..RecordFilter::topic("mine") };
        let group = ConsumerGroupState { name: "single".into(), filter, ..Default::default() };
        client.kv().put(group.storage_key(), group.encode()).await.unwrap();
        for topic in ["mine", "yours"] {
            client.append_once(format!("app/{topic}"), [Record::new("x").with_topic(topic)]).await.unwrap();
        }

        assert!(client.producers().delete("app/yours").await.unwrap());
    });
}

#[test]
fn group_of_all_partitions_needs_the_producer_of_the_first() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let filter = RecordFilter { producer: Some("app/*".into()), ..RecordFilter::topic("mine#*") };
        let group = ConsumerGroupState { name: "all".into(), filter, ..Default::default() };
        client.kv().put(group.storage_key(), group.encode()).await.unwrap();
        client.append_once("app/mine", [Record::new("x").with_topic("mine")]).await.unwrap();

        let rejected = client.producers().delete("app/mine").await;
        assert!(format!("{rejected:?}").contains("ProducerInUse"), "{rejected:?}");
    });
}

#[test]
fn standby_member_does_not_recreate_a_deleted_group() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let one = NonZeroU32::MIN;
        let active = (
            consumer_builder(&client, "one").join().await.unwrap(),
            consumer_builder(&client, "parted").join_partitioned(one).await.unwrap(),
        );
        let deletes = async {
            sleep(SECOND).await;
            for group in ["one", "parted"] {
                assert!(client.groups().delete(group).await.unwrap());
            }
            drop(active);
        };

        let all = async {
            tokio::join!(
                consumer_builder(&other, "one").join(),
                consumer_builder(&other, "parted").join_partitioned(one),
                deletes
            )
        };
        let (alone, sharing, ()) = timeout(60 * SECOND, Box::pin(all)).await.unwrap();
        for joined in [alone.map(drop), sharing.map(drop)] {
            assert!(matches!(joined, Err(ConsumerError::Deleted)), "{joined:?}");
        }
        assert_eq!(
            (client.groups().list().await.unwrap().items, client.fences().list().await.unwrap()),
            (vec![], vec![])
        );
    });
}

//! The brokers know how many records each consumer group lacks: also when nobody runs it, and after a trim.

use std::{num::NonZeroU32, time::Duration};

use proptest::prelude::RngExt as _;
use rand_chacha::{ChaCha8Rng, rand_core::SeedableRng as _};
use sequor_broker::testing::simulate;
use sequor_client::{
    CallError, Client, Consumer, ConsumerError, Joining, Record,
    protocol::{Filter, Offset, Refusal},
};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const GROUPS: [&str; 5] = ["all", "one", "starred", "keyed", "parted"];

/// A record of the log, as the test remembers it.
struct Written {
    producer: String,
    key: Option<&'static str>,
    /// The group whose result it is.
    by: Option<&'static str>,
}

fn joining(client: &Client, group: &str) -> Joining {
    match group {
        "one" | "parted" => client.consumer(group).producer("orders"),
        "starred" => client.consumer(group).producer("or*"),
        "keyed" => client.consumer(group).keys("eu"),
        _ => client.consumer(group),
    }
}

/// The offsets of the records from a position on that a group has to process.
fn open(log: &[Written], family: &str, filter: &Filter, position: Offset) -> Vec<Offset> {
    let takes = |offset: &Offset| {
        let Written { producer, key, by } = &log[offset.0 as usize];
        filter.takes(producer, key.map(str::as_bytes), *offset) && *by != Some(family)
    };
    (position.0..log.len() as u64).map(Offset).filter(takes).collect()
}

/// Takes some records, and commits some of them with a result.
async fn work(consumer: &mut Consumer, group: &'static str, log: &mut Vec<Written>, chance: &mut ChaCha8Rng) {
    let expected = open(log, group, &consumer.group().filter, consumer.group().position);
    let taken = &expected[..chance.random_range(0..=expected.len())];
    for offset in taken {
        assert_eq!(consumer.next().await.unwrap().offset, *offset, "{group}");
    }
    let Some(last) = taken[..chance.random_range(0..=taken.len())].last() else { return };
    // What is made of the results of other groups is skipped by those, too: the test does not follow that.
    let results = log[taken[0].0 as usize].by.is_none().then(|| Record::new("result").with_key("eu/result"));
    let producer = consumer.group().own();
    log.extend(results.iter().map(|_| Written {
        producer: producer.clone(),
        key: Some("eu/result"),
        by: Some(group),
    }));
    consumer.commit_up_to(last.plus(1), results).await.unwrap();
}

/// Runs a group for a while. If it cannot begin, returns how many records it has missed.
async fn run(
    client: &Client,
    group: &'static str,
    log: &mut Vec<Written>,
    chance: &mut ChaCha8Rng,
) -> Option<u64> {
    let mut partitions = match group {
        "parted" => Some(joining(client, group).share(NonZeroU32::new(2).unwrap()).await.unwrap()),
        _ => None,
    };
    let mut held = Vec::new();
    for _ in 0..=usize::from(partitions.is_some()) {
        let joined = match &mut partitions {
            Some(partitions) => partitions.next().await,
            None => joining(client, group).join().await,
        };
        match joined {
            Err(ConsumerError::Trimmed { records, is_counted: true, .. }) => return Some(records),
            joined => held.push(joined.unwrap()),
        }
    }
    for mut consumer in held {
        work(&mut consumer, group, log, chance).await;
        consumer.leave().await.unwrap();
    }
    None
}

#[test]
fn lags_and_losses_are_those_that_the_log_shows() {
    let seeds = std::env::var("SEQUOR_TEST_ROUNDS").map_or(2, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        simulate(seed, 3, |cluster| async move {
            let (client, mut chance) = (cluster.client().await.unwrap(), ChaCha8Rng::seed_from_u64(seed));
            let (mut log, mut first) = (Vec::<Written>::new(), Offset(0));
            for step in 0..100 {
                let group = GROUPS[chance.random_range(0..GROUPS.len())];
                let somewhere = Offset(chance.random_range(first.0..=log.len() as u64));
                match chance.random_range(0..20) {
                    0..8 => {
                        let name = ["orders", "origins", "noise", "noise"][chance.random_range(0..4)];
                        let producer = client.producer(name).open().await.unwrap();
                        for _ in 0..chance.random_range(1..4) {
                            let key =
                                [None, Some("eu/1"), Some("us/1"), Some("us/4")][chance.random_range(0..4)];
                            producer
                                .append(Record { key: key.map(Into::into), ..Record::new("x") })
                                .await
                                .unwrap();
                            log.push(Written { producer: name.to_owned(), key, by: None });
                        }
                    }
                    8..10 => first = client.trim(somewhere).await.unwrap(),
                    10 => _ = client.seek(group, somewhere).await.unwrap(),
                    11 if chance.random_bool(0.3) => {
                        let dead = cluster.kill_leader().await.unwrap();
                        cluster.restart(dead).unwrap();
                    }
                    _ => {
                        let missed = client.missed(&client.lags_of(group).await.unwrap()).await.unwrap();
                        let told = run(&client, group, &mut log, &mut chance).await;
                        assert_eq!(
                            told.is_some(),
                            missed.iter().any(|missed| *missed > 0),
                            "seed {seed}, step {step}"
                        );
                        if told.is_some() {
                            client.skip_trimmed(group).await.unwrap();
                        }
                    }
                }
                let lags = client.lags().await.unwrap();
                for (lag, missed) in lags.iter().zip(client.missed(&lags).await.unwrap()) {
                    let open = open(&log, lag.group.family(), &lag.group.filter, lag.group.position);
                    let gone = open.iter().filter(|offset| **offset < first).count();
                    let expected = (open.len() as u64, gone as u64, true);
                    assert_eq!(
                        (lag.records, missed, lag.is_counted),
                        expected,
                        "seed {seed}, step {step}: {lag:?}"
                    );
                    assert!(
                        open.iter().all(|offset| (lag.open..lag.until).contains(offset)),
                        "seed {seed}: {lag:?}"
                    );
                }
            }
        });
    }
}

#[test]
fn a_member_that_a_trim_overtakes_ends_only_if_it_has_missed_a_record() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let writer = client.producer("orders").open().await.unwrap();
        let append =
            async |key: &'static str| _ = writer.append(Record::new("x").with_key(key)).await.unwrap();
        let mut member = joining(&client, "keyed").join().await.unwrap();
        for (hidden, expected) in [("us", Ok(Offset(42))), ("eu", Err(1))] {
            append("eu").await;
            member.next().await.unwrap();
            // It takes nothing, so the brokers soon send it nothing more.
            for _ in 0..40 {
                append("us").await;
            }
            append(hidden).await;
            client.trim(client.end().await.unwrap().end).await.unwrap();
            append("eu").await;
            let next = member.next().await.map(|record| record.offset).map_err(|error| match error {
                ConsumerError::Trimmed { records, .. } => records,
                error => panic!("{error}"),
            });
            assert_eq!(next, expected);
        }
    });
}

#[test]
fn partitions_of_a_new_group_begin_at_the_first_record_that_is_left() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let writer = client.producer("orders").open().await.unwrap();
        for _ in 0..6 {
            writer.append(Record::new("x")).await.unwrap();
        }
        let mut partitions = joining(&client, "parted").share(NonZeroU32::new(2).unwrap()).await.unwrap();
        client.trim(Offset(4)).await.unwrap();
        let (mut even, mut odd) = (partitions.next().await.unwrap(), partitions.next().await.unwrap());
        assert_eq!(
            [even.next().await.unwrap().offset, odd.next().await.unwrap().offset],
            [Offset(4), Offset(5)]
        );
    });
}

#[test]
fn a_name_is_not_forgotten_while_a_group_needs_it() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let mut member = joining(&client, "starred").join().await.unwrap();
        for name in ["orders", "origins"] {
            client.producer(name).open().await.unwrap().append(Record::new("x")).await.unwrap();
        }
        member.next().await.unwrap();
        member.commit([]).await.unwrap();
        let forget = async |name: &str| {
            let producer = client.lookup(name).await.unwrap().unwrap();
            client.forget(producer.id, producer.epoch).await
        };
        forget("orders").await.unwrap();
        let refused = forget("origins").await;
        assert!(matches!(refused, Err(CallError::Refused(Refusal::Unprocessed { .. }))), "{refused:?}");
    });
}

#[test]
fn a_member_that_stood_by_does_not_begin_a_deleted_group_anew() {
    simulate(1, 1, |cluster| async move {
        let (client, other) = (cluster.client().await.unwrap(), cluster.client().await.unwrap());
        let one = NonZeroU32::MIN;
        let active = (
            joining(&client, "one").join().await.unwrap(),
            joining(&client, "parted").share(one).await.unwrap(),
        );
        let deletes = async {
            sleep(SECOND).await;
            for group in ["one", "parted"] {
                assert!(client.forget_group(group).await.unwrap());
            }
            drop(active);
        };
        let all = async {
            tokio::join!(joining(&other, "one").join(), joining(&other, "parted").share(one), deletes)
        };
        let (alone, sharing, ()) = timeout(60 * SECOND, Box::pin(all)).await.unwrap();
        for joined in [alone.map(drop), sharing.map(drop)] {
            assert!(matches!(joined, Err(ConsumerError::Superseded)), "{joined:?}");
        }
        assert_eq!((client.groups().await.unwrap(), client.guards().await.unwrap()), (vec![], vec![]));
    });
}

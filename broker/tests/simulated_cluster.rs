//! Tests of the public simulated cluster.

use std::time::Duration;

use sequor_broker::testing::ClusterError;
use sequor_client::{
    AppendError, ConsumerError, Producer, Record,
    protocol::{BrokerId, Offset, RaftRole, RecordFilter},
};
use sequor_sim::{NetworkProfile, SimulatedCluster, SimulationBuilder, simulate};
use tokio::time::sleep;

use crate::record_helpers::{append, numbered_values, open_producer, read_values, read_with_times};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Number of seeds for tests with randomly timed faults.
const SEEDS: u64 = 6;

/// Appends the values one at a time.
async fn append_all(producer: &Producer, values: Vec<String>) {
    for value in values {
        append(producer, value).await;
    }
}

/// Waits until all brokers have the log up to `end`.
async fn wait_until_replicated(cluster: &SimulatedCluster, end: u64) {
    let brokers = cluster.brokers().len();
    let all = cluster.wait_until("all brokers to have the log", |statuses| {
        statuses.values().filter(|status| status.end == Offset(end)).count() == brokers
    });
    all.await.unwrap();
}

async fn wait_until_written(cluster: &SimulatedCluster, count: u64) {
    let some = cluster.wait_until("some records to be written", |statuses| {
        statuses.values().any(|status| status.end >= Offset(count))
    });
    some.await.unwrap();
}

#[test]
fn group_member_receives_records_only_while_it_holds_its_lock() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let mut first = client.consumer("pay").ttl(SECOND).join().await.unwrap();
        cluster.kill(BrokerId(1)).unwrap();
        sleep(2 * SECOND).await;
        cluster.restart(BrokerId(1)).unwrap();
        let producer = open_producer(&client).await;
        append(&producer, "order 1").await;
        assert_eq!(first.recv().await.unwrap().offset, Offset(0), "the outage did not expire the lock");

        client.leases().revoke(first.lock().lease().id()).await.unwrap();
        let mut second = cluster.client().await.unwrap().consumer("pay").join().await.unwrap();
        append(&producer, "order 2").await;
        assert_eq!(second.recv().await.unwrap().offset, Offset(0), "the record was not committed");
        sleep(SECOND).await;
        let rejected = first.recv().await;
        assert!(matches!(rejected, Err(ConsumerError::Superseded)), "{rejected:?}");
    });
}

#[test]
fn power_cuts_of_all_brokers_lose_nothing_that_was_acknowledged() {
    for seed in 0..SEEDS {
        simulate(seed, 3, |cluster| async move {
            let client = cluster.client().await.unwrap();
            let producer = open_producer(&client).await;
            let cuts = async {
                for round in 1..=3 {
                    wait_until_written(&cluster, round * 20).await;
                    for id in cluster.brokers() {
                        cluster.cut_power(id).unwrap();
                    }
                    sleep(SECOND).await;
                    for id in cluster.brokers() {
                        cluster.restart(id).unwrap();
                    }
                }
            };
            tokio::join!(cuts, append_all(&producer, numbered_values(100)));
            wait_until_replicated(&cluster, 100).await;
            assert_eq!(read_values(&client).await, numbered_values(100), "seed {seed}");
        });
    }
}

#[test]
fn idle_day_passes_without_an_election() {
    let elapsed = simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        append(&producer, "morning").await;
        let before = cluster.status(cluster.leader().await.unwrap()).unwrap();
        sleep(DAY).await;

        let after = cluster.status(before.id).unwrap();
        assert_eq!(
            (after.role, after.term),
            (RaftRole::Leader, before.term),
            "there was no reason for an election"
        );

        append(&producer, "evening").await;
        let records = read_with_times(&client).await;
        let waited = Duration::from_millis((records[1].1 - records[0].1).try_into().unwrap());
        assert!(waited >= DAY && waited < DAY + SECOND, "timestamps are virtual, too: {records:?}");
        cluster.elapsed()
    });
    assert!(elapsed >= DAY && elapsed < DAY + 10 * SECOND, "{elapsed:?}");
}

#[test]
fn age_based_retention_trims_an_idle_log() {
    SimulationBuilder::new(1).retention(DAY).run(async |cluster| {
        let client = cluster.client().await.unwrap();
        append_all(&open_producer(&client).await, vec!["x".repeat(500_000); 40]).await;
        sleep(23 * HOUR).await;
        assert_eq!(client.end().await.unwrap().first, Offset(0));
        sleep(HOUR + HOUR / 2).await;
        let first = client.end().await.unwrap().first;
        assert!(first >= Offset(36), "only the newest segment should remain, but the log starts at {first}");
    });
}

#[test]
fn age_based_retention_keeps_recent_records_of_a_slow_log() {
    SimulationBuilder::new(1).brokers(1).time_limit(21 * DAY).retention(DAY).run(async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let per_day = 144;
        for offset in 0..20 * per_day {
            append(&producer, "small").await;
            sleep(DAY / per_day).await;
            let first = client.end().await.unwrap().first;
            assert!(
                first.0 <= (offset + 2).saturating_sub(per_day).into(),
                "{first} is the first after {offset}"
            );
        }
        assert!(client.end().await.unwrap().first > Offset(0));
    });
}

#[test]
fn last_records_expire_even_if_only_key_writes_follow() {
    SimulationBuilder::new(1).brokers(1).retention(DAY).run(async |cluster| {
        let client = cluster.client().await.unwrap();
        append(&open_producer(&client).await, "last").await;
        for _ in 0..15 {
            client.kv().put("large", vec![b'x'; 200_000]).await.unwrap();
        }
        sleep(DAY + HOUR).await;
        assert_eq!(client.end().await.unwrap().first, Offset(1));
    });
}

#[test]
fn long_lease_expires_on_time_despite_elections_and_power_cuts() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        client.kv().put_with_ttl("key", "", DAY).await.unwrap();
        sleep(9 * HOUR + HOUR / 7).await;
        let dead = cluster.kill_leader().await.unwrap();
        cluster.leader().await.unwrap();
        cluster.restart(dead).unwrap();
        sleep(14 * HOUR).await;
        cluster.brokers().into_iter().for_each(|id| cluster.cut_power(id).unwrap());
        cluster.brokers().into_iter().for_each(|id| cluster.restart(id).unwrap());
        sleep(HOUR / 2).await;
        assert!(client.kv().get("key").await.unwrap().is_some());
        sleep(HOUR * 2 / 3).await;
        assert_eq!(client.kv().get("key").await.unwrap(), None);
    });
}

/// The simulator skips idle time whenever the program sleeps, however briefly. The brokers' timing errors after each
/// skip must not accumulate.
#[test]
fn frequent_idle_skips_cause_no_election() {
    for millis in [1, 40, 76, 101, 130, 260, 1000, 60_000] {
        simulate(millis, 5, |cluster| async move {
            let leader = cluster.leader().await.unwrap();
            sleep(SECOND).await;
            let before = cluster.status(leader).unwrap();
            for _ in 0..300 {
                sleep(Duration::from_millis(millis)).await;
                let now = cluster.status(leader).unwrap();
                assert_eq!(
                    (now.role, now.term),
                    (RaftRole::Leader, before.term),
                    "woken up each {millis} ms"
                );
            }
        });
    }
}

#[test]
fn day_with_hourly_appends_and_leader_crashes_loses_nothing() {
    let elapsed = simulate(3, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        for hour in 0..24 {
            append(&producer, format!("record {hour}")).await;
            let dead = cluster.kill_leader().await.unwrap();
            sleep(HOUR / 6).await;
            cluster.restart(dead).unwrap();
            sleep(HOUR - HOUR / 6).await;
        }
        assert_eq!(read_values(&client).await, numbered_values(24));
        cluster.elapsed()
    });
    assert!(elapsed >= DAY && elapsed < DAY + 60 * SECOND, "{elapsed:?}");
}

/// Runs a workload with many faults, some of them random. Returns the trace, the elapsed time and the records.
fn run_with_faults(seed: u64) -> (u32, Duration, Vec<(String, i64)>) {
    simulate(seed, 3, |cluster| async move {
        cluster.set_network_profile(
            &NetworkProfile::default().message_loss(50).delay(Duration::ZERO..=20 * SECOND / 1000),
        );
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;

        let faults = async {
            for round in 1..=3 {
                wait_until_written(&cluster, round * 10).await;
                let leader = cluster.leader().await.unwrap();
                cluster.cut_power(leader).unwrap();
                cluster.break_connections();
                sleep(SECOND).await;
                cluster.restart(leader).unwrap();
                cluster.hang_disk(leader, SECOND).unwrap();
            }
        };

        let reading = tokio::spawn({
            let client = client.clone();
            async move {
                let mut tail = client.tail(Offset(0)).await.unwrap();
                let mut seen = Vec::new();
                while seen.len() < 60 {
                    seen.push(tail.recv().await.unwrap().value.unwrap());
                }
                seen
            }
        });

        tokio::join!(faults, append_all(&producer, numbered_values(60)));
        assert_eq!(
            reading.await.unwrap(),
            numbered_values(60),
            "seed {seed}: a tail has no gaps or duplicates"
        );
        let records = read_with_times(&client).await;
        (cluster.trace_checksum(), cluster.elapsed(), records)
    })
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let mut traces = Vec::new();
    for seed in 0..3 {
        let one = run_with_faults(seed);
        let other = run_with_faults(seed);
        assert_eq!(one, other, "seed {seed}");
        let values: Vec<_> = one.2.into_iter().map(|(value, _)| value).collect();
        assert_eq!(values, numbered_values(60));
        traces.push(one.0);
    }

    traces.sort_unstable();
    traces.dedup();
    assert_eq!(traces.len(), 3, "another seed is another run");
}

#[test]
fn single_put_is_one_entry_and_is_applied_once_despite_a_lost_response() {
    simulate(7, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let leader = cluster.leader().await.unwrap();
        let entries = || cluster.status(leader).unwrap().last_index;
        let before = entries();
        client.kv().put("a", "1").await.unwrap();
        assert_eq!(entries(), before + 1);

        cluster.drop_replies(leader, true).unwrap();
        let kv = client.kv();
        let again = client.kv();
        let put = tokio::spawn(async move { kv.put("b", "1").await });
        cluster
            .wait_until("the write", |statuses| {
                statuses.values().all(|status| status.last_index > before + 1)
            })
            .await
            .unwrap();
        cluster.kill(leader).unwrap();
        cluster.drop_replies(leader, false).unwrap();
        put.await.unwrap().unwrap();
        let written = again.get("b").await.unwrap().unwrap();
        assert_eq!(written.version, 1, "the new leader deduplicates the retry");
    });
}

#[test]
fn later_writes_of_a_handle_are_ordered_after_a_cancelled_one() {
    simulate(8, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let kv = cluster.client().await.unwrap().kv();
        let leader = cluster.leader().await.unwrap();
        cluster.pause(leader).unwrap();
        let first = tokio::time::timeout(Duration::from_millis(1), kv.put("a", "first")).await;
        assert!(first.is_err(), "the paused leader cannot have responded");
        kv.put("a", "second").await.unwrap();
        cluster.resume(leader).unwrap();
        sleep(60 * SECOND).await;
        let found = client.kv().get("a").await.unwrap().unwrap();
        assert_eq!((found.value.unwrap(), found.version), ("second".into(), 2));
    });
}

#[test]
fn append_without_a_response_has_unknown_outcome_after_the_timeout() {
    let elapsed = simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = client.producer("p").request_timeout(60 * SECOND).open().await.unwrap();
        cluster.drop_replies(BrokerId(1), true).unwrap();
        let outcome = producer.append(Record::new("a")).await;
        assert!(matches!(outcome, Err(AppendError::Unknown { .. })), "{outcome:?}");
        cluster.elapsed()
    });
    assert!(elapsed >= 60 * SECOND && elapsed < 70 * SECOND, "{elapsed:?}");
}

#[test]
fn append_without_a_leader_is_definitely_not_applied_after_the_timeout() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = client.producer("p").request_timeout(SECOND).open().await.unwrap();
        let leader = cluster.kill_leader().await.unwrap();
        cluster.kill(BrokerId(leader.0 % 3 + 1)).unwrap();
        sleep(60 * SECOND).await;
        let outcome = producer.append(Record::new("a")).await;
        assert!(matches!(outcome, Err(AppendError::TimedOut { .. })), "{outcome:?}");
        cluster.restart(leader).unwrap();
        assert_eq!(client.end().await.unwrap().end, Offset(0));
    });
}

#[test]
fn session_lives_while_it_is_kept_alive_and_expires_on_time() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let session = client.anonymous_producer(HOUR / 6).open().await.unwrap();
        sleep(DAY / 4).await;
        append(&session, "still there").await;
        client.close_without_flush().await;
        let last = |cluster: &SimulatedCluster| cluster.status(BrokerId(1)).unwrap().last_index;
        // The last keep-alive was at most a third of the TTL ago.
        sleep(HOUR / 10).await;
        let before = last(&cluster);
        sleep(HOUR / 10).await;
        assert_eq!(last(&cluster), before + 1, "the expiry is a log entry");
    });
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await.unwrap();
        cluster.hang_disk(leader, HOUR).unwrap();
        let replaced = cluster.wait_until("another leader", |statuses| {
            statuses.values().any(|status| status.role == RaftRole::Leader && status.id != leader)
        });
        let (replaced, ()) = tokio::join!(replaced, append_all(&producer, numbered_values(100)));
        replaced.unwrap();
        assert_eq!(client.end().await.unwrap().end, Offset(101));
    });
}

#[test]
fn full_disks_reject_writes_until_space_is_freed() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        for id in cluster.brokers() {
            cluster.fill_disk(id, true).unwrap();
        }

        let megabytes: Vec<_> = (0..12).map(|_| "x".repeat(900 << 10)).collect();
        let free_space = async {
            let full = cluster
                .wait_until("a full disk", |all| all.values().any(|status| status.exhausted.is_some()));
            full.await.unwrap();
            sleep(5 * SECOND).await;
            let end = cluster.status(BrokerId(1)).unwrap().end;
            assert!(end < Offset(12), "{end} records were written to a full disk");
            for id in cluster.brokers() {
                cluster.fill_disk(id, false).unwrap();
            }
        };
        tokio::join!(free_space, append_all(&producer, megabytes));
        wait_until_replicated(&cluster, 12).await;
    });
}

#[test]
fn broker_clock_jump_does_not_advance_virtual_time() {
    let elapsed = simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        for id in cluster.brokers() {
            append(&producer, format!("before {id} jumps")).await;
            cluster.jump_clock(id, DAY).unwrap();
        }
        append(&producer, "after").await;
        cluster.elapsed()
    });
    assert!(elapsed < 60 * SECOND, "{elapsed:?}");
}

#[test]
fn a_link_is_cut_in_one_direction() {
    simulate(2, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let leader = cluster.leader().await.unwrap();
        let follower = cluster.brokers().into_iter().find(|id| *id != leader).unwrap();
        cluster.cut_link(leader, follower).unwrap();
        append(&producer, "a").await;
        assert_eq!(
            cluster.status(follower).unwrap().end,
            Offset(0),
            "the follower receives nothing from the leader"
        );
        cluster.heal();
        wait_until_replicated(&cluster, 1).await;
    });
}

#[test]
fn network_delay_slows_down_appends() {
    let delay = Duration::from_millis(40);
    let took = simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        append(&producer, "a").await;
        cluster.set_network_profile(&NetworkProfile::default().delay(delay..=delay));
        let before = cluster.elapsed();
        append(&producer, "b").await;
        cluster.elapsed() - before
    });
    assert!(took >= 4 * delay, "an append takes two round trips: {took:?}");
}

#[test]
fn operations_on_unknown_or_stopped_brokers_fail() {
    simulate(1, 1, |cluster| async move {
        let unknown_id = BrokerId(2);
        for rejected in [
            cluster.kill(unknown_id),
            cluster.cut_power(unknown_id),
            cluster.terminate(unknown_id).await,
            cluster.restart(unknown_id),
            cluster.pause(unknown_id),
            cluster.resume(unknown_id),
            cluster.partition(&[unknown_id]),
            cluster.cut_link(BrokerId(1), unknown_id),
            cluster.drop_replies(unknown_id, true),
            cluster.hang_disk(unknown_id, SECOND),
            cluster.fill_disk(unknown_id, true),
            cluster.jump_clock(unknown_id, SECOND),
        ] {
            let rejected = rejected.unwrap_err();
            assert!(
                matches!(rejected, ClusterError::NoSuchBroker { id: BrokerId(2), count: 1 }),
                "{rejected}"
            );
        }

        let broker = BrokerId(1);
        assert!(matches!(cluster.restart(broker), Err(ClusterError::Running { .. })));
        cluster.kill(broker).unwrap();
        cluster.kill(broker).unwrap();
        cluster.cut_power(broker).unwrap();
        assert!(matches!(cluster.pause(broker), Err(ClusterError::NotRunning { .. })));
        assert!(matches!(cluster.resume(broker), Err(ClusterError::NotRunning { .. })));
        let error = cluster.leader().await.unwrap_err().to_string();
        assert!(error.contains("timed out after 30 s waiting for a leader"), "{error}");
    });
}

#[test]
#[should_panic(expected = "seed 5: the program has not finished after 3600s of virtual time")]
fn stuck_program_panics_at_the_time_limit() {
    SimulationBuilder::new(5).time_limit(HOUR).run(|_| std::future::pending::<()>());
}

#[test]
fn leftover_tasks_end_with_the_program() {
    let cluster = simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let _unanswered = producer.send(Record::new("a")).await.unwrap();
        let _reading = tokio::spawn(async move {
            let mut tail = client.tail(Offset(0)).await.unwrap();
            loop {
                tail.recv().await.unwrap();
            }
        });
        sleep(SECOND).await;
        cluster
    });
    drop(cluster);
}

#[test]
fn filtered_tail_gets_exactly_its_records_despite_leader_crashes() {
    for seed in 0..SEEDS {
        simulate(seed, 3, |cluster| async move {
            let client = cluster.client().await.unwrap();
            let wanted = open_producer(&client).await;
            let other = client.producer("other").open().await.unwrap();
            let writing = async {
                for number in 0..100 {
                    let record =
                        Record::new(format!("{number}")).with_key(format!("{}/{number}", number % 3));
                    let producer = if number % 2 == 0 { &wanted } else { &other };
                    producer.append(record).await.unwrap();
                    if number % 40 == 20 {
                        let dead = cluster.kill_leader().await.unwrap();
                        cluster.restart(dead).unwrap();
                    }
                }
            };

            let filter = RecordFilter {
                producer: Some("p".into()),
                keys: Some("1/".into()),
                ..RecordFilter::default()
            };
            let mut tail = client.tail_filtered(Offset(0), filter).await.unwrap();
            let reading = async {
                let mut read = Vec::new();
                while let Some(batch) = tail.next_raw_batch_before(Offset(100)).await.unwrap() {
                    read.extend(batch.records().map(|record| record.offset.0));
                }
                read
            };
            let ((), read) = tokio::join!(writing, reading);
            let expected: Vec<u64> = (0..100).filter(|number| number % 2 == 0 && number % 3 == 1).collect();
            assert_eq!(read, expected, "seed {seed}");
        });
    }
}

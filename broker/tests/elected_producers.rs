//! Simulation tests of leader-elected producers.

use std::time::Duration;

use sequor_client::{
    AppendError, Client, ElectionError, Record,
    protocol::{FenceScope, Sequence},
};
use sequor_sim::simulate;
use tokio::time::{sleep, timeout};

use crate::{
    outages::for_each_outage,
    record_helpers::{append, numbered_values, open_producer, read_values},
};

const SECOND: Duration = Duration::from_secs(1);

/// Campaigns, and writes one record per second without checking its outcome.
async fn write_values(client: Client, ttl: Duration, count: u64) -> Result<(), ElectionError> {
    let candidate = client.elected_producer("p").ttl(ttl);
    candidate
        .run(async |producer, next| {
            for number in next..count {
                let _ignored = producer.send(Record::new(format!("record {number}"))).await;
                sleep(SECOND).await;
            }
            Ok(())
        })
        .await
}

#[test]
fn only_candidate_campaigns_again_after_any_outage() {
    // With the long TTL, a write times out although the leader keeps its lease.
    for ttl in [2 * SECOND, 600 * SECOND] {
        for_each_outage(async |cluster, outage, duration| {
            let process = cluster.process();
            let config = process.client_config().with_request_timeout(3 * SECOND);
            let client = Client::connect(&config).await.unwrap();
            let leader = process.spawn(write_values(client.clone(), ttl, 10));
            sleep(3 * SECOND).await;
            outage.inject_for(duration, &cluster, &process).await;
            let done = timeout(40 * SECOND, leader).await;
            assert!(matches!(done, Ok(Ok(Ok(())))), "{outage:?}, {duration:?}, {ttl:?}: {done:?}");
            assert_eq!(read_values(&client).await, numbered_values(10));
        });
    }
}

#[test]
fn candidates_write_each_record_once_while_they_and_the_brokers_fail() {
    for seed in 0..5 {
        simulate(seed, 3, async |cluster| {
            let processes = [(); 3].map(|()| cluster.process());
            let mut candidates = Vec::new();
            for process in &processes {
                candidates.push(process.spawn(write_values(process.client().await.unwrap(), 2 * SECOND, 40)));
                sleep(SECOND / 3).await;
            }

            for process in &processes {
                process.freeze();
                let killed = cluster.kill_leader().await.unwrap();
                sleep(8 * SECOND).await;
                process.thaw();
                cluster.restart(killed).unwrap();
                sleep(2 * SECOND).await;
            }

            for candidate in candidates {
                candidate.await.unwrap().unwrap();
            }

            let client = cluster.client().await.unwrap();
            assert_eq!(read_values(&client).await, numbered_values(40));
            assert!(
                client.producers().get("p").await.unwrap().unwrap().epoch.0 > 3,
                "a deposed leader campaigned again"
            );
        });
    }
}

#[test]
fn brokers_reject_a_deposed_leader_even_before_it_has_a_successor() {
    simulate(1, 1, async |cluster| {
        let process = cluster.process();
        let leader = process.client().await.unwrap().elected_producer("p").campaign().await.unwrap();
        leader.append_batch(["a", "b"].map(Record::new)).await.unwrap();
        process.cut_off();
        sleep(20 * SECOND).await;
        process.reconnect();
        assert!(leader.append(Record::new("c")).await.unwrap_err().is_resolved_by_election());

        let client = cluster.client().await.unwrap();
        assert_eq!(client.elected_producer("p").campaign().await.unwrap().next_sequence(), 2);
    });
}

#[test]
fn other_writers_are_rejected_until_the_fence_is_removed() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        write_values(client.clone(), SECOND, 1).await.unwrap();
        client.producer("p").open().await.unwrap_err();
        client.fences().remove(FenceScope::Producer("p".into())).await.unwrap();
        assert_eq!(append(&open_producer(&client).await, "a").await, 1);
    });
}

#[test]
fn ignored_invalid_record_ends_the_run_and_nothing_follows_it() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let failed = client.elected_producer("p").run(async |producer, _| {
            for value in [vec![b'a'], vec![0; 2 << 20], vec![b'c']] {
                let _ignored = producer.append_batch([Record::new(value)]).await;
            }
            Ok(())
        });
        assert!(matches!(failed.await, Err(ElectionError::Append(AppendError::Record(_)))));
        assert_eq!(read_values(&client).await, ["a"]);
    });
}

#[test]
fn retry_of_a_cancelled_append_does_not_duplicate_it() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let done = client.elected_producer("p").run(async |producer, next| {
            for number in next..3 {
                let record = || Record::new(format!("record {number}"));
                if (next, number) == (0, 1) {
                    cluster.hang_disk(cluster.brokers()[0], 2 * SECOND).unwrap();
                }
                while timeout(SECOND, producer.append(record())).await.is_err() {}
            }
            Ok::<_, ElectionError>(())
        });
        done.await.unwrap();
        assert_eq!(read_values(&client).await, numbered_values(3));
    });
}

#[test]
fn failed_task_returns_its_error_and_the_next_candidate_continues_at_once() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let failed = client.elected_producer("p").ttl(600 * SECOND).run::<(), Box<dyn std::error::Error>, _>(
            async |producer, _| {
                drop(producer.send(Record::new("a")).await?);
                Err("no more input".into())
            },
        );
        assert!(matches!(failed.await, Err(error) if error.to_string() == "no more input"));
        let next =
            timeout(SECOND, client.elected_producer("p").run(async |_, next| Ok::<_, ElectionError>(next)))
                .await;
        assert_eq!(next.unwrap().unwrap(), 1);
    });
}

#[test]
fn producer_with_aborted_sequence_numbers_cannot_be_elected() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        client
            .producers()
            .resolve(producer.initial_state().id, producer.epoch(), Sequence(0), true)
            .await
            .unwrap();
        assert!(matches!(client.elected_producer("p").campaign().await, Err(ElectionError::Aborted(_))));
        assert_eq!(
            append(&open_producer(&client).await, "a").await,
            0,
            "the failed campaign has left no fence"
        );
    });
}

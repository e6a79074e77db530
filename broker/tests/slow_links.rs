//! Tests of flow control on links with little bandwidth or a long round trip, in virtual time.

use std::time::Duration;

use sequor_client::{Producer, Record, protocol::Offset};
use sequor_sim::{NetworkProfile, SimulatedCluster, simulate};

use crate::record_helpers::{append, open_producer};

const RECORD_BYTES: usize = 50_000;
/// 10 Mbit/s.
const BYTES_PER_SECOND: u64 = 1_250_000;

/// Appends `records` large records with a new client, in batches of one, and waits for all of them.
async fn append_large_records(cluster: &SimulatedCluster, records: usize) {
    let client = cluster.client().await.unwrap();
    let producer =
        client.producer("import").batch_bytes(RECORD_BYTES + 1000).in_flight(256).open().await.unwrap();
    for _ in 0..records {
        drop(producer.send(Record::new(vec![b'x'; RECORD_BYTES])).await.unwrap());
    }
    producer.flush().await.unwrap();
}

/// Appends one small record after the other until `import` completes. Returns the longest time that one has taken.
async fn slowest_write_during(
    cluster: &SimulatedCluster,
    producer: &Producer,
    import: impl Future<Output = ()>,
) -> Duration {
    let mut sent = cluster.elapsed();
    let mut slowest = Duration::ZERO;
    let small_writes = async {
        loop {
            append(producer, "small").await;
            slowest = slowest.max(cluster.elapsed() - std::mem::replace(&mut sent, cluster.elapsed()));
        }
    };

    tokio::select! {
        biased;
        () = import => {}
        () = small_writes => {}
    }
    slowest.max(cluster.elapsed() - sent)
}

/// Returns how long an uplink needs for `records` large records.
fn transmission_time(records: usize) -> Duration {
    Duration::from_micros((records * RECORD_BYTES) as u64 * 1_000_000 / BYTES_PER_SECOND)
}

#[test]
fn follower_catches_up_at_the_speed_of_the_link() {
    simulate(1, 3, |cluster| async move {
        let leader = cluster.leader().await.unwrap();
        let follower = cluster.brokers().into_iter().find(|id| *id != leader).unwrap();
        cluster.kill(follower).unwrap();
        append_large_records(&cluster, 60).await;
        cluster.set_network_profile(&NetworkProfile::default().bandwidth(BYTES_PER_SECOND));
        let started = cluster.elapsed();
        cluster.restart(follower).unwrap();
        cluster.wait_until("the follower to catch up", |all| all[&follower].end == Offset(60)).await.unwrap();
        let took = cluster.elapsed() - started;
        let ideal = transmission_time(60);
        assert!(took >= ideal && took < ideal * 12 / 10, "{took:?} instead of {ideal:?}");
    });
}

#[test]
fn small_writes_overtake_an_import_that_fills_the_link() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        cluster.set_network_profile(&NetworkProfile::default().bandwidth(BYTES_PER_SECOND));
        let started = cluster.elapsed();
        let slowest = slowest_write_during(&cluster, &producer, append_large_records(&cluster, 100)).await;
        assert!(slowest < Duration::from_secs(1), "{slowest:?}");
        // The leader sends each record to two followers.
        let took = cluster.elapsed() - started;
        let ideal = transmission_time(2 * 100);
        assert!(took < ideal * 11 / 10, "{took:?} instead of {ideal:?}");
    });
}

#[test]
fn producer_with_default_limits_leaves_room_for_small_writes_at_2_mbit() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let other_client = cluster.client().await.unwrap();
        let importer = client.producer("import").open().await.unwrap();
        let writer = open_producer(&other_client).await;
        cluster.set_network_profile(&NetworkProfile::default().bandwidth(BYTES_PER_SECOND / 5));
        for _ in 0..3000 {
            drop(importer.send(Record::new(vec![b'x'; 1000])).await.unwrap());
        }

        let slowest =
            slowest_write_during(&cluster, &writer, async { importer.flush().await.unwrap() }).await;
        // The largest batch alone would take eight seconds.
        assert!(slowest < Duration::from_secs(3), "{slowest:?}");
    });
}

#[test]
fn imports_that_take_many_request_timeouts_send_each_batch_once() {
    simulate(1, 3, |cluster| async move {
        cluster.leader().await.unwrap();
        cluster.set_network_profile(&NetworkProfile::default().bandwidth(BYTES_PER_SECOND / 2));
        let import = async |name| {
            let client = cluster.client().await.unwrap();
            let producer =
                client.producer(name).request_timeout(Duration::from_secs(4)).open().await.unwrap();
            let before = client.stats();
            let mut acks = Vec::new();
            for _ in 0..3000 {
                acks.push(producer.send(Record::new(vec![b'x'; 1000])).await.unwrap());
            }

            // Without a flush, the last records wait until all full batches are acknowledged.
            for ack in acks {
                ack.await.unwrap();
            }
            assert_eq!(client.stats().rejections, before.rejections);
        };
        tokio::join!(biased; import("one"), import("two"));
    });
}

#[test]
fn leader_drops_the_throttled_batches_of_a_closed_client() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let importing_client = cluster.client().await.unwrap();
        let importer = importing_client.producer("import").open().await.unwrap();
        cluster.set_network_profile(&NetworkProfile::default().bandwidth(BYTES_PER_SECOND));
        for _ in 0..16 {
            drop(importer.send(Record::new(vec![b'x'; 500_000])).await.unwrap());
        }

        cluster
            .wait_until("the first batch", |all| all.values().any(|status| status.end.0 > 0))
            .await
            .unwrap();
        importing_client.close_without_flush().await;
        tokio::time::sleep(transmission_time(400)).await;
        assert!(client.end().await.unwrap().end < Offset(4));
    });
}

#[test]
fn import_on_a_fast_link_takes_few_round_trips() {
    simulate(1, 3, |cluster| async move {
        let delay = Duration::from_millis(50);
        cluster.leader().await.unwrap();
        cluster.set_network_profile(&NetworkProfile::default().delay(delay..=delay).bandwidth(1_000_000_000));
        let started = cluster.elapsed();
        append_large_records(&cluster, 200).await;
        // A window that did not grow would need 67 round trips.
        let round_trips = (cluster.elapsed() - started).div_duration_f64(2 * delay);
        assert!(round_trips < 15.0, "{round_trips}");
    });
}

#[test]
fn lease_whose_grant_was_slow_is_renewed_at_once() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let ttl = Duration::from_secs(10);
        let leader = cluster.leader().await.unwrap();
        cluster.drop_replies(leader, true).unwrap();

        let (lease, ()) = tokio::join!(client.lease(ttl), async {
            tokio::time::sleep(ttl / 2).await;
            cluster.drop_replies(leader, false).unwrap();
        });
        let lease = lease.unwrap();
        assert!(lease.remaining() < ttl / 2);
        let renewal = tokio::time::timeout(ttl / 10, async { lease.validity().changed().await }).await;
        assert!(renewal.is_ok() && lease.remaining() > ttl * 9 / 10, "{:?}", lease.remaining());
    });
}

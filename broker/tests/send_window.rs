//! A producer's default window holds many small writes, but little data, in virtual time.

use std::time::Duration;

use futures_util::future::join_all;
use sequor_client::{Offset, Op, Producer, Record, Transaction};
use sequor_sim::{NetworkProfile, simulate};

use crate::record_helpers::{numbered_values, open_producer, read_values};

const DELAY: Duration = Duration::from_millis(5);
/// From the client to the leader and back, on one broker.
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// Queues the values for two topics in turn.
async fn send_in_turn(producer: &Producer, values: &[String]) {
    for (value, topic) in values.iter().zip(["a", "b"].into_iter().cycle()) {
        drop(producer.send(Record::new(value).with_topic(topic)).await.unwrap());
    }
}

#[test]
fn small_transactions_and_batches_share_round_trips() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        cluster.set_network_profile(&NetworkProfile::default().delay(DELAY..=DELAY));
        let started = cluster.elapsed();
        let put = |number: u32| producer.transact(Transaction::new().then(Op::put(number.to_string(), "")));
        assert!(join_all((0..256).map(put)).await.iter().all(Result::is_ok));
        send_in_turn(&producer, &numbered_values(800)).await;
        producer.flush().await.unwrap();

        // With 16 writes in flight, they take 66 round trips.
        assert!(cluster.elapsed() - started < 20 * ROUND_TRIP, "{:?}", cluster.elapsed() - started);
    });
}

#[test]
fn order_across_topics_survives_a_leader_crash_with_a_full_window() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        cluster.set_network_profile(&NetworkProfile::default().delay(DELAY..=DELAY));
        let values = numbered_values(2500);
        send_in_turn(&producer, &values).await;
        cluster
            .wait_until("the first records", |all| all.values().any(|it| it.end > Offset(0)))
            .await
            .unwrap();
        cluster.kill_leader().await.unwrap();
        producer.flush().await.unwrap();
        assert_eq!(read_values(&client).await, values);
    });
}

#[test]
fn writes_on_a_slow_link_neither_expire_at_the_leader_nor_delay_the_clients_other_writes() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer =
            client.producer("import").request_timeout(Duration::from_secs(5)).open().await.unwrap();
        cluster.set_network_profile(&NetworkProfile::default().bandwidth(250_000));
        let rejections = client.stats().rejections;
        // The leader needs 16 seconds to send them to two followers.
        send_in_turn(&producer, &vec!["x".repeat(4000); 500]).await;

        let started = cluster.elapsed();
        client.kv().put("key", "value").await.unwrap();
        assert!(cluster.elapsed() - started < Duration::from_secs(2), "{:?}", cluster.elapsed() - started);
        producer.flush().await.unwrap();
        assert_eq!(client.stats().rejections, rejections);
    });
}

//! Tails and watches that the application does not read hold little memory, and later continue exactly.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use sequor_broker::core::StreamId;
use sequor_client::{
    Client, KeyRange, Offset, Record, Tail, TailRecord, WatchEvent, WatchQuery,
    protocol::{RequestId, Response, Revision, SubscribeRequest, TrimRequest},
};
use sequor_sim::simulate;
use tokio::time::sleep;

use crate::manual_cluster::*;

/// Each value is a delivery of its own, and there are more than a subscription reads ahead.
const VALUE_BYTES: usize = 300 << 10;
const VALUES: u64 = 20;
const PAUSE: Duration = Duration::from_secs(2);

async fn append_values(client: &Client) {
    let producer = client.producer("p").open().await.unwrap();
    for _ in 0..VALUES {
        producer.append(Record::new(vec![0; VALUE_BYTES])).await.unwrap();
    }
}

async fn read_slowly(mut tail: Tail) -> Vec<TailRecord> {
    let mut records = Vec::new();
    for offset in 0..VALUES {
        sleep(PAUSE).await;
        records.push(tail.recv().await.unwrap());
        assert_eq!(records[offset as usize].offset, Offset(offset));
    }
    records
}

#[test]
fn stalled_tail_closes_its_stream_and_continues_on_another() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_values(&client).await;
        let records = read_slowly(client.tail(Offset(0)).await.unwrap()).await;
        // Each stream has its own copy of a producer's name.
        let streams = records.chunk_by(|one, next| Arc::ptr_eq(&one.producer, &next.producer));
        assert_eq!(streams.map(<[_]>::len).collect::<Vec<_>>(), [13, 7]);
    });
}

#[test]
fn slow_watch_gets_each_change_once_and_its_snapshot_only_once() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        let keys: Vec<_> = (0..VALUES).map(|number| format!("k/{number:02}")).collect();
        for key in &keys {
            kv.put(key, vec![0; VALUE_BYTES]).await.unwrap();
        }
        let query = WatchQuery::new(KeyRange::prefix("k/"));
        for query in [query.clone().since(Revision(1)), query.with_snapshot()] {
            let mut watcher = kv.watch(query).await.unwrap();
            let mut seen = Vec::new();
            while seen.len() < keys.len() {
                if let WatchEvent::Changed(change) = watcher.recv().await.unwrap() {
                    seen.push(String::from_utf8(change.current.key.to_vec()).unwrap());
                    sleep(PAUSE).await;
                }
            }
            assert_eq!(seen, keys);
        }
    });
}

#[test]
fn very_slow_watch_eventually_finishes_its_snapshot() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        for number in 0..VALUES {
            kv.put(format!("k/{number}"), vec![0; VALUE_BYTES]).await.unwrap();
        }
        let mut watcher = kv.watch(WatchQuery::new(KeyRange::prefix("k/")).with_snapshot()).await.unwrap();
        let mut snapshot_sizes = Vec::new();
        loop {
            match watcher.recv().await.unwrap() {
                WatchEvent::Reset => snapshot_sizes.push(0),
                WatchEvent::Changed(_) => *snapshot_sizes.last_mut().unwrap() += 1,
                WatchEvent::Progress(_) => break,
            }
            sleep(3 * PAUSE).await;
        }
        assert!(snapshot_sizes.len() > 1, "the stream has stalled");
        assert_eq!(snapshot_sizes.last(), Some(&VALUES));
    });
}

#[test]
fn paused_tail_keeps_the_small_records_that_are_trimmed_meanwhile() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        let tail = client.tail(Offset(0)).await.unwrap();
        for _ in 0..VALUES {
            producer.append(Record::new("x")).await.unwrap();
            sleep(PAUSE).await;
        }
        client.call(TrimRequest { before: Offset(VALUES), reclaim_now: false }).await.unwrap();
        read_slowly(tail).await;
    });
}

#[test]
fn tails_take_turns_within_a_small_read_ahead_budget() {
    simulate(1, 1, async |cluster| {
        let mut config = cluster.client().await.unwrap().config().clone();
        config.read_ahead_bytes = Some(1 << 20);
        let client = Client::connect(&config).await.unwrap();
        append_values(&client).await;
        let readers = (0..8).map(async |_| read_slowly(client.tail(Offset(0)).await.unwrap()).await.len());
        assert_eq!(join_all(readers).await, [VALUES as usize; 8]);
    });
}

#[test]
fn unread_deliveries_fill_a_brokers_buffer_but_delay_only_their_connection() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.call(append_request(producer, 0, &"x".repeat(1 << 20)));
    let [greedy, other] = [(); 2].map(|()| cluster.core(1).register_client("admin", None).unwrap());
    let subscribe = |cluster: &mut ManualCluster, client, count| {
        for _ in 0..count {
            let subscribed = cluster.call_as(client, SubscribeRequest::all(Offset(0)).into());
            assert!(matches!(subscribed, Response::Subscribe(_)), "{subscribed:?}");
        }
    };
    let served = |cluster: &mut ManualCluster| -> Vec<RequestId> {
        std::iter::from_fn(|| cluster.core(1).poll_subscriber_delivery(1)).map(|it| it.caller.id).collect()
    };

    subscribe(&mut cluster, greedy, 200);
    let unread = served(&mut cluster);
    assert_eq!(unread.len(), 128);
    subscribe(&mut cluster, other, 1);
    assert_eq!(served(&mut cluster), [RequestId(cluster.next_request_id)]);

    unread[..11].iter().for_each(|id| cluster.core(1).handle_unsubscribed(StreamId(1), *id));
    assert_eq!(served(&mut cluster).len(), 10);
    for id in &unread[11..] {
        // The first response, and the delivery.
        (0..2).for_each(|_| cluster.core(1).handle_delivery_consumed(StreamId(1), *id));
    }
    assert_eq!(served(&mut cluster).len(), 200 - 128 - 10);
}

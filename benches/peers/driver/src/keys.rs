//! etcd key-value workload. It uses the same keys, values and operations as `sequor-lab bench kv`.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use etcd_client::{Client, Compare, CompareOp, Txn, TxnOp, WatchOptions};
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::{
    Op,
    etcd::Etcd,
    load::{Peer, PeerError},
    measurement::LatencyStats,
    sweep_point::LoadPoint,
};

/// For the initial load: the number of keys per transaction, and the number of transactions in flight.
const FILL: (u64, usize) = (1000, 8);
/// Number of watchers per connection.
const WATCHERS_PER_CLIENT: u64 = 500;
/// Number of changes whose delivery to the watchers is timed.
const CHANGES: u64 = 20;

/// A workload on `count` keys. Each request picks one or two of them at random.
pub(crate) struct Keys {
    pub(crate) etcd: Etcd,
    pub(crate) op: Op,
    pub(crate) count: u64,
    pub(crate) value: Vec<u8>,
    rng_state: Cell<u64>,
}

/// Returns a 32-byte key.
fn key(number: u64) -> String {
    format!("bench/{number:026}")
}

impl Keys {
    pub(crate) fn new(etcd: Etcd, op: Op, count: u64, size: usize) -> Self {
        Self { etcd, op, count, value: vec![0x5a; size], rng_state: Cell::new(0) }
    }

    /// Writes all keys.
    pub(crate) async fn fill(&self) -> Result<(), PeerError> {
        let (each, at_once) = FILL;
        let writers = (0..at_once).map(|writer| async move {
            for first in (0..self.count).step_by(each as usize).skip(writer).step_by(at_once) {
                let puts = (first..(first + each).min(self.count))
                    .map(|number| TxnOp::put(key(number), &self.value[..], None));
                let puts = Txn::new().and_then(puts.collect::<Vec<_>>());
                self.etcd.client(writer).txn(puts).await.map_err(PeerError::to("write the keys"))?;
            }
            Ok(())
        });
        try_join_all(writers).await.map(drop)
    }

    fn random_key(&self) -> String {
        let next = self
            .rng_state
            .get()
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.rng_state.set(next);
        key((next >> 33) % self.count)
    }

    /// Returns a transaction with two compares that always succeed, and two puts.
    fn transaction(&self) -> Txn {
        let one = self.random_key();
        let mut other = self.random_key();
        if one == other {
            other.push('+');
        }
        let is_old = |key: &String| Compare::create_revision(key.clone(), CompareOp::Less, i64::MAX);
        let put = |key: &String| TxnOp::put(key.clone(), &self.value[..], None);
        Txn::new().when([is_old(&one), is_old(&other)]).and_then([put(&one), put(&other)])
    }
}

impl Peer for Keys {
    async fn request(&self, slot: usize) -> Result<(), PeerError> {
        let mut client = self.etcd.client(slot);
        let done = match self.op {
            Op::Put => client.put(self.random_key(), &self.value[..], None).await.map(drop),
            Op::Get => client.get(self.random_key(), None).await.map(drop),
            Op::Txn => client.txn(self.transaction()).await.map(drop),
        };
        done.map_err(PeerError::to("run a key operation"))
    }
}

/// The latency with which changes reach all watchers.
#[derive(Debug, Serialize)]
pub(crate) struct WatchLatency {
    watchers: u64,
    /// Median time from sending a write until the last watcher has received it.
    p50_us: u64,
    max_us: u64,
}

/// Starts `watchers` watches, and measures how long each change takes to reach the last of them.
pub(crate) async fn watch(etcd: &Etcd, watchers: u64, size: usize) -> Result<WatchLatency, PeerError> {
    let (event_sender, mut event_receiver) = mpsc::unbounded_channel();
    let mut clients = Vec::new();
    for first in (0..watchers).step_by(WATCHERS_PER_CLIENT as usize) {
        let mut client = Client::connect([&etcd.leader], None).await.map_err(PeerError::to("connect"))?;
        for _ in first..(first + WATCHERS_PER_CLIENT).min(watchers) {
            let options = WatchOptions::new().with_prefix();
            let stream = client.watch("watched/", Some(options)).await;
            let mut stream = stream.map_err(PeerError::to("watch"))?;
            let event_sender = event_sender.clone();
            tokio::spawn(async move {
                while let Ok(Some(response)) = stream.message().await {
                    if response.events().iter().any(|_| event_sender.send(()).is_err()) {
                        break;
                    }
                }
            });
        }
        clients.push(client);
    }

    let mut stats = LatencyStats::default();
    let mut longest = Duration::ZERO;
    // The first change is not timed: it only confirms that all watches are established.
    for change in 0..=CHANGES {
        let started = Instant::now();
        etcd.client(0).put("watched/key", vec![0x5a; size], None).await.map_err(PeerError::to("put"))?;
        for _ in 0..watchers {
            event_receiver.recv().await;
        }
        if change > 0 {
            longest = longest.max(started.elapsed());
            stats.record(micros(started.elapsed()));
        }
    }

    let measurement = stats.to_measurement(LoadPoint { batch: 1, in_flight: 1 }, size as u64, 1.0);
    Ok(WatchLatency { watchers, p50_us: measurement.p50_us, max_us: micros(longest) })
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

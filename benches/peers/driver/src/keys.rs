//! etcd's keys, asked as `sequor-lab bench kv` asks: the same keys, values and operations.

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
    figure::Tally,
    load::{Peer, PeerError},
    point::Point,
};

/// Keys that one transaction of the filling writes, and transactions that are on their way at once. Count.
const FILL: (u64, usize) = (1000, 8);
/// Watchers of one connection. Count.
const WATCHERS_PER_CLIENT: u64 = 500;
/// Changes that are timed with watchers. Count.
const CHANGES: u64 = 20;

/// So many keys, of which one or two are drawn by lot for each request.
pub(crate) struct Keys {
    pub(crate) etcd: Etcd,
    pub(crate) op: Op,
    pub(crate) count: u64,
    pub(crate) value: Vec<u8>,
    drawn: Cell<u64>,
}

/// A key of 32 bytes.
fn key(number: u64) -> String {
    format!("bench/{number:026}")
}

impl Keys {
    pub(crate) fn new(etcd: Etcd, op: Op, count: u64, size: usize) -> Self {
        Self { etcd, op, count, value: vec![0x5a; size], drawn: Cell::new(0) }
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

    fn draw(&self) -> String {
        let next =
            self.drawn.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.drawn.set(next);
        key((next >> 33) % self.count)
    }

    /// Two compares that hold, and two puts.
    fn transaction(&self) -> Txn {
        let (one, mut other) = (self.draw(), self.draw());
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
            Op::Put => client.put(self.draw(), &self.value[..], None).await.map(drop),
            Op::Get => client.get(self.draw(), None).await.map(drop),
            Op::Txn => client.txn(self.transaction()).await.map(drop),
        };
        done.map_err(PeerError::to("use a key"))
    }
}

/// How changes reached watchers.
#[derive(Debug, Serialize)]
pub(crate) struct Heard {
    watchers: u64,
    /// From the moment a write was sent until the last watcher had heard of it.
    p50_us: u64,
    max_us: u64,
}

/// Lets so many watch, and times changes until the last has heard of them.
pub(crate) async fn watch(etcd: &Etcd, watchers: u64, size: usize) -> Result<Heard, PeerError> {
    let (heard, mut hears) = mpsc::unbounded_channel();
    let mut clients = Vec::new();
    for first in (0..watchers).step_by(WATCHERS_PER_CLIENT as usize) {
        let mut client = Client::connect([&etcd.leader], None).await.map_err(PeerError::to("connect"))?;
        for _ in first..(first + WATCHERS_PER_CLIENT).min(watchers) {
            let options = WatchOptions::new().with_prefix();
            let stream = client.watch("watched/", Some(options)).await;
            let (mut stream, heard) = (stream.map_err(PeerError::to("watch"))?, heard.clone());
            tokio::spawn(async move {
                while let Ok(Some(said)) = stream.message().await {
                    if said.events().iter().any(|_| heard.send(()).is_err()) {
                        break;
                    }
                }
            });
        }
        clients.push(client);
    }
    let (mut tally, mut longest) = (Tally::default(), Duration::ZERO);
    // The first one only shows that all are there.
    for change in 0..=CHANGES {
        let begun = Instant::now();
        etcd.client(0).put("watched/key", vec![0x5a; size], None).await.map_err(PeerError::to("put"))?;
        for _ in 0..watchers {
            hears.recv().await;
        }
        if change > 0 {
            longest = longest.max(begun.elapsed());
            tally.answered(micros(begun.elapsed()));
        }
    }
    let figure = tally.figure(Point { batch: 1, in_flight: 1 }, size as u64, 1.0);
    Ok(Heard { watchers, p50_us: figure.p50_us, max_us: micros(longest) })
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

//! Which sessions live, how long, and what ends with them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Field, ProducerId, Purpose, Refusal, StreamKind, limits::{KV_KEY_BYTES_MAX, within}};

/// Which sessions live: a page of them, in the order of their numbers. One session is a page of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListLeases {
    /// Only this one and those behind it; 0 for all.
    pub from: ProducerId,
    /// Most sessions wanted. The answer may hold fewer, and says where it ends.
    pub limit: u32,
    /// Of the keys of each session, only this one and those behind it; empty for all.
    pub keys_from: Bytes,
    /// Most keys wanted of each session.
    pub keys: u32,
}

impl ListLeases {
    /// One session, with its keys from this one on.
    #[must_use]
    pub fn one(session: ProducerId, keys_from: Bytes) -> Self {
        Self { from: session, limit: 1, keys_from, keys: u32::MAX }
    }
}

/// A page of the sessions that live.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leases {
    /// The sessions.
    pub leases: Vec<Lease>,
    /// The session with which the next page begins. None if this is the last page.
    pub next: Option<ProducerId>,
}

impl Leases {
    /// The first one, if it is this session.
    ///
    /// # Errors
    ///
    /// [`Refusal::NoSuchLease`]
    pub fn only(self, session: ProducerId) -> Result<Lease, Refusal> {
        let first = self.leases.into_iter().next().filter(|first| first.session == session);
        first.ok_or(Refusal::NoSuchLease { lease: session })
    }
}

/// A session as a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Its producer.
    pub session: ProducerId,
    /// How long it lives without being kept alive. Milliseconds.
    pub ttl_ms: u64,
    /// How long it lives if nobody keeps it alive from now on. Milliseconds.
    pub left_ms: u64,
    /// What it is for.
    pub purpose: Purpose,
    /// The keys that end with it, in their order.
    pub keys: Vec<Bytes>,
    /// The first key that is not told. None if there is none.
    pub next: Option<Bytes>,
}

impl Op for ListLeases {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        within(Field::Key, self.keys_from.len(), KV_KEY_BYTES_MAX)
    }
}

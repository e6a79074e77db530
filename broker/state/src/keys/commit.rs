//! `Commit` is what a transaction did. No client sends it: the leader makes it from a `Transact` (`ops/transact.rs`).
//!
//! The log holds only what happened. It holds neither the other branch, nor what the transaction read or compared.
//! The values come last, as plain bytes, so that the state can say where each one lies.
//!
//! If the transaction appended records, they follow as an ordinary batch in the same entry. So readers of the log
//! need not know of transactions.

use bytes::Bytes;
use sequor_protocol::{Epoch, IdempotencyKey, ProducerId, Revision, Scope, Sequence};
use serde::{Deserialize, Serialize};

use super::kv::Written;
use crate::tally::Tally;

/// See the file's header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The producer that sent it.
    pub producer: ProducerId,
    /// The producer's epoch.
    pub epoch: Epoch,
    /// Its first sequence number.
    pub first: Sequence,
    /// How many sequence numbers it takes, without those of its records.
    pub count: u32,
    /// The lowest sequence number that the producer may still send again.
    pub settled: Sequence,
    /// Instead of a producer. The fields above are 0 then.
    pub once: Option<IdempotencyKey>,
    /// Digest of everything that the client asked for. A repetition has the same digest.
    pub digest: [u8; 16],
    /// The revision at which the leader decided it.
    pub at: Revision,
    /// Which condition did not hold, counted from 0.
    pub unmet: Option<u32>,
    /// The result of the first step that counts: the number of deleted keys, or the sum of an addition.
    pub number: u64,
    /// What it writes to keys, in the order of its steps.
    pub written: Vec<Written>,
    /// The scopes that it guards, each with the lease of the holder; `None` removes the guard. The token is the
    /// revision that the transaction creates.
    pub guards: Vec<(Scope, Option<ProducerId>)>,
    /// The values that it writes, one after the other.
    #[serde(skip)]
    pub values: Bytes,
    /// Where the values begin in the entry's data. Bytes.
    #[serde(skip)]
    pub values_at: usize,
}

/// What came of a transaction. With this, the leader can answer a repetition even if it cannot read any more what the
/// transaction has read. The fields are those of [`Commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub(crate) at: Revision,
    pub(crate) unmet: Option<u32>,
    /// Whether it has made a new revision.
    pub(crate) writes: bool,
    pub(crate) number: u64,
}

impl Outcome {
    /// Its part of the state's hash.
    pub(crate) fn tally(self) -> Tally {
        let unmet = self.unmet.map_or(0, |unmet| u64::from(unmet) + 1);
        Tally::of([self.at.0, unmet, self.writes.into(), self.number])
    }
}

impl Commit {
    /// Its number in the log.
    pub(crate) const NUMBER: u16 = 0x4002;

    /// A commit that no client has asked for: a note of the audit, or a key from another system.
    pub fn unasked(at: Revision, written: Vec<Written>, values: Bytes) -> Self {
        Self {
            producer: ProducerId(0),
            epoch: Epoch(0),
            first: Sequence(0),
            count: 0,
            settled: Sequence(0),
            once: None,
            digest: [0; 16],
            at,
            unmet: None,
            number: 0,
            written,
            guards: Vec::new(),
            values,
            values_at: 0,
        }
    }

    /// What the state remembers of it.
    pub(crate) fn outcome(&self) -> Outcome {
        Outcome { at: self.at, unmet: self.unmet, writes: !self.written.is_empty(), number: self.number }
    }

    /// Whether the leader has written it by itself, and no client asked for it: see `audit.rs`.
    pub fn is_note(&self) -> bool {
        self.producer == ProducerId(0) && self.once.is_none()
    }
}

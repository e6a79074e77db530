//! Writing a batch.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Epoch, Field, Offset, Refusal, Sequence, StreamKind, limits::{BATCH_BYTES_MAX, within}};

/// Write a batch. The batch itself names producer, epoch and sequence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    /// When to answer.
    pub acks: Acks,
    /// The lowest sequence that this client may still resend: older ones need not be remembered one by one.
    pub settled: Sequence,
    /// The batch, as `batch.rs` draws it. It travels as the payload of the frame.
    #[serde(skip)]
    pub batch: Bytes,
}

impl Op for Append {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        within(Field::Batch, self.batch.len(), BATCH_BYTES_MAX)
    }
}

/// When the caller of an append is answered. Whatever this says, a client keeps what it sent, and sends it again,
/// until a majority has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Acks {
    /// When a majority has it on stable storage.
    #[default]
    Quorum,
    /// When the leader has it on stable storage ([`Response::Accepted`](crate::Response::Accepted)), and once
    /// more when a majority has it.
    Leader,
}

/// An append that is written, now or before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appended {
    /// Offset of the first record.
    pub first: Offset,
    /// Number of records. They lie side by side, but for those in `rest`.
    pub count: u32,
    /// The epoch that wrote the records from `first` on: the sender's, or, of numbers from before it was opened, an
    /// older one.
    pub epoch: Epoch,
    /// True if an earlier attempt had written it: `first` is where that one put it.
    pub duplicate: bool,
    /// End offset of the log, once this was applied: the session's new high-water mark.
    pub end: Offset,
    /// Where the last records lie, if an earlier attempt was cut otherwise, and others wrote in between or another
    /// epoch wrote them. Else empty.
    pub rest: Vec<Span>,
}

/// Records that lie side by side, and were written by one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// Offset of the first one.
    pub offset: Offset,
    /// How many there are.
    pub count: u32,
    /// The epoch that wrote them.
    pub epoch: Epoch,
}

impl Span {
    /// Whether `next` goes on where this one ends: the two are one.
    #[must_use]
    pub fn is_followed_by(&self, next: &Self) -> bool {
        self.offset.plus(self.count.into()) == next.offset && self.epoch == next.epoch
    }
}

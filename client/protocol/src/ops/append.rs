//! Appending a batch.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    Epoch, InvalidRequestPart, Offset, Rejection, Sequence, StreamKind,
    limits::{BATCH_BYTES_MAX, check_limit},
};

/// Appends a batch. The batch header contains the producer id, epoch and first sequence number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendRequest {
    /// When the broker acknowledges the batch.
    pub acks: Acks,
    /// The lowest sequence number that this client may still retry. The broker can drop the deduplication state of
    /// older batches.
    pub first_unacked: Sequence,
    /// Whether the batch is rejected if its topic does not exist. Otherwise it creates the topic.
    pub requires_topic: bool,
    /// The encoded batch (see `batch/`). It is sent as the payload of the frame.
    #[serde(skip)]
    pub batch: Bytes,
}

impl AppendRequest {
    /// Creates a request that waits for a quorum, and that creates the batch's topic if necessary.
    #[must_use]
    pub fn new(batch: Bytes, first_unacked: Sequence) -> Self {
        Self { acks: Acks::Quorum, first_unacked, requires_topic: false, batch }
    }
}

impl Rpc for AppendRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Batch, self.batch.len(), BATCH_BYTES_MAX)
    }
}

/// When an append is acknowledged. In both modes, the client keeps and retries a batch until a quorum has stored it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Acks {
    /// When a quorum has the batch on stable storage.
    #[default]
    Quorum,
    /// When the leader has the batch on stable storage,
    /// and again when a quorum has it.
    Leader,
}

/// The response to an append that was written by this or an earlier attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendResponse {
    /// Offset of the first record.
    pub first: Offset,
    /// The topic offset of the first record, if the batch has a topic.
    pub topic_offset: Option<Offset>,
    /// Number of records. Their offsets are contiguous, except for those in `rest`.
    pub count: u32,
    /// The epoch that wrote the records from `first` on. It is the sender's epoch, or an older one for sequence numbers
    /// written before the sender opened the producer.
    pub epoch: Epoch,
    /// Whether an earlier attempt wrote the batch. `first` is then the original offset.
    pub duplicate: bool,
    /// The end offset of the log after the append was applied. The client records it for monotonic reads.
    pub end: Offset,
    /// The offsets of the remaining records, if an earlier attempt wrote them in other batches, at non-contiguous
    /// offsets or in another epoch. Otherwise empty.
    pub rest: Vec<OffsetSpan>,
}

/// A range of records with contiguous offsets that one epoch wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetSpan {
    /// Offset of the first record.
    pub offset: Offset,
    /// The topic offset of the first record, if the records have a topic.
    pub topic_offset: Option<Offset>,
    /// Number of records.
    pub count: u32,
    /// The epoch that wrote the records.
    pub epoch: Epoch,
}

impl OffsetSpan {
    /// Returns whether `next` starts where this span ends and has the same epoch, so that the two can be merged.
    #[must_use]
    pub fn is_followed_by(&self, next: &Self) -> bool {
        Self { count: next.count, ..self.skip(self.count) } == *next
    }

    /// Returns the span without its first `records` records.
    #[must_use]
    pub fn skip(&self, records: u32) -> Self {
        Self {
            offset: self.offset.plus(records.into()),
            topic_offset: self.topic_offset.map(|offset| offset.plus(records.into())),
            count: self.count - records,
            epoch: self.epoch,
        }
    }
}

//! Looking up the outcome of a sequence number, and aborting it.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{Epoch, Offset, ProducerId, Rejection, Sequence, StreamKind, TransactionId};

/// Looks up the outcome of a sequence number, and optionally aborts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolveRequest {
    /// The id of the producer that owns the sequence number.
    pub producer: ProducerId,
    /// The epoch the caller holds.
    pub epoch: Epoch,
    /// The sequence number to look up.
    pub sequence: Sequence,
    /// Whether to abort this and all earlier unwritten sequence numbers, so that none of them can ever be written. One
    /// request can abort at most [`ABORT_SEQUENCES_MAX`](crate::limits::ABORT_SEQUENCES_MAX) sequence
    /// numbers.
    pub abort: bool,
}

impl Rpc for ResolveRequest {
    const STREAM: StreamKind = StreamKind::Control;

    fn is_write(&self) -> bool {
        self.abort
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

/// The outcome of a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SequenceOutcome {
    /// A record with this sequence number is committed.
    Committed {
        /// The offset of the record, if the broker still has its batch metadata.
        offset: Option<Offset>,
        /// The epoch that wrote the record, if the broker still knows it. Only the holder of that epoch may treat the
        /// record as its own.
        epoch: Option<Epoch>,
    },
    /// The sequence number was aborted, and can never be written.
    Aborted,
    /// The sequence number is unused. An in-flight request may still write it.
    Unwritten,
    /// The record is staged in an open transaction. It becomes committed or aborted when that transaction ends. An
    /// abort of the sequence number does not end it.
    Staged {
        /// The id of the transaction.
        transaction: TransactionId,
    },
    /// The sequence number is used, but the brokers cannot tell whether a record with it is committed. They keep a
    /// bounded history of the sequence numbers of staged transactions, which this producer has exceeded.
    Unknown,
}

//! A batch or transaction in a producer's window: its content, attempts and status.

use bytes::Bytes;

use super::{MonotonicInstant, NotAppliedError, request_attempts::RequestAttempts};
use crate::protocol::{
    Epoch, Op, ProducerId, Sequence, StageTarget, TxnBranch, TxnRequest,
    batch::{Batch, BatchBuilder},
};

/// A batch or transaction that has sequence numbers and is in a producer's window.
#[derive(Debug)]
pub(super) struct InFlightWrite {
    pub(super) first_sequence: Sequence,
    pub(super) sequence_count: u32,
    pub(super) payload: WritePayload,
    /// The value of the core's handle counter when the write was enqueued. Fencing tokens that were added later are not
    /// sent with the write.
    pub(super) fencing_token_cutoff: u64,
    /// The totals of the producer's earlier writes.
    pub(super) prior: WriteTotals,
    pub(super) has_outcome: bool,
    /// Whether a leader has reported the batch as stored on its own disk, and the event was emitted.
    pub(super) is_acked_by_leader: bool,
    /// The failure to report if no attempt turns out to be written. Once it is set, the batch is not resent.
    pub(super) pending_failure: Option<NotAppliedError>,
    /// When to stop retrying, early enough to abort the batch before its deadline. `MonotonicInstant::NEVER` if it must
    /// not be aborted.
    pub(super) abort_at: MonotonicInstant,
    pub(super) attempts: RequestAttempts,
}

/// The sums over a producer's writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteTotals {
    /// See [`WritePayload::dedup_entry_count`].
    pub(super) dedup_entries: u64,
    pub(super) bytes: u64,
}

/// The content of an in-flight write.
#[derive(Clone, Debug)]
pub(super) enum WritePayload {
    Batch(Bytes),
    Staged(Bytes, Box<StageTarget>),
    Transaction(Box<TxnRequest>),
}

impl WritePayload {
    /// Returns how many entries the write can take in a broker's deduplication window.
    pub(super) fn dedup_entry_count(&self) -> u64 {
        match self {
            Self::Batch(_) | Self::Staged(..) => 1,
            Self::Transaction(txn) => 1 + txn.then.batches.len().max(txn.otherwise.batches.len()) as u64,
        }
    }
    /// Returns the size of the records and values, in bytes.
    pub(super) fn data_bytes(&self) -> usize {
        let of_branch = |branch: &TxnBranch| {
            let values =
                branch.ops.iter().map(|op| if let Op::Put { value, .. } = op { value.len() } else { 0 });
            values.sum::<usize>() + branch.batches.iter().map(Bytes::len).sum::<usize>()
        };
        match self {
            Self::Batch(batch) | Self::Staged(batch, _) => batch.len(),
            Self::Transaction(transaction) => {
                of_branch(&transaction.then) + of_branch(&transaction.otherwise)
            }
        }
    }
}

impl InFlightWrite {
    pub(super) fn new(
        first_sequence: Sequence,
        sequence_count: u32,
        payload: WritePayload,
        (key, prior): (u64, WriteTotals),
        (abort_at, deadline): (MonotonicInstant, MonotonicInstant),
    ) -> Self {
        let attempts = RequestAttempts::new(deadline);
        Self {
            first_sequence,
            sequence_count,
            payload,
            fencing_token_cutoff: key,
            prior,
            has_outcome: false,
            is_acked_by_leader: false,
            pending_failure: None,
            abort_at,
            attempts,
        }
    }

    pub(super) fn end_sequence(&self) -> Sequence {
        self.first_sequence.plus(self.sequence_count.into())
    }

    /// Returns the deadline, which for a batch is at least `earliest`. A transaction keeps its deadline, because its
    /// caller may have derived it from the deadline of a larger operation.
    pub(super) fn extended_deadline(&self, earliest: MonotonicInstant) -> MonotonicInstant {
        let is_movable =
            !matches!(self.payload, WritePayload::Transaction(_)) && self.pending_failure.is_none();
        if is_movable { self.attempts.deadline().max(earliest) } else { self.attempts.deadline() }
    }

    /// Moves the deadline to [`Self::extended_deadline`].
    pub(super) fn extend_deadline(&mut self, earliest: MonotonicInstant) {
        let extension = self.attempts.deadline().until(self.extended_deadline(earliest));
        self.attempts.extend_deadline(extension);
        self.abort_at = self.abort_at.after(extension);
    }

    /// Splits a batch at the `bounds` that are inside it. The parts keep its deadline. Returns `None` if no bound is
    /// inside it, or if this is no append.
    pub(super) fn split(&self, bounds: &[Sequence], id: ProducerId, epoch: Epoch) -> Option<Vec<Self>> {
        bounds.iter().find(|bound| self.first_sequence < **bound && **bound < self.end_sequence())?;
        let WritePayload::Batch(bytes) = &self.payload else { return None };
        let batch = Batch::parse_trusted(bytes.clone()).and_then(|batch| batch.decompressed());
        let batch = batch.expect("this producer built the batch");
        let mut parts = vec![(self.first_sequence, BatchBuilder::new())];
        for (sequence, record) in (self.first_sequence.0..).zip(batch.records()) {
            let record = record.expect("this producer built the batch");
            if sequence > self.first_sequence.0 && bounds.contains(&Sequence(sequence)) {
                parts.push((Sequence(sequence), BatchBuilder::new()));
            }
            let (_, part) = parts.last_mut().expect("`parts` is never empty");
            part.push(&record).expect("a part is no larger than the whole batch");
        }

        let deadline = self.attempts.deadline();
        let part = |(first, builder): (Sequence, BatchBuilder)| {
            let count = builder.record_count() as u32;
            let payload = WritePayload::Batch(builder.seal(id, epoch, first));
            Self::new(
                first,
                count,
                payload,
                (self.fencing_token_cutoff, self.prior),
                (self.abort_at, deadline),
            )
        };
        Some(parts.into_iter().map(part).collect())
    }
}

//! Accumulates a producer's records into batches and submits them to the client core, which holds them until they have
//! an outcome.
//!
//! ```text
//!   append(record) ─► accumulating ─┐
//!                                   ├─► in flight in the client core ─► completed
//!   send_batch(batch) ──────────────┘
//! ```
//!
//! There is no linger timer. Accumulated records are sent when the producer has nothing in flight or when the batch is
//! full. A single record is therefore sent immediately; under load, a batch holds the records that arrived while the
//! previous batch was in flight.

use tokio::sync::oneshot;

use crate::{
    core::{ClientCore, LocalProducerId, MonotonicInstant, Transaction},
    error::AppendError,
    protocol::{
        CompressionCodec,
        batch::{BatchBuilder, BatchPushError, Record},
    },
    records::ack_waiters::{WriteWaiter, WriteWaiters},
};

/// The size limits and codec of the batches that a producer builds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    pub(crate) batch_records: usize,
    pub(crate) batch_bytes: usize,
    pub(crate) codec: CompressionCodec,
}

impl BatchLimits {
    fn batch(&self) -> BatchBuilder {
        BatchBuilder::with_limits(self.batch_records, self.batch_bytes).with_codec(self.codec)
    }
}

/// A write that the application submits to a producer's [`RecordAccumulator`].
#[derive(Debug)]
pub(crate) enum WriteSubmission {
    Record(Record),
    Batch(BatchBuilder),
    Transaction(Transaction),
}

/// Batches one producer's records and tracks their callers.
///
/// Invariant: the last entries of `waiters` belong to the records in `open_batch`. The submissions of all other callers
/// are in the client core.
#[derive(Debug)]
pub(crate) struct RecordAccumulator {
    key: LocalProducerId,
    limits: BatchLimits,
    open_batch: BatchBuilder,
    /// The deadline of the first record in the open batch.
    deadline: MonotonicInstant,
    pub(crate) waiters: WriteWaiters,
    flushes: Vec<oneshot::Sender<Result<(), AppendError>>>,
    /// Whether the producer was dropped. The accumulator is removed once all callers have their outcome.
    released: bool,
}

impl RecordAccumulator {
    pub(crate) fn new(key: LocalProducerId, limits: BatchLimits) -> Self {
        Self {
            key,
            limits,
            open_batch: limits.batch(),
            deadline: MonotonicInstant::NEVER,
            waiters: WriteWaiters::default(),
            flushes: Vec::new(),
            released: false,
        }
    }

    /// Queues a submission after all earlier ones.
    pub(crate) fn submit(
        &mut self,
        core: &mut ClientCore,
        now: MonotonicInstant,
        content: WriteSubmission,
        deadline: MonotonicInstant,
        caller: WriteWaiter,
    ) {
        let (sequence_count, submitted) = match content {
            WriteSubmission::Record(record) => {
                return self.accumulate(core, now, &record, deadline, caller);
            }
            WriteSubmission::Batch(batch) => {
                self.send_open_batch(core, now);
                (batch.count() as u32, core.append(now, self.key, batch, deadline))
            }
            WriteSubmission::Transaction(transaction) => {
                self.send_open_batch(core, now);
                (transaction.sequence_count(), core.transact(now, self.key, transaction, deadline))
            }
        };
        self.waiters.push(caller);
        self.waiters.assign_sequences(1, sequence_count, submitted);
    }

    fn accumulate(
        &mut self,
        core: &mut ClientCore,
        now: MonotonicInstant,
        record: &Record,
        deadline: MonotonicInstant,
        mut caller: WriteWaiter,
    ) {
        let mut pushed = self.open_batch.push(record);
        if pushed == Err(BatchPushError::Full) {
            self.send_open_batch(core, now);
            pushed = self.open_batch.push(record);
        }
        if let Err(error) = pushed {
            let BatchPushError::Record(rejection) = error else { unreachable!("an empty batch is not full") };
            caller.notify(Err(AppendError::Record(rejection)));
            return;
        }
        if self.open_batch.count() == 1 {
            self.deadline = deadline;
        }
        self.waiters.push(caller);
        if self.open_batch.count() == self.limits.batch_records {
            self.send_open_batch(core, now);
        }
    }

    /// Submits the open batch to the client core.
    pub(crate) fn send_open_batch(&mut self, core: &mut ClientCore, now: MonotonicInstant) {
        let records = self.open_batch.count();
        if records > 0 {
            let batch = std::mem::replace(&mut self.open_batch, self.limits.batch());
            self.waiters.assign_sequences(records, 1, core.append(now, self.key, batch, self.deadline));
        }
    }

    /// Sends the open batch, and notifies `caller` once all submissions have an outcome.
    pub(crate) fn flush(
        &mut self,
        core: &mut ClientCore,
        now: MonotonicInstant,
        caller: oneshot::Sender<Result<(), AppendError>>,
    ) {
        self.send_open_batch(core, now);
        self.flushes.push(caller);
    }

    /// Marks the producer as dropped, so no more submissions will arrive.
    pub(crate) fn release(&mut self, core: &mut ClientCore, now: MonotonicInstant) {
        self.send_open_batch(core, now);
        self.released = true;
    }

    /// Sends the open batch if nothing is in flight, and completes pending flushes.
    pub(crate) fn pump(&mut self, core: &mut ClientCore, now: MonotonicInstant) {
        if self.waiters.len() == self.open_batch.count() {
            self.send_open_batch(core, now);
        }
        if self.waiters.len() == 0 && !self.flushes.is_empty() {
            let failure = self.waiters.take_failure();
            for flush in self.flushes.drain(..) {
                let _gone = flush.send(failure.clone().map_or(Ok(()), Err));
            }
        }
    }

    /// Returns whether there are records that the client core does not have yet.
    pub(crate) fn has_open_batch(&self) -> bool {
        !self.open_batch.is_empty()
    }

    /// Returns whether the accumulator can be removed: the producer was dropped, and every write has an outcome.
    pub(crate) fn is_finished(&self) -> bool {
        self.released && self.waiters.len() == 0
    }
}

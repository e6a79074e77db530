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
//! previous batch was in flight. On a slow link, a batch is full earlier (`core/batch_sizer.rs`).

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::sync::{SetOnce, oneshot};

use crate::{
    core::{ClientCore, INITIAL_BATCH_BYTES, LocalProducerId, MonotonicInstant, SequenceMode, Transaction},
    error::AppendError,
    protocol::{
        CompressionCodec, StageTarget,
        batch::{BatchBuilder, BatchPushError, Record},
    },
    records::ack_waiters::{WriteWaiter, WriteWaiters},
};

/// The size limits and codec of the batches that a producer builds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    pub(crate) records_max: usize,
    pub(crate) bytes_max: usize,
    pub(crate) codec: CompressionCodec,
}

impl BatchLimits {
    /// Returns an empty batch of at most `bytes_max` bytes.
    fn new_batch(&self, bytes_max: usize) -> BatchBuilder {
        BatchBuilder::with_limits(self.records_max, bytes_max).with_codec(self.codec)
    }
}

/// The state that a producer's handle and its accumulator share.
#[derive(Debug)]
pub(crate) struct SharedProducerState {
    /// The error of all later writes, once the producer cannot write any more.
    pub(crate) fatal_error: SetOnce<AppendError>,
    batch_bytes_limit: AtomicUsize,
}

impl SharedProducerState {
    /// Returns the current size limit of a batch, in bytes.
    pub(crate) fn batch_bytes_limit(&self) -> usize {
        self.batch_bytes_limit.load(Ordering::Relaxed)
    }
}

/// A write that the application submits to a producer's [`RecordAccumulator`].
#[derive(Debug)]
pub(crate) enum WriteSubmission {
    Record(Record),
    Batch(BatchBuilder),
    Staged(BatchBuilder, Box<StageTarget>),
    Transaction(Transaction),
    /// Records that cannot be sent. They take the same path as valid ones, so that the failure keeps its place in the
    /// order of writes.
    Invalid(AppendError),
}

/// Batches one producer's records and tracks their callers.
///
/// Invariant: the last entries of `waiters` belong to the records in `open_batch`. The submissions of all other callers
/// are in the client core.
#[derive(Debug)]
pub(crate) struct RecordAccumulator {
    local_id: LocalProducerId,
    limits: BatchLimits,
    sequence_mode: SequenceMode,
    shared: Arc<SharedProducerState>,
    open_batch: BatchBuilder,
    /// The deadline of the first record in the open batch.
    open_batch_deadline: MonotonicInstant,
    pub(crate) waiters: WriteWaiters,
    /// Whether the producer was dropped. The accumulator is removed once all callers have their outcome.
    is_producer_dropped: bool,
}

impl RecordAccumulator {
    pub(crate) fn new(local_id: LocalProducerId, limits: BatchLimits, sequence_mode: SequenceMode) -> Self {
        let batch_bytes = limits.bytes_max.min(INITIAL_BATCH_BYTES);
        Self {
            local_id,
            limits,
            sequence_mode,
            shared: Arc::new(SharedProducerState {
                fatal_error: SetOnce::new(),
                batch_bytes_limit: batch_bytes.into(),
            }),
            open_batch: limits.new_batch(batch_bytes),
            open_batch_deadline: MonotonicInstant::NEVER,
            waiters: WriteWaiters::default(),
            is_producer_dropped: false,
        }
    }

    pub(crate) fn shared(&self) -> Arc<SharedProducerState> {
        Arc::clone(&self.shared)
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
        if let Some(error) = self.shared.fatal_error.get() {
            return self.waiters.fail_before_enqueue(caller, error);
        }

        let (sequence_count, submitted) = match content {
            WriteSubmission::Invalid(error) => return self.reject_invalid_write(caller, &error),
            WriteSubmission::Record(record) => {
                return self.add_to_open_batch(core, now, &record, deadline, caller);
            }
            WriteSubmission::Batch(batch) => {
                self.send_open_batch(core, now);
                (batch.record_count() as u32, core.append(now, self.local_id, batch, deadline))
            }
            WriteSubmission::Staged(batch, target) => {
                self.send_open_batch(core, now);
                (batch.record_count() as u32, core.stage(now, self.local_id, batch, *target, deadline))
            }
            WriteSubmission::Transaction(transaction) => {
                self.send_open_batch(core, now);
                (transaction.sequence_count(), core.transact(now, self.local_id, transaction, deadline))
            }
        };
        self.waiters.push(caller);
        self.waiters.assign_sequences(1, sequence_count, submitted);
    }

    fn add_to_open_batch(
        &mut self,
        core: &mut ClientCore,
        now: MonotonicInstant,
        record: &Record,
        deadline: MonotonicInstant,
        caller: WriteWaiter,
    ) {
        // A batch has the deadline of its first record, which in an outage can leave this one little of its time.
        if self.has_open_batch() && now.until(self.open_batch_deadline) < now.until(deadline) * 3 / 4 {
            self.send_open_batch(core, now);
        }

        let mut pushed = self.open_batch.push(record);
        if pushed == Err(BatchPushError::Full) {
            self.send_open_batch(core, now);
            pushed = self.open_batch.push(record);
        }
        if let Err(error) = pushed {
            let BatchPushError::Record(rejection) = error else { unreachable!("an empty batch is not full") };
            return self.reject_invalid_write(caller, &AppendError::Record(rejection));
        }

        if self.open_batch.record_count() == 1 {
            self.open_batch_deadline = deadline;
        }
        self.waiters.push(caller);
        if self.open_batch.record_count() == self.limits.records_max {
            self.send_open_batch(core, now);
        }
    }

    /// Fails an invalid write. If sequence numbers have an external meaning, no write can follow, because it would get
    /// the sequence number of the invalid one.
    fn reject_invalid_write(&mut self, caller: WriteWaiter, error: &AppendError) {
        self.waiters.fail_before_enqueue(caller, error);
        if self.sequence_mode == SequenceMode::External {
            let _set_before = self.shared.fatal_error.set(AppendError::Broken);
        }
    }

    /// Submits the open batch to the client core.
    pub(crate) fn send_open_batch(&mut self, core: &mut ClientCore, now: MonotonicInstant) {
        let records = self.open_batch.record_count();
        if records > 0 {
            let batch = std::mem::replace(
                &mut self.open_batch,
                self.limits.new_batch(self.shared.batch_bytes_limit()),
            );
            self.waiters.assign_sequences(
                records,
                1,
                core.append(now, self.local_id, batch, self.open_batch_deadline),
            );
        }
    }

    /// Sends the open batch, and notifies `caller` once all earlier submissions have an outcome.
    pub(crate) fn flush(
        &mut self,
        core: &mut ClientCore,
        now: MonotonicInstant,
        caller: oneshot::Sender<Result<(), AppendError>>,
    ) {
        self.send_open_batch(core, now);
        self.waiters.failures.add_flush(self.waiters.submitted_write_count(), caller);
    }

    /// Rejects all later submissions, because the client is closing. The earlier ones are still written.
    pub(crate) fn start_closing(&mut self, core: &mut ClientCore, now: MonotonicInstant) {
        self.waiters.failures.is_closing = true;
        let _set_before = self.shared.fatal_error.set(AppendError::AlreadyClosed);
        self.mark_producer_dropped(core, now);
    }

    /// Marks the producer as dropped, so no more submissions will arrive.
    pub(crate) fn mark_producer_dropped(&mut self, core: &mut ClientCore, now: MonotonicInstant) {
        self.send_open_batch(core, now);
        self.is_producer_dropped = true;
    }

    /// Adapts the batch size, sends the open batch if nothing is in flight, and completes pending flushes.
    pub(crate) fn drive_batches_and_flushes(&mut self, core: &mut ClientCore, now: MonotonicInstant) {
        if let Some(bytes) = core.batch_bytes_limit(self.local_id) {
            self.shared.batch_bytes_limit.store(bytes.min(self.limits.bytes_max), Ordering::Relaxed);
        }
        if self.waiters.len() == self.open_batch.record_count() {
            self.send_open_batch(core, now);
        }
        if let Err(error) = core.check_writable(self.local_id) {
            let _set_before = self.shared.fatal_error.set(error.into());
        }
        self.waiters
            .failures
            .complete_flushes(self.waiters.completed_prefix_len(), self.shared.fatal_error.initialized());
    }

    /// Returns whether there are records that the client core does not have yet.
    pub(crate) fn has_open_batch(&self) -> bool {
        !self.open_batch.is_empty()
    }

    /// Returns whether the accumulator can be removed: the producer was dropped, and every write has an outcome.
    pub(crate) fn is_dropped_and_drained(&self) -> bool {
        self.is_producer_dropped && self.waiters.len() == 0
    }
}

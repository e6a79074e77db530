//! `StageRequest` adds a batch to a staged transaction (`staging/`). The batch uses its producer's sequence numbers
//! like an append, but gets no offsets.
//!
//! The payload of the logged operation is a [stored batch](sequor_protocol::stored_batch) without a topic position. Its
//! offset counts the records of its run, and its link leads to the run's previous batch.

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BatchLocation, BatchPosition, Offset, OffsetSpan, Rejection, Response, Sequence, StageRequest,
    StageTarget, StoredBatch, TopicRetention, TransactionError, TransactionId, TransactionOwner,
    batch::Batch, encoding::encoded_size, limits::STAGED_RUNS_MAX, stored_batch,
};
use serde::{Deserialize, Serialize};

use super::{AppendOp, ChangeStaged, EntryEffect, EvaluationResult, LoggedOp, WriteOp};
use crate::{
    append::dedup_window::WriteKind,
    staging::table::{BatchSlot, RecordSource, Run},
    state_machine::StateMachine,
    topics::topic::Topic,
};

/// A transaction may stage this many times the size limit of a run: 256 MiB by default.
const FULL_RUNS_MAX: u64 = 1024;
/// Maximum size in bytes of a logged [`StageBatch`], apart from its target and its stored batch.
const OVERHEAD_BYTES_MAX: usize = 48;

/// A [`StageRequest`] whose batch has been validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StageOp {
    /// The transaction that gets the batch.
    pub target: StageTarget,
    /// The batch.
    pub append: AppendOp,
}

impl StageOp {
    pub(super) fn from_request(request: StageRequest) -> Result<Self, Rejection> {
        Ok(Self { target: request.target, append: AppendOp::from_request(request.append)? })
    }

    pub(crate) fn owner(&self) -> TransactionOwner {
        self.target.owner(self.append.batch.producer())
    }

    pub(super) fn encoded_bytes_max(&self) -> usize {
        OVERHEAD_BYTES_MAX + encoded_size(&self.target) + self.append.stored_bytes()
    }
}

/// Adds a batch to a staged transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageBatch {
    /// The transaction that gets the batch.
    pub transaction: TransactionId,
    /// The owner and the timeout in milliseconds, if the batch begins the transaction.
    pub begins: Option<(TransactionOwner, u64)>,
    /// The batch with its prefix.
    #[serde(skip)]
    stored: Bytes,
    /// Byte offset of `stored` in the entry's data.
    #[serde(skip)]
    pub(super) stored_byte_offset: usize,
}

impl StageBatch {
    /// Returns the batch.
    ///
    /// # Panics
    /// Panics if this operation was deserialized without its payload.
    #[must_use]
    pub fn batch(&self) -> Batch {
        self.decode().expect("the payload was checked when it was set").0
    }

    /// Returns the batch, its position in the run, and the lowest sequence number that its producer may still retry.
    fn decode(&self) -> Option<(Batch, BatchPosition, Sequence)> {
        let mut rest = self.stored.clone();
        let stored = StoredBatch::take_unverified(&mut rest).ok().filter(|_| rest.is_empty())?;
        Some((Batch::parse_trusted(stored.batch).ok()?, stored.position, stored.first_unacked))
    }
}

fn position_in_run(slot: BatchSlot) -> BatchPosition {
    let offset = Offset(slot.run.map_or(0, |run| run.record_count.into()));
    BatchPosition { previous: slot.run.map(|run| run.last_batch_location()), ..offset.into() }
}

impl StateMachine {
    /// Evaluates a request to stage a batch, without changing the state.
    pub(super) fn evaluate_stage(&self, op: &StageOp) -> Result<EvaluationResult, Rejection> {
        let batch = &op.append.batch;
        let duplicate = self.producer(batch.producer())?.evaluate_stage(batch);
        if matches!((&op.target, &duplicate), (StageTarget::Key { .. }, Err(Rejection::Aborted { .. }))) {
            // The client needs the reason if its transaction has failed, or has another owner.
            self.select_transaction(op)?;
        }
        if let Some((span, staged_in)) = duplicate? {
            return self.evaluate_duplicate_stage(op, span, staged_in);
        }

        let (transaction, begins) = self.select_transaction(op)?;
        op.append.check_topic_may_be_used(self)?;
        let (_, slot) = self.next_staging_slot(transaction, batch);
        if let Err(reason) = self.check_staging_limits(transaction, slot, batch) {
            if begins.is_some() {
                return Err(reason.into());
            }
            inject_bug!(StagedLimitKeepsTransaction, return Err(reason.into()));
            // Some clients commit although a batch was rejected. They must not commit the other batches.
            let fail = EntryEffect::ChangeStaged(LoggedOp::new(ChangeStaged::Fail(transaction, reason)));
            return Ok(EvaluationResult::Commit(vec![fail], Response::Rejected(reason.into())));
        }

        let position = position_in_run(slot);
        let first_unacked = op.append.first_unacked;
        let stored = StoredBatch { position, first_unacked, batch: batch.bytes().clone() }.to_bytes();
        let op = StageBatch { transaction, begins, stored, stored_byte_offset: 0 };
        Ok(EvaluationResult::Write(EntryEffect::StageBatch(LoggedOp::new(op))))
    }

    fn evaluate_duplicate_stage(
        &self,
        op: &StageOp,
        span: OffsetSpan,
        staged_in: TransactionId,
    ) -> Result<EvaluationResult, Rejection> {
        // The clients of a key may send the records of an earlier transaction again, with the same sequence numbers.
        if matches!(op.target, StageTarget::Key { .. }) && self.select_transaction(op)?.0 != staged_in {
            return Err(Rejection::SequenceReused {
                first: op.append.batch.first_sequence(),
                offset: span.offset,
            });
        }
        Ok(EvaluationResult::AlreadyApplied(Response::Stage(self.build_append_response(
            span,
            true,
            Vec::new(),
        ))))
    }

    /// Returns the transaction of a request, and the value of [`StageBatch::begins`].
    fn select_transaction(
        &self,
        op: &StageOp,
    ) -> Result<(TransactionId, Option<(TransactionOwner, u64)>), Rejection> {
        let owner = op.owner();
        let current = self.staging.get_by_owner(&owner);
        let has_key_changed = matches!(&op.target, StageTarget::Key { key, modified, .. }
            if self.kv.mod_revision(key) != Some(*modified));
        inject_bug!(StagedOwnerNotCompared, let has_key_changed = false);
        if has_key_changed {
            return Err(TransactionError::OwnerChanged.into());
        }

        inject_bug!(
            StagedBeginContinues,
            if let Some(open) = current.filter(|it| it.failure.is_none()) {
                return Ok((open.id, None));
            }
        );
        let timeout_ms = match (&op.target, current) {
            (StageTarget::Continue, None) => return Err(TransactionError::NotOpen.into()),
            (StageTarget::Continue | StageTarget::Key { .. }, Some(current)) => {
                return current.failure.map_or(Ok((current.id, None)), |reason| Err(reason.into()));
            }
            (StageTarget::Begin { timeout_ms } | StageTarget::Key { timeout_ms, .. }, _) => *timeout_ms,
        };
        Ok((self.staging.next_id(), Some((owner, timeout_ms))))
    }

    /// Returns the source of a batch, and where it goes if it is staged next.
    fn next_staging_slot(&self, transaction: TransactionId, batch: &Batch) -> (RecordSource, BatchSlot) {
        let topic = batch.topic().map(|name| self.topics.get(name).map_or(self.topics.next_id(), Topic::id));
        let source = RecordSource { producer: batch.producer(), epoch: batch.epoch(), topic };
        let chain_bytes_max = self.initial_config.settings().batch_chain_bytes_max;
        (source, self.staging.slot_for(transaction, source, batch, chain_bytes_max))
    }

    /// Checks the limits that guarantee that one entry can commit the transaction.
    fn check_staging_limits(
        &self,
        transaction: TransactionId,
        slot: BatchSlot,
        batch: &Batch,
    ) -> Result<(), TransactionError> {
        let (bytes, run_count) = self.staging.get(transaction).map_or((0, 0), |it| (it.bytes, it.run_count));
        let limit_bytes = FULL_RUNS_MAX * u64::from(self.initial_config.settings().batch_chain_bytes_max);
        if bytes + stored_batch::stored_bytes(batch) as u64 > limit_bytes {
            return Err(TransactionError::TooLarge { limit_bytes });
        }
        if slot.run.is_none() && run_count as usize >= STAGED_RUNS_MAX {
            return Err(TransactionError::TooManyRuns);
        }
        Ok(())
    }
}

impl WriteOp for StageBatch {
    type Assignment = ();

    const OPCODE: u16 = 0x4009;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let Some((batch, position, _)) = self.decode() else { return false };
        let is_open = match self.begins {
            Some(_) => self.transaction == state.staging.next_id(),
            None => state.staging.is_open(self.transaction),
        };
        is_open
            && state.producers.is_next_sequence(batch.producer(), batch.epoch(), batch.first_sequence())
            && position == position_in_run(state.next_staging_slot(self.transaction, &batch).1)
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        let (batch, _, first_unacked) = self.decode().expect("the payload was checked when it was set");
        if let Some((owner, timeout_ms)) = &self.begins {
            if let Some(previous) = state.staging.get_by_owner(owner) {
                state.abort_transaction(previous.id);
            }
            state.staging.begin(owner.clone(), state.entry_principal, state.log_time_ms, *timeout_ms);
        }
        if let Some(name) = batch.topic().filter(|name| state.topics.get(name).is_none()) {
            state.topics.create(name, TopicRetention::Inherited, state.entry_principal);
        }

        let (source, slot) = state.next_staging_slot(self.transaction, &batch);
        let earlier = slot.earlier_record_count();
        let counted = state.staging.part(slot.run_id.part_id()).map(|part| &part.filter_counts);
        let producer = state.producers.filter_name(source.producer);
        let filter_counts =
            state.groups.count_staged_batch(&producer, &batch, slot.run_id.part_id(), earlier, counted);
        let location = BatchLocation {
            index: state.entry_index,
            at: self.stored_byte_offset as u32,
            bytes: self.stored.len() as u32,
        };
        state.staging.add_batch(slot, source, Run::of_batch(&batch, location), filter_counts);

        let span = OffsetSpan {
            offset: state.end_offset.plus(earlier),
            topic_offset: batch.topic().map(|name| state.topics.readable_offsets(name).end.plus(earlier)),
            count: batch.record_count(),
            epoch: batch.epoch(),
        };
        let kind = WriteKind::Staged(self.transaction);
        state
            .producers
            .update_producer(source.producer, |it| it.apply_batch(&batch, kind, span, first_unacked));
        Response::Stage(state.build_append_response(span, false, Vec::new()))
    }

    fn payload(&self) -> &[u8] {
        &self.stored
    }

    fn set_payload(&mut self, tail: Bytes, at: usize) -> bool {
        self.stored = tail;
        self.stored_byte_offset = at;
        self.decode().is_some()
    }
}

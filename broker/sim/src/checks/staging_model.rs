//! A reference model of the staged transactions, built from the committed log and what the clients meant to commit.
//!
//! | when | what must hold |
//! |---|---|
//! | a transaction is committed | One request places all batches that its client sent, in their order, and no others |
//! | a transaction expires | Its timeout has elapsed |
//! | a run is relocated | The copy has the same batches |
//! | an entry is applied | The brokers have the model's open transactions |
//! | | The sequence numbers of a batch are staged, committed or aborted, like its transaction |
//! | the run ends | No transaction is open that was overdue when the faults ended |
//!
//! Only placed batches enter the model of the topics (`topic_model.rs`), so no reader may get any other.

use std::{collections::BTreeMap, mem};

use sequor_protocol::{
    Epoch, ProducerId, Rejection, Sequence, SequenceOutcome, StoredBatch, TransactionError, TransactionId,
    TransactionOwner, batch::Batch,
};
use sequor_state::{
    entry_effects::{ChangeStaged, EntryEffect, Placement, RelocateStaged},
    state_machine::StateMachine,
};
use sequor_wal::Index;

use crate::coverage::StateCoverageCounters;

/// The brokers report no outcome as unknown until its producer has had more aborted ranges than this.
const KEPT_ABORTS_MIN: usize = 32;
const COMMITTED: SequenceOutcome = SequenceOutcome::Committed { offset: None, epoch: None };

/// Identifies a batch or a commit request: its producer, and its first sequence number.
pub(crate) type WriteId = (ProducerId, Sequence);

/// A batch of an open transaction.
#[derive(Debug)]
pub(super) struct StagedBatch {
    pub(super) batch: Batch,
    /// The entry with the newest copy of the batch.
    pub(super) entry_index: Index,
    /// Whether the producer was opened again or has ended since, so that the batch cannot be committed.
    is_fenced: bool,
}

#[derive(Debug)]
struct OpenTransaction {
    owner: TransactionOwner,
    deadline_ms: u64,
    batches: Vec<StagedBatch>,
    is_relocated: bool,
}

/// The open transactions after an entry of the log.
#[derive(Debug, Default)]
pub(super) struct StagingModel {
    /// The batches that each commit request is meant to append, in order, by the request's id and its epoch.
    pub(super) batches_by_commit: BTreeMap<(WriteId, Epoch), Vec<WriteId>>,
    pub(super) coverage: StateCoverageCounters,
    open: BTreeMap<TransactionId, OpenTransaction>,
    newest_id: TransactionId,
    /// The batches that the current request has yet to place, last first. `None` unless it is a commit.
    unplaced: Option<Vec<WriteId>>,
    /// The batches of all transactions that have ended, each with its outcome.
    ended: Vec<(Batch, SequenceOutcome)>,
    /// How many of `ended` were compared with a state.
    compared_count: usize,
    /// An upper bound for the number of aborted ranges that each producer has had.
    abort_counts: BTreeMap<ProducerId, usize>,
}

impl StagingModel {
    /// Applies an effect of the entry `index`. Returns the batches that it places.
    pub(super) fn apply(
        &mut self,
        effect: &EntryEffect,
        index: Index,
        log_time_ms: u64,
    ) -> Result<Vec<StagedBatch>, String> {
        let unplaced = self.unplaced.take();
        match effect {
            EntryEffect::Commit(commit) => {
                let request = ((commit.op.producer, commit.op.first_sequence), commit.op.epoch);
                self.unplaced = self.batches_by_commit.remove(&request);
                self.unplaced.iter_mut().for_each(|batches| batches.reverse());
            }
            EntryEffect::StageBatch(staged) => {
                if let Some((owner, timeout_ms)) = &staged.op.begins {
                    self.begin(owner, log_time_ms + timeout_ms);
                }
                let batch = StagedBatch { batch: staged.op.batch(), entry_index: index, is_fenced: false };
                self.open_mut(staged.op.transaction)?.batches.push(batch);
            }
            EntryEffect::Placement(placed) => return self.place(&placed.op, unplaced.unwrap_or_default()),
            EntryEffect::ChangeStaged(change) => match change.op {
                ChangeStaged::Begin { ref owner, timeout_ms } => self.begin(owner, log_time_ms + timeout_ms),
                ChangeStaged::Commit(id) => self.commit(id, unplaced)?,
                ChangeStaged::Abort(id) => self.discard(id, "transaction aborted"),
                ChangeStaged::Fail(id, reason) => self.fail(id, reason, log_time_ms)?,
            },
            EntryEffect::RelocateStaged(relocated) => self.relocate(&relocated.op, index)?,
            EntryEffect::OpenProducer(open) => self.end_producer(open.leader_assignment.id),
            EntryEffect::Retire(retire) => self.end_producer(retire.op.producer),
            EntryEffect::EndSession(end) => self.end_producer(end.op.session),
            EntryEffect::Resolve(abort) => *self.abort_counts.entry(abort.op.producer).or_default() += 1,
            _ => {}
        }
        Ok(Vec::new())
    }

    fn open_mut(&mut self, id: TransactionId) -> Result<&mut OpenTransaction, String> {
        self.open.get_mut(&id).ok_or_else(|| format!("transaction {id} is used, but is not open"))
    }

    fn begin(&mut self, owner: &TransactionOwner, deadline_ms: u64) {
        self.discard_by_owner(owner, "transaction replaced by the next one");
        self.newest_id = self.newest_id.plus(1);
        let transaction =
            OpenTransaction { owner: owner.clone(), deadline_ms, batches: Vec::new(), is_relocated: false };
        self.open.insert(self.newest_id, transaction);
    }

    /// Takes the batches of a placement from the end of `unplaced`. The placement tells only their size and producer,
    /// so the readers verify that it refers to these batches.
    fn place(
        &mut self,
        placement: &Placement,
        mut unplaced: Vec<WriteId>,
    ) -> Result<Vec<StagedBatch>, String> {
        let id = placement.run_id().transaction;
        let staged = &mut self.open_mut(id)?.batches;
        let mismatch = || format!("transaction {id} commits other records than its client has sent");
        let mut placed = Vec::new();
        let mut remaining = placement.run().record_count;
        while remaining > 0 {
            let next = unplaced.pop().filter(|(producer, _)| *producer == placement.producer());
            let at =
                staged.iter().position(|it| Some((it.batch.producer(), it.batch.first_sequence())) == next);
            let next = staged.remove(at.ok_or_else(mismatch)?);
            remaining = remaining.checked_sub(next.batch.record_count()).ok_or_else(mismatch)?;
            placed.push(next);
        }
        self.unplaced = Some(unplaced);
        self.ended.extend(placed.iter().map(|it| (it.batch.clone(), COMMITTED)));
        Ok(placed)
    }

    fn commit(&mut self, id: TransactionId, unplaced: Option<Vec<WriteId>>) -> Result<(), String> {
        let is_whole =
            |it: &OpenTransaction| it.batches.is_empty() && unplaced.is_some_and(|rest| rest.is_empty());
        let committed = self.open.remove(&id).filter(is_whole);
        let committed =
            committed.ok_or_else(|| format!("transaction {id} is committed without all of its records"))?;
        self.coverage.record(match committed.owner {
            TransactionOwner::Producer(_) => "transaction of a producer committed",
            TransactionOwner::Key(_) => "transaction of a key committed",
        });
        if committed.is_relocated {
            self.coverage.record("transaction committed after its relocation");
        }
        Ok(())
    }

    fn fail(&mut self, id: TransactionId, reason: TransactionError, log_time_ms: u64) -> Result<(), String> {
        let deadline_ms = self.open_mut(id)?.deadline_ms;
        let label = match reason {
            TransactionError::Expired { .. } if log_time_ms >= deadline_ms => "transaction expired",
            TransactionError::TooLarge { .. } => "transaction too large",
            TransactionError::AbortedByOperator => "transaction aborted by an operator",
            _ => return Err(format!("transaction {id} fails without cause: {reason:?}")),
        };
        self.discard(id, label);
        Ok(())
    }

    fn end_producer(&mut self, producer: ProducerId) {
        self.discard_by_owner(&TransactionOwner::Producer(producer), "transaction ended with its producer");
        let batches = self.open.values_mut().flat_map(|it| &mut it.batches);
        for staged in batches.filter(|it| it.batch.producer() == producer) {
            staged.is_fenced = true;
            *self.abort_counts.entry(producer).or_default() += 1;
        }
    }

    fn discard_by_owner(&mut self, owner: &TransactionOwner, label: &'static str) {
        if let Some((&id, _)) = self.open.iter().find(|(_, it)| it.owner == *owner) {
            self.discard(id, label);
        }
    }

    fn discard(&mut self, id: TransactionId, label: &'static str) {
        let Some(transaction) = self.open.remove(&id) else { return };
        self.coverage.record(label);
        for StagedBatch { batch, .. } in transaction.batches {
            *self.abort_counts.entry(batch.producer()).or_default() += 1;
            self.ended.push((batch, SequenceOutcome::Aborted));
        }
    }

    fn relocate(&mut self, relocated: &RelocateStaged, index: Index) -> Result<(), String> {
        let id = relocated.run_id.transaction;
        let transaction = self.open_mut(id)?;
        transaction.is_relocated = true;
        let mut copies = relocated.batches.clone();
        while !copies.is_empty() {
            let copy = StoredBatch::take_verified(&mut copies).map_err(|error| error.to_string())?;
            let original = transaction.batches.iter_mut().find(|it| *it.batch.bytes() == copy.batch);
            original.ok_or_else(|| format!("a relocated batch of transaction {id} differs"))?.entry_index =
                index;
        }
        Ok(())
    }

    /// Compares the model with the state after the same entry.
    pub(super) fn check_state(&mut self, state: &StateMachine) -> Result<(), String> {
        let record_count =
            |it: &OpenTransaction| it.batches.iter().map(|it| u64::from(it.batch.record_count())).sum();
        let expected: BTreeMap<_, u64> = self.open.iter().map(|(id, it)| (*id, record_count(it))).collect();
        let found: BTreeMap<_, _> =
            state.staging().open_transactions().map(|it| (it.id, it.record_count)).collect();
        if found != expected {
            return Err(format!("the open transactions have {found:?} records instead of {expected:?}"));
        }

        for (&transaction, open) in &self.open {
            for staged in &open.batches {
                let expected = if staged.is_fenced {
                    SequenceOutcome::Aborted
                } else {
                    SequenceOutcome::Staged { transaction }
                };
                self.check_outcome(state, &staged.batch, expected)?;
            }
        }

        // Each comparison also repeats an earlier one, because the brokers evict history.
        let (earlier, new) = self.ended.split_at(mem::replace(&mut self.compared_count, self.ended.len()));
        let repeated = earlier.get(state.hash() as usize % earlier.len().max(1));
        new.iter()
            .chain(repeated)
            .try_for_each(|(batch, expected)| self.check_outcome(state, batch, *expected))
    }

    /// Checks what a state reports about a staged batch: to a resolve, and to an append with its sequence numbers.
    fn check_outcome(
        &self,
        state: &StateMachine,
        batch: &Batch,
        expected: SequenceOutcome,
    ) -> Result<(), String> {
        let producer = batch.producer();
        let sequence = batch.first_sequence().plus(state.entry_index() % u64::from(batch.record_count()));
        // A producer that has ended reports no outcomes.
        let Ok(found) = state.sequence_outcome(producer, sequence) else { return Ok(()) };
        let is_correct = match (found, expected) {
            (SequenceOutcome::Committed { offset: None, .. }, COMMITTED) => true,
            (SequenceOutcome::Unknown, COMMITTED | SequenceOutcome::Aborted) => {
                self.abort_counts.get(&producer).is_some_and(|count| *count > KEPT_ABORTS_MIN)
            }
            _ => found == expected,
        };
        if !is_correct {
            return Err(format!(
                "the staged record {producer}/{sequence} is {found:?} instead of {expected:?}"
            ));
        }

        match state.evaluate_append(batch) {
            Err(Rejection::Aborted { .. } | Rejection::SequenceInDoubt { .. } | Rejection::Fenced { .. }) => {
                Ok(())
            }
            Err(_) if expected == COMMITTED => Ok(()),
            other => {
                Err(format!("{producer}/{sequence} is {expected:?}, but an append of it gets {other:?}"))
            }
        }
    }

    /// Returns the first entry that holds a batch of an open transaction.
    pub(super) fn first_entry_index(&self) -> Option<Index> {
        self.open.values().flat_map(|it| &it.batches).map(|it| it.entry_index).min()
    }

    /// Returns an open transaction whose timeout had elapsed at this log time.
    pub(super) fn overdue_at(&self, log_time_ms: u64) -> Option<TransactionId> {
        self.open.iter().find(|(_, it)| it.deadline_ms <= log_time_ms).map(|(id, _)| *id)
    }
}

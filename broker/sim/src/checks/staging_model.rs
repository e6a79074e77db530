//! A reference model of the staged transactions, built from the committed log and what the clients meant to commit.
//!
//! | when | what must hold |
//! |---|---|
//! | a transaction is committed | One request places all batches that its client sent, in their order, and no others |
//! | a transaction expires | Its timeout has elapsed |
//! | a run is relocated | The copy has the same batches |
//! | an entry is applied | The brokers have the model's open transactions |
//! | | The discarded sequence numbers of a named owner are aborted |
//! | the run ends | No transaction is open that was overdue when the faults ended |
//!
//! Only placed batches enter the model of the topics (`topic_model.rs`), so no reader may get any other.

use std::{collections::BTreeMap, mem};

use sequor_protocol::{
    Epoch, ProducerId, Sequence, StoredBatch, TransactionError, TransactionId, TransactionOwner, batch::Batch,
};
use sequor_state::{
    entry_effects::{ChangeStaged, EntryEffect, Placement, RelocateStaged},
    state_machine::StateMachine,
};
use sequor_wal::Index;

use crate::coverage::StateCoverageCounters;

/// Identifies a batch or a commit request: its producer, and its first sequence number.
pub(crate) type WriteId = (ProducerId, Sequence);

/// A batch of an open transaction.
#[derive(Debug)]
pub(super) struct StagedBatch {
    pub(super) batch: Batch,
    /// The entry with the newest copy of the batch.
    pub(super) entry_index: Index,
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
    /// The batches that were discarded since the last comparison, if their producer owned their transaction.
    discarded: Vec<Batch>,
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
                let batch = StagedBatch { batch: staged.op.batch(), entry_index: index };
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
    }

    fn discard_by_owner(&mut self, owner: &TransactionOwner, label: &'static str) {
        if let Some((&id, _)) = self.open.iter().find(|(_, it)| it.owner == *owner) {
            self.discard(id, label);
        }
    }

    fn discard(&mut self, id: TransactionId, label: &'static str) {
        let Some(transaction) = self.open.remove(&id) else { return };
        self.coverage.record(label);
        if let TransactionOwner::Producer(_) = transaction.owner {
            self.discarded.extend(transaction.batches.into_iter().map(|it| it.batch));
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

        for batch in mem::take(&mut self.discarded) {
            let producer = state.producers().describe_by_id(batch.producer());
            let Some(producer) = producer.filter(|it| !it.name.is_empty() && !it.retired) else { continue };
            let first = batch.first_sequence();
            if !producer.aborted.iter().any(|(start, end)| *start <= first && batch.end_sequence() <= *end) {
                return Err(format!("{}/{first} was discarded, but counts as written", producer.name));
            }
        }
        Ok(())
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

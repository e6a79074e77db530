//! Evaluates the ops of a transaction that open, commit or abort staged transactions.

use std::collections::BTreeSet;

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    ProducerId, Rejection, StagedAction, TransactionError, TransactionId, TransactionOwner, TxnBranch,
    limits::DEADLINE_MS_MAX,
};

use super::table::StagedTransaction;
use crate::{
    append::producer_state::{OWNER_ABORTS_MAX, RECENT_ABORTS_MAX},
    cluster::authorization::RequiredPermission,
    cpu_cost,
    ops::{ChangeStaged, EntryEffect, LoggedOp, Operation, PLACEMENT_BYTES_MAX},
    state_machine::StateMachine,
};

/// Number of aborted ranges that the producers of one discarded transaction share. It bounds the work of an abort.
const RANGES_PER_ABORT_MAX: usize = 4096;

impl StateMachine {
    /// Returns the effects of a branch's ops on staged transactions. [`StateMachine::assign_batch_position`] completes
    /// the placements among them.
    ///
    /// # Errors
    /// Returns [`Rejection::Transaction`] if a transaction cannot be opened or committed.
    pub(crate) fn evaluate_staged_ops(&self, branch: &TxnBranch) -> Result<Vec<EntryEffect>, Rejection> {
        let mut effects = Vec::new();
        for (owner, action) in branch.staged_ops() {
            let change = match (action, self.staging.get_by_owner(owner)) {
                (StagedAction::Open { timeout_ms }, None) => {
                    if let TransactionOwner::Producer(id) = owner {
                        self.producer(*id).map_err(|_| TransactionError::ProducerFenced)?;
                    }
                    ChangeStaged::Begin { owner: owner.clone(), timeout_ms }
                }
                (StagedAction::Open { .. }, Some(transaction)) => {
                    check_not_failed(transaction)?;
                    continue;
                }
                (StagedAction::Commit, None) => return Err(TransactionError::NotOpen.into()),
                (StagedAction::Commit, Some(transaction)) => {
                    self.check_committable(transaction)?;
                    let placements =
                        self.staging.runs_of(transaction.id).map(|(id, _)| self.placement_of(id));
                    effects.extend(placements.flatten().map(|op| EntryEffect::Placement(LoggedOp::new(op))));
                    ChangeStaged::Commit(transaction.id)
                }
                (StagedAction::Abort, Some(transaction)) => ChangeStaged::Abort(transaction.id),
                (StagedAction::Fail, Some(transaction)) if transaction.failure.is_none() => {
                    ChangeStaged::Fail(transaction.id, TransactionError::AbortedByOperator)
                }
                (StagedAction::Abort | StagedAction::Fail, _) => continue,
            };
            effects.push(EntryEffect::ChangeStaged(LoggedOp::new(change)));
        }
        Ok(effects)
    }

    /// Checks that a transaction is open, and that the producers and topics of its batches are unchanged.
    ///
    /// A deadline that has passed does not count until the leader has logged the expiry. Otherwise a later leader,
    /// whose log time may be earlier, could commit a transaction that was reported as expired.
    fn check_committable(&self, transaction: &StagedTransaction) -> Result<(), TransactionError> {
        check_not_failed(transaction)?;
        for part in self.staging.parts_of(transaction.id) {
            let source = part.source;
            let producer = self.producer(source.producer);
            let is_current = producer.as_ref().is_ok_and(|it| !it.is_retired && it.epoch == source.epoch);
            inject_bug!(StagedEpochNotCompared, let is_current = producer.is_ok());
            if !is_current {
                return Err(TransactionError::ProducerFenced);
            }
            if source.topic.is_some_and(|id| self.topics.name_of(id).is_none()) {
                return Err(TransactionError::TopicDeleted);
            }
        }
        Ok(())
    }

    /// Returns whether a transaction must keep its entry after a failure. That is so while its owner is an existing
    /// key, because the next batch for that key would begin a new transaction, and commit only the later records.
    pub(crate) fn needs_failed_entry(&self, transaction: &StagedTransaction) -> bool {
        matches!(&transaction.owner, TransactionOwner::Key(key) if self.kv.mod_revision(key).is_some())
    }

    /// Returns whether the leader may remove the entry of a failed transaction that its owner has not aborted. A
    /// producer first gets time to learn the reason of the failure. Its later requests get `NotOpen`.
    #[must_use]
    pub fn is_failed_entry_obsolete(&self, transaction: &StagedTransaction, log_time_ms: u64) -> bool {
        let has_outlived_requests =
            || transaction.deadline_ms().saturating_add(DEADLINE_MS_MAX.into()) <= log_time_ms;
        transaction.failure.is_some()
            && !self.needs_failed_entry(transaction)
            && (matches!(transaction.owner, TransactionOwner::Key(_)) || has_outlived_requests())
    }

    /// Returns the staged transaction that a branch commits, if it names one that exists.
    pub(crate) fn committed_by(&self, branch: &TxnBranch) -> Option<&StagedTransaction> {
        self.staging.get_by_owner(branch.committed_owner()?)
    }

    /// Returns the number of records that a transaction has staged for a topic.
    pub(crate) fn staged_record_count(&self, id: TransactionId, topic: &str) -> u64 {
        let parts = self.staging.parts_of(id);
        let of_topic =
            parts.filter(|part| part.source.topic.and_then(|id| self.topics.name_of(id)) == Some(topic));
        of_topic.map(|part| part.record_count).sum()
    }

    /// Iterates over the staged transactions that either branch of an operation would commit.
    fn commit_candidates<'a>(
        &'a self,
        operation: &'a Operation,
    ) -> impl Iterator<Item = &'a StagedTransaction> {
        let request =
            if let Operation::Txn(transaction) = operation { Some(&transaction.request) } else { None };
        let branches = request.into_iter().flat_map(|request| [&request.then, &request.otherwise]);
        branches.filter_map(|branch| self.committed_by(branch))
    }

    /// Returns how many bytes of placements an operation can add to an entry, beyond [`Operation::encoded_bytes_max`].
    #[must_use]
    pub fn placement_bytes_max(&self, operation: &Operation) -> usize {
        let run_counts = self.commit_candidates(operation).map(|transaction| transaction.run_count as usize);
        run_counts.max().unwrap_or(0) * PLACEMENT_BYTES_MAX
    }

    /// Returns the permissions to append the staged records that an operation commits. An ACL rule may have been
    /// revoked since they were staged.
    pub(crate) fn commit_permissions(&self, operation: &Operation) -> Vec<RequiredPermission> {
        let parts = self.commit_candidates(operation).flat_map(|it| self.staging.parts_of(it.id));
        let permissions = parts.filter_map(|part| match part.source.topic {
            Some(id) => Some(RequiredPermission::for_record_write(Some(self.topics.name_of(id)?))),
            None => Some(RequiredPermission::for_record_write(None)),
        });
        permissions.collect()
    }

    /// Aborts the transaction of a producer that was opened again or has ended.
    pub(crate) fn abort_transaction_of(&mut self, producer: ProducerId) {
        if let Some(transaction) = self.staging.get_by_owner(&TransactionOwner::Producer(producer)) {
            self.abort_transaction(transaction.id);
        }
    }

    /// Returns the producers that have staged batches in a transaction, and still exist.
    fn producers_of(&self, id: TransactionId) -> BTreeSet<ProducerId> {
        let producers = self.staging.parts_of(id).map(|part| part.source.producer);
        producers.filter(|producer| self.producers.contains(*producer)).collect()
    }

    /// Removes a transaction whose runs are all placed. Its sequence numbers become written.
    pub(crate) fn commit_transaction(&mut self, id: TransactionId) {
        for producer in self.producers_of(id) {
            self.producers.update_producer(producer, |it| it.commit_staged(id));
        }
        self.staging.remove(id);
    }

    /// Removes a transaction with its records, and returns it. Its sequence numbers become aborted.
    pub(crate) fn abort_transaction(&mut self, id: TransactionId) -> Option<StagedTransaction> {
        let producers = self.producers_of(id);
        let transaction = self.staging.remove(id)?;
        self.last_abort_index = self.entry_index;

        let kept_ranges_max = match transaction.owner {
            TransactionOwner::Producer(owner) if self.producers.name(owner).is_some() => OWNER_ABORTS_MAX,
            _ => RECENT_ABORTS_MAX,
        };
        for &producer in &producers {
            let new_ranges_max = RANGES_PER_ABORT_MAX.div_ceil(producers.len());
            cpu_cost::charge_units(8);
            self.producers
                .update_producer(producer, |it| it.abort_staged(Some(id), new_ranges_max, kept_ranges_max));
        }
        Some(transaction)
    }

    /// Discards the records of a transaction, and keeps the transaction with the reason.
    pub(crate) fn fail_transaction(&mut self, id: TransactionId, reason: TransactionError) {
        if let Some(removed) = self.abort_transaction(id) {
            self.staging.insert_failed(removed, reason);
        }
    }

    /// Fails all open transactions, as a restore does. Their later batches and their outcomes are unknown.
    pub(crate) fn fail_open_transactions(&mut self) {
        inject_bug!(RestoreKeepsTransactions, return);
        let open: Vec<_> = self.staging.open_transactions().map(|transaction| transaction.id).collect();
        open.into_iter().for_each(|id| self.fail_transaction(id, TransactionError::Restored));
    }
}

fn check_not_failed(transaction: &StagedTransaction) -> Result<(), TransactionError> {
    inject_bug!(FailedTransactionCommitted, return Ok(()));
    transaction.failure.map_or(Ok(()), Err)
}

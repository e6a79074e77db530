//! Transactions. The leader evaluates the compares and executes the ops against its speculative state before it logs
//! anything.
//!
//! ```text
//!   Txn ──► its sequence numbers: rejected | duplicate | new
//!                                              │          │
//!                    at the original revision  ▼          ▼  at the current revision
//!                                           compares ──► a branch ──► its ops ──► results
//!                                                                        └──────► a Commit and batches, in one entry
//! ```
//!
//! The leader evaluates a retry of a committed transaction again, at the original revision. The client therefore gets
//! exactly the same response, even if a compare failed, and the leader only stores a digest and a `TxnOutcome`. If that
//! revision is compacted or too expensive to read, the response is built from the outcome: it has the branch that was
//! taken, but not the values that were read.
//!
//! The response size is computed before anything is written. A transaction whose response would not fit in a frame is
//! rejected, so a committed transaction always has a response.

use std::collections::BTreeMap;

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BatchPosition, Compare, FenceScope, Offset, Op, Rejection, Response, TransactionId, TransactionResult,
    TxnBranch, batch::Batch,
};

use super::{AppendOp, EntryEffect, EvaluationResult, LoggedOp, append::check_append_may_create};
use crate::{
    append::producer_table::TxnDedupResult,
    keys::{
        kv::version_encoding::ValueReader,
        mvcc_reader::KvReader,
        transaction::{Transaction, record_count},
    },
    state_machine::StateMachine,
};

impl StateMachine {
    /// Evaluates a transaction against this state without changing it.
    ///
    /// # Errors
    /// Returns the reason if the transaction is rejected.
    pub(super) fn evaluate_txn(
        &self,
        transaction: &Transaction,
        values: &dyn ValueReader,
    ) -> Result<EvaluationResult, Rejection> {
        let request = &transaction.request;
        let sequences = (request.first, transaction.end_sequence());
        let digest = transaction.digest;
        let status = match request.idempotency_key {
            Some(once) => self.idempotency_keys.check_duplicate(once, digest, self.log_time_ms)?,
            None => self.producer(request.producer)?.evaluate_commit(request.epoch, sequences, digest)?,
        };
        let TxnDedupResult::Duplicate { outcome, end } = status else {
            return self.evaluate_new_txn(transaction, values);
        };
        let at = outcome.base_revision;
        inject_bug!(RetryReevaluated if at >= self.kv.oldest_revision(), let at = self.kv.revision());

        // Reading at an old revision costs more than the first attempt did, so a retry may exceed the CPU budget. The
        // transaction is committed and must not be rejected, so fall back to the stored outcome.
        let is_readable = (self.kv.oldest_revision()..=self.kv.revision()).contains(&at)
            && transaction.keys_read(outcome).all(|keys| self.kv.oldest_revision_of_range(&keys) <= at);
        let replayed = is_readable.then(|| {
            // End offsets and staged transactions have no history, but the outcome says which compare failed.
            let offset_holds = |index, _: &Compare| outcome.failed_compare_index != Some(index);
            let staged_records =
                |branch: &TxnBranch| Ok(branch.committed_owner().map_or(0, |_| outcome.delete_count_or_sum));
            execute_txn(
                transaction,
                &mut KvReader::new(&self.kv, at, values),
                end,
                offset_holds,
                staged_records,
            )
        });
        let response =
            replayed.and_then(Result::ok).unwrap_or_else(|| transaction.duplicate_response(outcome, end));
        let (_, batches) = transaction.selected_branch(response.failed_compare.is_none());
        let topic_offsets = if batches.is_empty() {
            Vec::new()
        } else {
            self.producer(request.producer)?.topic_offsets(request.first, transaction.end_sequence())
        };

        Ok(EvaluationResult::AlreadyApplied(Response::Txn(TransactionResult {
            duplicate: true,
            topic_offsets,
            ..response
        })))
    }

    /// Evaluates a transaction that is not a duplicate.
    fn evaluate_new_txn(
        &self,
        transaction: &Transaction,
        values: &dyn ValueReader,
    ) -> Result<EvaluationResult, Rejection> {
        let mut reader = KvReader::new(&self.kv, self.kv.revision(), values);
        let offset_holds = |_, compare: &Compare| match compare {
            Compare::End(is, expected) => is.evaluate(&self.end_offset, expected),
            Compare::TopicEnd(name, is, expected) => {
                inject_bug!(TopicEndNotCompared, return true);
                is.evaluate(&self.topics.readable_offsets(name).end, expected)
            }
            Compare::TopicUnchanged { topic, id, end } => {
                inject_bug!(TopicEndNotCompared, return true);
                let is_same_topic = id.and_then(|id| self.topics.name_of(id)) == Some(topic.as_str());
                self.topics.readable_offsets(topic).end == *end && (*end == Offset(0) || is_same_topic)
            }
            Compare::Staged(owner, is, expected) => {
                is.evaluate(&self.staging.get_by_owner(owner).map_or(TransactionId(0), |it| it.id), expected)
            }
            _ => unreachable!("all other compares have keys"),
        };
        let response = execute_txn(transaction, &mut reader, self.end_offset, offset_holds, |branch| {
            self.check_leases_and_fences(&branch.ops)?;
            Ok(self.committed_by(branch).map_or(0, |staged| staged.record_count))
        })?;
        reader.check_write_limits()?;

        let (branch, batches) = transaction.selected_branch(response.failed_compare.is_none());
        let staged = self.committed_by(branch);
        let staged_effects = self.evaluate_staged_ops(branch)?;
        let topic_offsets = self.next_topic_offsets(staged.map(|staged| staged.id), batches)?;
        let staged_records = staged.map(|staged| staged.record_count);
        let commit =
            transaction.build_commit(reader, &response, staged_records, staged_effects.len() + batches.len());
        let mut effects = vec![EntryEffect::Commit(LoggedOp::new(commit))];
        effects.extend(staged_effects);

        // `StateMachine::assign_batch_position` completes these effects.
        effects.extend(batches.iter().map(|batch| {
            let op = AppendOp::new(batch.clone(), transaction.request.first_unacked);
            EntryEffect::Append(LoggedOp { op, leader_assignment: BatchPosition::default() })
        }));
        Ok(EvaluationResult::Commit(effects, Response::Txn(TransactionResult { topic_offsets, ..response })))
    }

    /// Returns the topic offsets that these batches get if they follow the records of `staged`, and checks that they
    /// may create their topics.
    fn next_topic_offsets(
        &self,
        staged: Option<TransactionId>,
        batches: &[Batch],
    ) -> Result<Vec<Offset>, Rejection> {
        let mut ends = BTreeMap::new();
        let mut offsets = Vec::new();
        for (name, count) in batches.iter().filter_map(|batch| Some((batch.topic()?, batch.record_count()))) {
            let end = ends.entry(name).or_insert_with(|| {
                self.topics
                    .readable_offsets(name)
                    .end
                    .plus(staged.map_or(0, |id| self.staged_record_count(id, name)))
            });
            offsets.push(std::mem::replace(end, end.plus(count.into())));
        }
        ends.into_keys()
            .filter(|name| self.topics.get(name).is_none())
            .try_for_each(check_append_may_create)?;
        Ok(offsets)
    }

    /// Checks that the leases in these ops are alive, and that their scopes can be fenced.
    fn check_leases_and_fences(&self, ops: &[Op]) -> Result<(), Rejection> {
        let mut scopes: Vec<&FenceScope> = Vec::new();
        for op in ops {
            let lease = match op {
                Op::Put { lease: Some(lease), .. } => *lease,
                Op::Fence { scope, lease } => {
                    scopes.push(scope);
                    *lease
                }
                _ => continue,
            };
            if !self.sessions.is_alive(lease.into()) {
                return Err(Rejection::NoSuchLease { lease });
            }
        }
        self.fences.check_can_fence(&scopes)
    }
}

/// Evaluates the compares, and executes the selected branch if `check` accepts it. `check` returns the number of
/// staged records that the branch commits. `log_end` is the end offset before the transaction.
fn execute_txn(
    transaction: &Transaction,
    reader: &mut KvReader<'_>,
    log_end: Offset,
    offset_holds: impl Fn(u32, &Compare) -> bool,
    check: impl FnOnce(&TxnBranch) -> Result<u64, Rejection>,
) -> Result<TransactionResult, Rejection> {
    let request = &transaction.request;
    let failed_compare = reader.first_failed_compare(&request.when, offset_holds)?;
    inject_bug!(CommitNotCompared if !request.then.batches.is_empty(), let failed_compare = None);
    let (branch, batches) = transaction.selected_branch(failed_compare.is_none());
    let record_count = check(branch)? + u64::from(record_count(batches));

    Ok(TransactionResult {
        results: reader.execute_all(&branch.ops, failed_compare.as_ref())?,
        failed_compare,
        revision: reader.revision_after_ops(),
        offset: (record_count > 0).then_some(log_end),
        topic_offsets: Vec::new(),
        end: log_end.plus(record_count),
        duplicate: false,
    })
}

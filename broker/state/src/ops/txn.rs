//! Transactions. The leader evaluates the compares and executes the ops against its speculative state before it logs
//! anything.
//!
//! ```text
//!   Txn ──► its sequence numbers: rejected | duplicate | new
//!                                              │          │
//!                    at the original revision  ▼          ▼  at the current revision
//!                                           compares ──► a branch ──► its ops ──► results
//!                                                                        └──────► a Commit and a batch, in one entry
//! ```
//!
//! The leader evaluates a retry of a committed transaction again, at the original revision. The client therefore gets
//! exactly the same response, even if a compare failed, and the leader only stores a digest and a `TxnOutcome`. If that
//! revision is compacted or too expensive to read, the response is built from the outcome: it has the branch that was
//! taken, but not the values that were read.
//!
//! The response size is computed before anything is written. A transaction whose response would not fit in a frame is
//! rejected, so a committed transaction always has a response.

use sequor_protocol::{FenceScope, Offset, Op, Rejection, Response, TxnResponse, batch::Batch};

use super::{AppendOp, AssignedOffset, EntryEffect, EvaluationResult, LoggedOp};
use crate::{
    append::producer_table::TxnDedupResult,
    keys::{kv::version_encoding::ValueReader, mvcc_reader::KvReader, transaction::Transaction},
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
        let (sequences, digest) = ((request.first, transaction.end()), transaction.digest);
        let status = match request.idempotency_key {
            Some(once) => self.idempotency_keys.validate(once, digest, self.log_time_ms)?,
            None => self.producer(request.producer)?.evaluate_commit(request.epoch, sequences, digest)?,
        };
        let TxnDedupResult::Duplicate { outcome, end } = status else {
            return self.evaluate_new_txn(transaction, values);
        };
        let uses_newest_revision =
            sequor_wal::injected_bugs::is_injected("retry-reevaluated") && outcome.at >= self.kv.oldest();
        let (at, log_end) =
            if uses_newest_revision { (self.kv.revision(), self.end) } else { (outcome.at, end) };
        // Reading at an old revision costs more than the first attempt did, so a retry may exceed the CPU budget. The
        // transaction is committed and must not be rejected, so fall back to the stored outcome.
        let replayed = self.kv.resolve_revision(Some(at)).and_then(|at| {
            execute(transaction, &mut KvReader::new(&self.kv, at, values), log_end, |_| Ok(()))
        });
        Ok(EvaluationResult::AlreadyApplied(match replayed {
            Ok(response) => Response::Txn(TxnResponse { duplicate: true, ..response }),
            Err(_) => transaction.duplicate_response(outcome, end),
        }))
    }

    /// Evaluates a transaction that is not a duplicate.
    fn evaluate_new_txn(
        &self,
        transaction: &Transaction,
        values: &dyn ValueReader,
    ) -> Result<EvaluationResult, Rejection> {
        let mut reader = KvReader::new(&self.kv, self.kv.revision(), values);
        let response = execute(transaction, &mut reader, self.end, |ops| self.check_leases(ops))?;
        reader.check_writes()?;
        let mut effects =
            vec![EntryEffect::Commit(LoggedOp { op: transaction.commit(reader, &response), assignment: () })];
        if let (_, Some(batch)) = transaction.branch(response.failed_compare.is_none()) {
            let write = AppendOp { batch: batch.clone(), first_unacked: transaction.request.first_unacked };
            effects.push(EntryEffect::Append(LoggedOp {
                op: write,
                assignment: AssignedOffset { offset: self.end },
            }));
        }
        Ok(EvaluationResult::Commit(effects, Response::Txn(response)))
    }

    /// Checks that the leases in these ops are alive, and that their scopes can be fenced.
    fn check_leases(&self, ops: &[Op]) -> Result<(), Rejection> {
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
            if !self.sessions.is_alive(lease) {
                return Err(Rejection::NoSuchLease { lease });
            }
        }
        self.fences.validate(&scopes)
    }
}

/// Evaluates the compares, and executes the selected branch if `check` accepts its ops. `log_end` is the end offset
/// before the transaction.
fn execute(
    transaction: &Transaction,
    reader: &mut KvReader<'_>,
    log_end: Offset,
    check: impl FnOnce(&[Op]) -> Result<(), Rejection>,
) -> Result<TxnResponse, Rejection> {
    let request = &transaction.request;
    let skips_compares =
        sequor_wal::injected_bugs::is_injected("commit-not-compared") && request.then.batch.is_some();
    let failed_compare =
        if skips_compares { None } else { reader.first_failed_compare(&request.when, log_end)? };
    let (branch, batch) = transaction.branch(failed_compare.is_none());
    check(&branch.ops)?;
    Ok(TxnResponse {
        results: reader.execute_all(&branch.ops, failed_compare.as_ref())?,
        failed_compare,
        revision: reader.revision_after(),
        offset: batch.map(|_| log_end),
        end: log_end.plus(batch.map_or(0, Batch::count).into()),
        duplicate: false,
    })
}

//! Transactions: the leader compares, decides and carries them out against the head state, before it writes anything.
//!
//! ```text
//!   Transact ──► its numbers: refused | done before | next
//!                                          │            │
//!                       at the old revision▼            ▼at the newest one
//!                                        compares ──► a branch ──► its steps ──► results
//!                                                                       └──────► a Commit and a batch, in one entry
//! ```
//!
//! A client may repeat a transaction that was done before. Then the leader evaluates it again, at the revision of the
//! first time. So the client gets exactly the same answer, even if a compare had failed, and the leader has to
//! remember only a digest and an `Outcome`. If that revision is compacted, or takes too long to read, the answer comes
//! from the outcome: the client learns which branch was taken, but not what it has read.
//!
//! The response is measured before anything is written. So a transaction whose response would not fit a frame is
//! rejected, and a committed one always has a response.

use sequor_protocol::{Offset, Refusal, Response, Scope, Step, Transacted, batch::Batch};

use super::{Done, Effect, Place, Verdict, Write};
use crate::append::producers::TransactionVerdict;
use crate::keys::kv::version::Values;
use crate::keys::reader::Reader;
use crate::keys::transaction::Transaction;
use crate::machine::Machine;

impl Machine {
    /// Decides what a transaction does to this state. The state stays as it is.
    ///
    /// # Errors
    /// Why the transaction is refused.
    pub(super) fn transact(
        &self,
        transaction: &Transaction,
        values: &dyn Values,
    ) -> Result<Verdict, Refusal> {
        let asked = &transaction.asked;
        let (numbers, digest) = ((asked.first, transaction.end()), transaction.digest);
        let standing = match asked.once {
            Some(once) => self.once.judge(once, digest, self.log_time_ms)?,
            None => self.producer(asked.producer)?.judge_commit(asked.epoch, numbers, digest)?,
        };
        let TransactionVerdict::Done { outcome, end } = standing else {
            return self.commit_next(transaction, values);
        };
        let is_judged_anew =
            sequor_wal::bugs::is_planted("retry-judged-anew") && outcome.at >= self.kv.oldest();
        let (at, log_end) = if is_judged_anew { (self.kv.revision(), self.end) } else { (outcome.at, end) };
        // The same transaction had fewer versions in its way the first time, so it may exceed a limit only now. It is
        // committed, and must not be rejected.
        let repeated = self.kv.readable(Some(at)).and_then(|at| {
            evaluate(transaction, &mut Reader::new(&self.kv, at, values), log_end, |_| Ok(()))
        });
        Ok(Verdict::Known(match repeated {
            Ok(answer) => Response::Transacted(Transacted { duplicate: true, ..answer }),
            Err(_) => transaction.recall(outcome, end),
        }))
    }

    /// Decides a transaction that was not committed before.
    fn commit_next(&self, transaction: &Transaction, values: &dyn Values) -> Result<Verdict, Refusal> {
        let mut reader = Reader::new(&self.kv, self.kv.revision(), values);
        let answer = evaluate(transaction, &mut reader, self.end, |steps| self.check_leases(steps))?;
        reader.check_writes()?;
        let mut effects = vec![Effect::Commit(Done { op: transaction.commit(reader, &answer), stamp: () })];
        if let (_, Some(batch)) = transaction.branch(answer.unmet.is_none()) {
            let write = Write { batch: batch.clone(), settled: transaction.asked.settled };
            effects.push(Effect::Append(Done { op: write, stamp: Place { offset: self.end } }));
        }
        Ok(Verdict::Commit(effects, Response::Transacted(answer)))
    }

    /// Checks that the leases in these steps are alive, and that the scopes can be guarded.
    fn check_leases(&self, steps: &[Step]) -> Result<(), Refusal> {
        let mut scopes: Vec<&Scope> = Vec::new();
        for step in steps {
            let lease = match step {
                Step::Put { lease: Some(lease), .. } => *lease,
                Step::Guard { scope, lease } => {
                    scopes.push(scope);
                    *lease
                }
                _ => continue,
            };
            if !self.sessions.lives(lease) {
                return Err(Refusal::NoSuchLease { lease });
            }
        }
        self.guards.judge(&scopes)
    }
}

/// Evaluates the compares, and carries out the branch that they select if `check` accepts its steps. The log ends at
/// `log_end` before the transaction.
fn evaluate(
    transaction: &Transaction,
    reader: &mut Reader<'_>,
    log_end: Offset,
    check: impl FnOnce(&[Step]) -> Result<(), Refusal>,
) -> Result<Transacted, Refusal> {
    let asked = &transaction.asked;
    let is_blind = sequor_wal::bugs::is_planted("commit-not-compared") && asked.then.batch.is_some();
    let unmet = if is_blind { None } else { reader.first_unmet(&asked.when, log_end)? };
    let (branch, batch) = transaction.branch(unmet.is_none());
    check(&branch.steps)?;
    Ok(Transacted {
        results: reader.take_all(&branch.steps, unmet.as_ref())?,
        unmet,
        revision: reader.revision_after(),
        offset: batch.map(|_| log_end),
        end: log_end.plus(batch.map_or(0, Batch::count).into()),
        duplicate: false,
    })
}

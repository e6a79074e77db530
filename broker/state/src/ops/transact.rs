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

use std::collections::BTreeMap;

use sequor_client::protocol::limits::LEASE_KEYS_BYTES_MAX;
use sequor_client::protocol::{Field, Refusal, Response, Scope, Step, Transacted, batch::Batch};

use super::{Done, Effect, Place, Verdict, Write};
use crate::append::producers::TransactionVerdict;
use crate::keys::kv::load_of;
use crate::keys::transaction::{Reader, Transaction, Values};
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
        let (at, log_end) = match standing {
            TransactionVerdict::Next => (self.kv.revision(), self.end),
            TransactionVerdict::Done { outcome, end } if outcome.at < self.kv.oldest() => {
                return Ok(Verdict::Known(transaction.recall(outcome, end)));
            }
            TransactionVerdict::Done { .. } if sequor_wal::bugs::is_planted("retry-judged-anew") => {
                (self.kv.revision(), self.end)
            }
            TransactionVerdict::Done { outcome, end } => (outcome.at, end),
        };
        let mut reader = Reader::new(&self.kv, at, values);
        let is_blind = sequor_wal::bugs::is_planted("commit-not-compared") && asked.then.batch.is_some();
        let unmet = if is_blind { None } else { reader.first_unmet(&asked.when, log_end)? };
        let (branch, batch) = transaction.branch(unmet.is_none());
        if standing == TransactionVerdict::Next {
            self.check_leases(&branch.steps)?;
        }
        let results = reader.take_all(&branch.steps);
        let results = match standing {
            // The same transaction has found fewer versions in its way the first time.
            TransactionVerdict::Done { outcome, end } if reader.is_spent() => {
                return Ok(Verdict::Known(transaction.recall(outcome, end)));
            }
            _ => results?,
        };
        let answer = Transacted {
            unmet,
            results,
            revision: reader.revision_after(),
            offset: batch.map(|_| log_end),
            end: log_end.plus(batch.map_or(0, Batch::count).into()),
            duplicate: standing != TransactionVerdict::Next,
        };
        if answer.duplicate {
            return Ok(Verdict::Known(Response::Transacted(answer)));
        }
        let mut effects = vec![Effect::Commit(Done { op: transaction.commit(reader, &answer), stamp: () })];
        if let Some(batch) = batch {
            let write = Write { batch: batch.clone(), settled: asked.settled };
            effects.push(Effect::Append(Done { op: write, stamp: Place { offset: log_end } }));
        }
        Ok(Verdict::Commit(effects, Response::Transacted(answer)))
    }

    /// Checks that the leases in these steps are alive and have room for the new keys, and that the scopes can be
    /// guarded.
    fn check_leases(&self, steps: &[Step]) -> Result<(), Refusal> {
        let mut loads = BTreeMap::new();
        let mut scopes: Vec<&Scope> = Vec::new();
        for step in steps {
            let lease = match step {
                Step::Put { key, lease: Some(lease), .. } => {
                    *loads.entry(*lease).or_insert_with(|| self.kv.load(*lease)) += load_of(key);
                    *lease
                }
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
        self.guards.judge(&scopes)?;
        match loads.into_values().max().filter(|load| *load > LEASE_KEYS_BYTES_MAX) {
            Some(load) => {
                let (found, limit) = (load as u64, LEASE_KEYS_BYTES_MAX as u64);
                Err(Refusal::TooLarge { what: Field::LeaseKeys, found, limit })
            }
            None => Ok(()),
        }
    }
}

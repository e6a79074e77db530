//! Deduplicates transactions that have no producer, however often and however late they are retried.
//!
//! The client generates an id, and sets the log time until which the transaction may be applied. The state machine
//! keeps the id until then. A program that writes once therefore needs no session, and its write takes a single log
//! entry. Records are deduplicated in `append/producer_state.rs`.
//!
//! ```text
//! log time ──► first attempt is applied, retries get its response │ until │ all attempts are rejected ──►
//! ```

use imbl::OrdMap;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    IdempotencyKey, InvalidRequestPart, Offset, Rejection, Sequence, limits::DEADLINE_MS_MAX,
};
use serde::{Deserialize, Serialize};

use crate::{
    append::producer_table::TxnDedupResult,
    cluster::ownership::{PrincipalId, UsageByOwner},
    cpu_cost,
    keys::evaluated_txn::TxnOutcome,
    state_hash::{StateHash, split_u128},
};

/// Maximum number of idempotency keys in the state machine.
pub const IDEMPOTENCY_KEYS_MAX: usize = 1 << 17;
/// Maximum time in milliseconds by which the deadline of an idempotency key may be ahead of the log time.
const DEADLINE_AHEAD_MS_MAX: u64 = 2 * DEADLINE_MS_MAX as u64;

/// The digest and outcome of a committed transaction, kept to deduplicate its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommittedTxn {
    /// Digest of the whole request.
    pub(crate) request_digest: [u8; 16],
    pub(crate) outcome: TxnOutcome,
    /// The end offset of the log when the transaction was evaluated.
    pub(crate) end_offset: Offset,
    pub(crate) owner: PrincipalId,
}

/// The unexpired idempotency keys and the outcomes of their transactions.
///
/// Invariant: `hash` is the sum of the hashes of `txns_by_expiry`, and `usage` counts them.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdempotencyKeys {
    /// Keyed by `until_ms` and id, so the keys that expire first come first, and new keys are adjacent.
    txns_by_expiry: OrdMap<(u64, [u8; 16]), CommittedTxn>,
    usage: UsageByOwner,
    hash: StateHash,
}

fn entry_hash(
    IdempotencyKey { id, until_ms }: IdempotencyKey,
    CommittedTxn { request_digest, outcome, end_offset, owner }: CommittedTxn,
) -> StateHash {
    let [a, b] = split_u128(id);
    let [c, d] = split_u128(request_digest);
    StateHash::of_numbers([a, b, c, d, until_ms, outcome.state_hash().0, end_offset.0, owner.0])
}

impl IdempotencyKeys {
    /// Checks whether a transaction is new or a duplicate at the given log time.
    ///
    /// # Errors
    /// Fails if the deadline has passed or is too far ahead, or if a different transaction used the same id.
    pub(crate) fn check_duplicate(
        &self,
        key: IdempotencyKey,
        digest: [u8; 16],
        log_time_ms: u64,
    ) -> Result<TxnDedupResult, Rejection> {
        let IdempotencyKey { id, until_ms } = key;
        if let Some(CommittedTxn { request_digest: stored_digest, outcome, end_offset: end, .. }) =
            self.txns_by_expiry.get(&(until_ms, id))
        {
            let is_same = *stored_digest == digest;
            let outcome = *outcome;
            let end = *end;
            let reused = Rejection::SequenceReused { first: Sequence(0), offset: end };
            return if is_same { Ok(TxnDedupResult::Duplicate { outcome, end }) } else { Err(reused) };
        }

        if until_ms <= log_time_ms {
            return Err(Rejection::DeadlinePassed { log_time_ms });
        }
        let ahead_ms = until_ms.saturating_sub(log_time_ms);
        if ahead_ms > DEADLINE_AHEAD_MS_MAX {
            return Err(Rejection::TooLarge {
                what: InvalidRequestPart::Deadline,
                found: ahead_ms,
                limit: DEADLINE_AHEAD_MS_MAX,
            });
        }
        Ok(TxnDedupResult::Next)
    }

    /// Returns whether this key is neither stored nor expired at the given log time.
    pub(crate) fn is_unused(&self, key: IdempotencyKey, log_time_ms: u64) -> bool {
        key.until_ms > log_time_ms && !self.txns_by_expiry.contains_key(&(key.until_ms, key.id))
    }

    /// Records a committed transaction.
    pub(crate) fn insert(&mut self, key: IdempotencyKey, txn: CommittedTxn) {
        inject_bug!(IdempotencyKeyNotStored, return);
        self.hash += entry_hash(key, txn);
        self.usage.add(txn.owner, 1);
        self.txns_by_expiry.insert((key.until_ms, key.id), txn);
    }

    /// Removes the keys whose deadlines have passed at the given log time.
    pub(crate) fn remove_expired(&mut self, log_time_ms: u64) {
        while let Some(&((until_ms, id), known)) = self.txns_by_expiry.get_min()
            && until_ms <= log_time_ms
        {
            cpu_cost::charge_units(2);
            self.txns_by_expiry.remove(&(until_ms, id));
            self.usage.subtract(known.owner, 1);
            self.hash -= entry_hash(IdempotencyKey { id, until_ms }, known);
        }
    }

    /// Returns the number of stored keys.
    pub(crate) fn usage(&self) -> &UsageByOwner {
        &self.usage
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        self.hash
    }

    /// Returns all keys, for a checkpoint.
    pub(crate) fn to_checkpoint(&self) -> Vec<(IdempotencyKey, CommittedTxn)> {
        let image = |(&(until_ms, id), known): (&(u64, [u8; 16]), &CommittedTxn)| {
            (IdempotencyKey { id, until_ms }, *known)
        };
        self.txns_by_expiry.iter().map(image).collect()
    }

    pub(crate) fn from_checkpoint(images: Vec<(IdempotencyKey, CommittedTxn)>) -> Self {
        let mut keys = Self::default();
        images.into_iter().for_each(|(key, known)| keys.insert(key, known));
        keys
    }

    /// Recomputes the usage and the hash.
    pub(crate) fn check_invariants(&self) {
        let rebuilt = Self::from_checkpoint(self.to_checkpoint());
        assert_eq!(self.usage, rebuilt.usage, "the owners of the idempotency keys");
        assert_eq!(self.hash, rebuilt.hash, "the hash of the idempotency keys");
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::Revision;

    use super::*;

    #[test]
    fn retries_are_deduplicated_until_the_key_expires() {
        let key = IdempotencyKey { id: [1; 16], until_ms: 500 };
        let mut done = IdempotencyKeys::default();
        let outcome = TxnOutcome {
            base_revision: Revision(7),
            failed_compare_index: None,
            has_writes: true,
            delete_count_or_sum: 0,
        };
        let known =
            CommittedTxn { request_digest: [2; 16], outcome, end_offset: Offset(3), owner: PrincipalId(1) };
        assert_eq!(done.check_duplicate(key, known.request_digest, 100), Ok(TxnDedupResult::Next));

        done.insert(key, known);
        let again = Ok(TxnDedupResult::Duplicate { outcome, end: known.end_offset });
        assert_eq!(done.check_duplicate(key, known.request_digest, 499), again);
        let reused = Rejection::SequenceReused { first: Sequence(0), offset: known.end_offset };
        assert_eq!(
            done.check_duplicate(key, [3; 16], 499),
            Err(reused),
            "a different transaction reuses the id"
        );

        done.remove_expired(499);
        assert_eq!((done.usage.total(), done.check_duplicate(key, known.request_digest, 499)), (1, again));
        done.remove_expired(500);
        assert_eq!(
            done.check_duplicate(key, known.request_digest, 500),
            Err(Rejection::DeadlinePassed { log_time_ms: 500 })
        );
        assert_eq!((done.usage.total(), done.state_hash()), (0, StateHash::default()));
    }

    #[test]
    fn deadline_too_far_ahead_is_rejected() {
        let far = IdempotencyKey { id: [1; 16], until_ms: 100 + DEADLINE_AHEAD_MS_MAX + 1 };
        let rejected = IdempotencyKeys::default().check_duplicate(far, [0; 16], 100).unwrap_err();
        assert!(
            matches!(rejected, Rejection::TooLarge { what: InvalidRequestPart::Deadline, .. }),
            "{rejected}"
        );
    }
}

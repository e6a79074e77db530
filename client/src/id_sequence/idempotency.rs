//! Allocations with an idempotency key, which return the same range to every repetition of a request.
//!
//! A caller takes a range, and then stores it under its key unless another caller was faster. No caller returns a range
//! that is not stored, so a crash or a race between the two writes only leaves a gap.
//!
//! The stored keys begin with the number of their day, so that one range deletion removes all expired ones.
//!
//! A counter limits the size of each day's keys, because a state that fills the checkpoint stops all writes of the
//! cluster. A caller checks it before it takes a range, so a rejection leaves no gap, and concurrent callers can exceed
//! the limit by one key each.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};

use super::{IdSequence, IdSequenceError};
use crate::{
    core::Transaction,
    protocol::{Compare, KeyRange, Op},
    stored::{
        Counter, KeyKind, StoredValue as _,
        ids::{ALLOCATION, ALLOCATION_BYTES, StoredAllocation},
        is_valid_object_name,
    },
};

const DAY_MS: u64 = 86_400_000;
/// Maximum size of the idempotency keys that a sequence stores in one day, in bytes.
pub(super) const DAILY_KEY_BYTES_MAX: u64 = 64 << 20;
/// Estimated bytes that an allocation takes in a checkpoint, apart from its idempotency key.
const KEY_OVERHEAD_BYTES: u64 = 28;

impl IdSequence {
    /// Like [`IdSequence::take`], but all calls with the same `idempotency_key` return the same range, in any process.
    ///
    /// The key has 1 to 255 bytes and no control characters. The cluster keeps it until the end of the next day in UTC,
    /// which is at least 24 hours. A first call costs four concurrent reads and two writes.
    ///
    /// # Errors
    ///
    /// - [`IdSequenceError::InvalidIdempotencyKey`] if the key is invalid.
    /// - [`IdSequenceError::IdempotencyKeyReused`] if it was used with another `count`.
    /// - [`IdSequenceError::TooManyIdempotencyKeys`] if it is new, and the sequence has stored 64 MiB of keys since
    ///   midnight UTC. Each key counts with 28 further bytes, so that is about a million UUIDs.
    ///
    /// Otherwise fails like [`IdSequence::take`]. The call is always safe to repeat.
    pub async fn take_once(&self, count: u64, idempotency_key: &str) -> Result<Range<u64>, IdSequenceError> {
        if !is_valid_object_name(idempotency_key) {
            return Err(IdSequenceError::InvalidIdempotencyKey);
        }
        self.check_request(count)?;

        let today = self.client().estimated_cluster_time_ms().await?.unsigned_abs() / DAY_MS;
        let yesterday = today.saturating_sub(1);
        // A concurrent caller may have read the time after midnight.
        let keys = [yesterday, today, today + 1].map(|day| self.day_key(ALLOCATION, day, idempotency_key));
        let expired =
            |kind: KeyKind| KeyRange::between(kind.key(&self.name), self.day_key(kind, yesterday, ""));
        let usage_key = self.day_key(ALLOCATION_BYTES, today, "");
        let key_bytes = idempotency_key.len() as u64 + KEY_OVERHEAD_BYTES;

        loop {
            let reads = try_join_all(keys.iter().map(|key| self.kv.get(key.clone())));
            let (stored, usage) = try_join(reads, self.kv.get(usage_key.clone())).await?;
            if let Some(item) = stored.iter().flatten().next() {
                let StoredAllocation { first, count: first_count } = StoredAllocation::decode(item)?;
                if first_count != count {
                    return Err(IdSequenceError::IdempotencyKeyReused { first_count, count });
                }
                return Ok(first..first + count);
            }

            let Counter(used_bytes) = usage.as_ref().map_or(Ok(Counter(0)), Counter::decode)?;
            if used_bytes > DAILY_KEY_BYTES_MAX - key_bytes {
                return Err(IdSequenceError::TooManyIdempotencyKeys { name: self.name.clone() });
            }

            let ids = self.take(count).await?;
            let allocation = StoredAllocation { first: ids.start, count };
            let store = keys
                .iter()
                .map(Compare::absent)
                .fold(Transaction::new(), Transaction::when)
                .then(Op::put(self.day_key(ALLOCATION, today, idempotency_key), allocation.encode()))
                .then(Op::Add {
                    key: usage_key.clone(),
                    by: key_bytes.cast_signed(),
                    floor: 0,
                    limit: u64::MAX,
                })
                .then(Op::delete(expired(ALLOCATION)))
                .then(Op::delete(expired(ALLOCATION_BYTES)));
            if self.kv.transact(store).await?.failed_compare.is_none() {
                return Ok(ids);
            }
        }
    }

    fn day_key(&self, kind: KeyKind, day: u64, idempotency_key: &str) -> Bytes {
        kind.key_with_suffix(&self.name, format!("{day:020}{idempotency_key}"))
    }
}

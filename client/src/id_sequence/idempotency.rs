//! Allocations with an idempotency key, which return the same range to every repetition of a request.
//!
//! A caller takes a range, and then stores it under its key unless another caller was faster. No caller returns a range
//! that is not stored, so a crash or a race between the two writes only leaves a gap.
//!
//! The stored keys begin with the number of their day, so that one range deletion removes all expired ones.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{IdSequence, IdSequenceError};
use crate::{
    core::Transaction,
    protocol::{Compare, KeyRange, Op},
    stored::{
        StoredValue as _,
        ids::{ALLOCATION, StoredAllocation},
        is_valid_object_name,
    },
};

const DAY_MS: u64 = 86_400_000;

impl IdSequence {
    /// Like [`IdSequence::take`], but all calls with the same `idempotency_key` return the same range, in any process.
    ///
    /// The key has 1 to 255 bytes and no control characters. The cluster keeps it until the end of the next day in UTC,
    /// which is at least 24 hours. A first call costs three concurrent reads and two writes.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::InvalidIdempotencyKey`] if the key is invalid, and
    /// [`IdSequenceError::IdempotencyKeyReused`] if it was used with another `count`. Otherwise fails like
    /// [`IdSequence::take`]. The call is always safe to repeat.
    pub async fn take_once(&self, count: u64, idempotency_key: &str) -> Result<Range<u64>, IdSequenceError> {
        if !is_valid_object_name(idempotency_key) {
            return Err(IdSequenceError::InvalidIdempotencyKey);
        }
        self.check_request(count)?;

        let today = self.client().estimated_cluster_time_ms().await?.unsigned_abs() / DAY_MS;
        let yesterday = today.saturating_sub(1);
        // A concurrent caller may have read the time after midnight.
        let keys = [yesterday, today, today + 1].map(|day| self.allocation_key(day, idempotency_key));
        let expired = KeyRange::between(ALLOCATION.key(&self.name), self.allocation_key(yesterday, ""));

        loop {
            let stored = try_join_all(keys.iter().map(|key| self.kv.get(key.clone()))).await?;
            if let Some(item) = stored.iter().flatten().next() {
                let StoredAllocation { first, count: first_count } = StoredAllocation::decode(item)?;
                if first_count != count {
                    return Err(IdSequenceError::IdempotencyKeyReused { first_count, count });
                }
                return Ok(first..first + count);
            }

            let ids = self.take(count).await?;
            let allocation = StoredAllocation { first: ids.start, count };
            let store = keys
                .iter()
                .map(Compare::absent)
                .fold(Transaction::new(), Transaction::when)
                .then(Op::put(self.allocation_key(today, idempotency_key), allocation.encode()))
                .then(Op::delete(expired.clone()));
            if self.kv.transact(store).await?.failed_compare.is_none() {
                return Ok(ids);
            }
        }
    }

    fn allocation_key(&self, day: u64, idempotency_key: &str) -> Bytes {
        ALLOCATION.key_with_suffix(&self.name, format!("{day:020}{idempotency_key}"))
    }
}

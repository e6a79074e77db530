//! The work budget of one request.
//!
//! The leader sends no heartbeat while it evaluates a request, and followers send no acknowledgement while they apply
//! it. So each key and value that a request touches is charged, by its size. A transaction above its budget is
//! rejected. A page of a list ends early, and returns a cursor.
//!
//! The unit is the step of `work.rs`. The charges depend only on keys and values, so all brokers compute the same.

use std::cell::Cell;

use sequor_protocol::limits::TRANSACTION_STEPS_MAX;
use sequor_protocol::{Field, Refusal};

use super::kv::version::Values;
use crate::work::BYTES_PER_STEP;

/// The budget of one page of a list, in steps.
pub(super) const PAGE_STEPS_MAX: usize = 1 << 15;
/// How much more a key costs at an old revision than at the newest one.
const OLD_VERSION_FACTOR: usize = 8;
/// How much more it costs to delete a short key than to read it.
const DELETION_FACTOR: usize = 16;
/// Number of keys that take one step to count. In the worst case, each of them is in a block of its own.
const KEYS_COUNTED_PER_STEP: usize = 16;
/// The highest charge for counting one interval. So a request can count or delete an interval of any size.
const COUNT_STEPS_MAX: usize = TRANSACTION_STEPS_MAX / 4;

/// The steps that one request has used, and its limit.
#[derive(Debug)]
pub(super) struct Budget<'a> {
    used: Cell<usize>,
    limit: usize,
    /// Receives each charge for the budget of the broker's event loop.
    values: &'a dyn Values,
}

impl<'a> Budget<'a> {
    pub(super) fn new(limit: usize, values: &'a dyn Values) -> Self {
        Self { used: Cell::new(0), limit, values }
    }

    pub(super) fn charge(&self, steps: usize) {
        self.used.set(self.used.get() + steps);
        self.values.looked_at(steps);
    }

    /// Charges for reading a key or a value of this size.
    pub(super) fn charge_read(&self, bytes: usize) {
        self.charge(1 + bytes / BYTES_PER_STEP);
    }

    /// Charges for finding an old version of a key, while this many bulk deletions are pending.
    pub(super) fn charge_old_read(&self, key_bytes: usize, bulk_deletions: usize) {
        self.charge(
            (1 + key_bytes / BYTES_PER_STEP) * OLD_VERSION_FACTOR + bulk_deletions / OLD_VERSION_FACTOR,
        );
    }

    /// Charges for counting this many keys.
    pub(super) fn charge_count(&self, keys: usize) {
        self.charge((keys / KEYS_COUNTED_PER_STEP).min(COUNT_STEPS_MAX));
    }

    /// Charges for deleting one key of an interval.
    pub(super) fn charge_deletion(&self, key_bytes: usize) {
        self.charge(DELETION_FACTOR + key_bytes * DELETION_FACTOR / (2 * BYTES_PER_STEP));
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.used.get() > self.limit
    }

    /// Returns [`Refusal::TooLarge`] if the budget is exhausted.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        let (found, limit) = (self.used.get() as u64, self.limit as u64);
        if self.is_exhausted() { Err(Refusal::TooLarge { what: Field::Looks, found, limit }) } else { Ok(()) }
    }
}

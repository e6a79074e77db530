//! Limits the CPU cost of one request.
//!
//! The leader sends no heartbeat while it evaluates a request, and followers send no acknowledgement while they apply
//! it. Each key and value that a request touches is therefore charged by its size. A transaction that exceeds its
//! budget is rejected. A list page ends early and returns a cursor.
//!
//! Costs are measured in the CPU work units of `cpu_cost.rs`. They depend only on keys and values, so they are the same
//! on all brokers.

use std::cell::Cell;

use sequor_protocol::{InvalidRequestPart, Rejection, limits::TRANSACTION_WORK_UNITS_MAX};

use super::kv::version_encoding::ValueReader;
use crate::cpu_cost::BYTES_PER_UNIT;

/// The CPU budget of one page of a list response, in work units.
pub(super) const PAGE_WORK_MAX: usize = 1 << 15;
/// Cost of reading a key at an old revision, relative to the newest revision.
const OLD_VERSION_FACTOR: usize = 8;
/// Cost of deleting a short key, relative to reading it.
const DELETION_FACTOR: usize = 16;
/// Number of keys that can be counted for one CPU work unit. This assumes the worst case, in which each key is in its
/// own block.
const KEYS_COUNTED_PER_UNIT: usize = 16;
/// Maximum CPU cost that is charged for counting one range, so that a request can count or delete a range of any size.
const COUNT_WORK_MAX: usize = TRANSACTION_WORK_UNITS_MAX / 4;

/// The CPU budget of one request: the work units that it has used, and its limit.
#[derive(Debug)]
pub(super) struct CostBudget<'a> {
    used_units: Cell<usize>,
    limit_units: usize,
    /// The value reader. Each cost is also reported to it, and counts against the CPU budget of the broker's event
    /// loop.
    value_reader: &'a dyn ValueReader,
}

impl<'a> CostBudget<'a> {
    pub(super) fn new(limit_units: usize, value_reader: &'a dyn ValueReader) -> Self {
        Self { used_units: Cell::new(0), limit_units, value_reader }
    }

    pub(super) fn charge(&self, units: usize) {
        self.used_units.set(self.used_units.get() + units);
        self.value_reader.record_work(units);
    }

    /// Charges the CPU budget for reading a key or a value of this size.
    pub(super) fn charge_read(&self, bytes: usize) {
        self.charge(1 + bytes / BYTES_PER_UNIT);
    }

    /// Charges the CPU budget for finding an old version of a key, while this many bulk deletions are pending.
    pub(super) fn charge_history_read(&self, key_bytes: usize, bulk_deletions: usize) {
        self.charge(
            (1 + key_bytes / BYTES_PER_UNIT) * OLD_VERSION_FACTOR + bulk_deletions / OLD_VERSION_FACTOR,
        );
    }

    /// Charges the CPU budget for counting this many keys.
    pub(super) fn charge_key_count(&self, keys: usize) {
        self.charge((keys / KEYS_COUNTED_PER_UNIT).min(COUNT_WORK_MAX));
    }

    /// Charges the CPU budget for deleting one key of a range.
    pub(super) fn charge_deletion(&self, key_bytes: usize) {
        self.charge(DELETION_FACTOR + key_bytes * DELETION_FACTOR / (2 * BYTES_PER_UNIT));
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.used_units.get() > self.limit_units
    }

    /// Returns [`Rejection::TooLarge`] if the budget is exhausted.
    pub(super) fn check_not_exhausted(&self) -> Result<(), Rejection> {
        let found = self.used_units.get() as u64;
        let limit = self.limit_units as u64;
        if self.is_exhausted() {
            Err(Rejection::TooLarge { what: InvalidRequestPart::WorkUnits, found, limit })
        } else {
            Ok(())
        }
    }
}

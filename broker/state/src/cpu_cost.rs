//! A per-thread counter of CPU cost, which expensive operations increment.
//!
//! One *work unit* is about 200 ns of CPU time on a typical processor: a key lookup, one key of a list, or one old
//! version. The broker closes a log entry, and ends an event-loop iteration, once it has used too many units. The
//! simulator converts the units into busy time for a slow broker.
//!
//! The count depends on the memory layout of the state, which differs between brokers. It therefore never affects the
//! response to a request; `keys/request_cost_budget.rs` defines the deterministic limits.

use std::cell::Cell;

/// Number of bytes that can be copied or compared for one CPU work unit.
pub(crate) const BYTES_PER_UNIT: usize = 256;

thread_local! {
    static UNITS: Cell<u64> = const { Cell::new(0) };
}

/// Adds `units` CPU work units to this thread's counter.
#[inline]
pub fn charge_units(units: u64) {
    UNITS.set(UNITS.get() + units);
}

/// Counts one CPU work unit for an item, plus more in proportion to its size in bytes.
#[inline]
pub(crate) fn charge_bytes(bytes: usize) {
    charge_units(1 + (bytes / BYTES_PER_UNIT) as u64);
}

/// Measures the CPU work units that this thread has used since the meter was started.
#[derive(Clone, Copy, Debug)]
pub struct CostMeter(u64);

impl CostMeter {
    /// Starts measuring this thread's CPU cost.
    #[must_use]
    pub fn start() -> Self {
        Self(UNITS.get())
    }

    /// Returns the number of CPU work units used since the meter was started.
    #[must_use]
    pub fn units_used(self) -> u64 {
        UNITS.get() - self.0
    }
}

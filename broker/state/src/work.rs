//! Counts the work of the current thread, in the places where the work is done.
//!
//! One *step* takes about 200 ns on a typical processor: a lookup of a key, one key of a list, or one old version.
//! The broker ends a log entry and an iteration of its event loop when they have taken too many steps. The simulator
//! keeps a slow broker busy for as long as its steps take.
//!
//! The count depends on the layout of the state in memory, which differs between brokers. So it never decides the
//! response to a request: `keys/budget.rs` does that.

use std::cell::Cell;

/// Number of bytes that take one step to copy or to compare.
pub(crate) const BYTES_PER_STEP: usize = 256;

thread_local! {
    static STEPS: Cell<u64> = const { Cell::new(0) };
}

/// Counts this many steps.
#[inline]
pub fn spend(steps: u64) {
    STEPS.set(STEPS.get() + steps);
}

/// Counts one step for an item, and more if it has many bytes.
#[inline]
pub(crate) fn spend_on(bytes: usize) {
    spend(1 + (bytes / BYTES_PER_STEP) as u64);
}

/// Measures the steps of this thread since the meter was started.
#[derive(Clone, Copy, Debug)]
pub struct Meter(u64);

impl Meter {
    /// Starts to measure.
    #[must_use]
    pub fn start() -> Self {
        Self(STEPS.get())
    }

    /// Number of steps since the start.
    #[must_use]
    pub fn steps(self) -> u64 {
        STEPS.get() - self.0
    }
}

//! How much this thread has done for brokers. In the simulator, a broker is busy for as long as that takes.
//!
//! A *step* is about 200 ns of a usual processor. To find a key takes one, and so does each key of a list, and each old
//! version on the way to an older one. To make a block anew takes one for eight of its keys. The core also counts what
//! a pass looks at, to end it in time. This count does not trust that one: it sees what was really done.
//!
//! On real machines nothing is counted here.

#[cfg(feature = "sim")]
thread_local! {
    static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts so many steps.
#[cfg(feature = "sim")]
pub fn spend(steps: u64) {
    STEPS.set(STEPS.get() + steps);
}

/// Counts nothing.
#[cfg(not(feature = "sim"))]
pub fn spend(_steps: u64) {}

/// The steps since the last call.
#[cfg(feature = "sim")]
pub fn take() -> u64 {
    STEPS.take()
}

//! Checkers that verify the invariants of the brokers after each event.

pub(super) mod judge;
pub(super) mod answers;
pub(super) mod lifetimes;
pub(super) mod roll;

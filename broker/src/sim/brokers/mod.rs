//! Simulated brokers: the real core on a simulated clock and disk.

pub(super) mod cluster;
pub(super) mod machine;
pub(super) mod clock;
pub(super) mod behind;
pub(super) mod recall;

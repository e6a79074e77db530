//! Simulated brokers: the real core on a simulated clock and disk.

pub(super) mod clock;
pub(super) mod cluster;
pub(super) mod lost_vote_recovery;
pub(super) mod machine;
mod segment_repair;
pub(super) mod snapshot_transfer;
pub(super) mod storage_limits;

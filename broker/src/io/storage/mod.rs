//! Maintenance of the data directory: checkpoints, scrubs, and repair from peers.

pub(super) mod background_scrub;
pub(super) mod checkpoints;
pub(super) mod data_loss_marker;
pub(super) mod format_check;
pub(super) mod log_capacity_message;
pub(super) mod repair;
pub(super) mod repair_mode;
pub(super) mod repair_requests;
mod segment_repair;
mod snapshot_fetch;
mod tail_recovery;

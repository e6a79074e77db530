//! The applied state and its indexes into the log: checkpoints, retention, snapshots, imports and restores.

pub(super) mod chain_reader;
pub(super) mod change_index;
mod checkpoints;
mod erasure;
mod extent_relocation;
mod history_relocation;
pub(super) mod indexed_state_machine;
pub(super) mod initial_state;
pub(super) mod log_pins;
pub(super) mod outgoing_snapshots;
mod placement_index;
mod reclaim_plan;
mod relocation;
pub mod repair_fallback;
pub mod restore;
pub(super) mod retention;
pub mod snapshot;
mod snapshot_receiver;
pub(super) mod sparse_index;
pub(super) mod state_pins;
mod term_history;
mod time_index;
pub(super) mod topic_trimmer;
pub(super) mod transfer_holds;
pub(super) mod value_reader;

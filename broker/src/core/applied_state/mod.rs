//! The applied state and its indexes into the log: checkpoints, retention, snapshots, imports and restores.

mod checkpoints;
pub(super) mod indexed_state_machine;
pub(super) mod initial_state;
pub mod kv_import;
pub mod restore;
pub(super) mod retention;
pub mod snapshot;
pub(super) mod sparse_index;
pub(super) mod value_reader;

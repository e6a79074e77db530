//! What a broker has applied: the state, where the log holds it, and how both are kept, sent and restored.

mod checkpoints;
pub mod import;
pub(super) mod positions;
pub mod restoring;
pub(super) mod retention;
pub mod snapshot;
pub(super) mod start;
pub(super) mod state;
pub(super) mod values;

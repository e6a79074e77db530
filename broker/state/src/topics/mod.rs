//! Topics: their offsets, their index into the log, and their retention.
//!
//! The index has two levels. The dense level is in the log: each stored batch has the location of its topic's previous
//! batch. The sparse level is here: a topic is a list of *extents*, and each has the location of its last batch.
//!
//! ```text
//!   state            extent: offsets 0..900 ──┐          extent: offsets 900..1300 ──┐
//!                                             ▼                                      ▼
//!   log       ┄┄ batch ◄┄┄┄┄ batch ◄┄┄┄┄┄┄ batch ◄┄┄┄┄┄┄┄┄┄┄┄┄ batch ◄┄┄┄┄┄┄┄┄┄┄┄ batch ┄┄
//! ```
//!
//! A reader finds the extent of its offset, and follows the chain backwards from there. Both levels are replicated, so
//! checkpoints, snapshots, repairs and backups include them, and replaying the log rebuilds them.

pub mod extent;
pub mod removals;
pub(crate) mod retention_change;
pub mod retention_rules;
pub mod topic;
pub mod topic_table;
mod writer_bytes;

//! The integration tests of the WAL. They share one binary, because linking one per file takes minutes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod crash;
mod durable_end;
mod format;
mod harness;
mod inspection;
mod log;
mod lost_segments;
mod real_disk;
mod recovery;
mod repair;
mod scrub;
mod segment_table;
mod snapshot_install;
mod trimmed_log;

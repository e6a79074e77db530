//! Helpers that the integration tests of sequor's programs share. They panic on any failure.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod command_output;
pub mod databases;
pub mod harness;
mod requirements;
mod wait;

pub use command_output::{combined_output, run_and_assert_success};
pub use harness::{mark_skipped, skip};
pub use requirements::{find_program, python, require_open_files, require_program};
pub use sequor_test_macros::test;
pub use wait::wait_for;

//! Integration tests of `sequor-lab`. They share one binary, because linking one per file takes minutes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

// Replaces `#[test]`.
#[macro_use]
extern crate sequor_test_support;

mod bench;
mod growth;
mod null_log;
mod process_helpers;
mod simulate;
mod torture;

fn main() -> std::process::ExitCode {
    sequor_test_support::harness::main(&[])
}

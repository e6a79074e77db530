//! The integration tests of the command line. They share one binary, because linking one per file takes minutes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

// Replaces `#[test]`.
#[macro_use]
extern crate sequor_test_support;

mod access_control;
mod append_and_tail;
mod append_crashes;
mod append_modes;
mod append_signals;
mod backup_chains;
mod backups;
mod bad_input;
mod bench;
mod broker_addresses;
mod certificates;
mod cli;
mod cluster;
mod cluster_wait_notice;
mod consumer_groups;
mod copy_into_table;
mod cron;
mod deployment;
mod dev_cluster;
mod documented_limits;
mod duplicate_brokers;
mod extension;
mod full_disk;
mod gateway;
mod help;
mod id_sequences;
mod job_crashes;
mod kv;
mod locks;
mod log_fixture;
mod lost_commits;
mod membership;
mod memory;
mod migrate;
mod monitoring;
mod multi_step_jobs;
mod older_formats;
mod once_behaviours;
mod producers;
mod reboot_lock;
mod removed_records;
mod restored_clusters;
mod retention;
mod rotate;
mod run_once;
mod stalled_stdout;
mod supervisor;
mod systemd_service;
mod test_fixture;
mod top;
mod topics;
mod transactions;
mod trim;
mod undecodable_values;
mod wal;
mod zombie_lock_holders;

/// The modules that only `-- --include-ignored` runs: the commands for previews, locks and administration.
const SECOND_TIER: &[&str] = &[
    "access_control",
    "backup_chains",
    "certificates",
    "cron",
    "deployment",
    "duplicate_brokers",
    "extension",
    "gateway",
    "job_crashes",
    "locks",
    "lost_commits",
    "monitoring",
    "multi_step_jobs",
    "once_behaviours",
    "reboot_lock",
    "restored_clusters",
    "rotate",
    "run_once",
    "stalled_stdout",
    "supervisor",
    "systemd_service",
    "top",
    "transactions",
    "undecodable_values",
    "zombie_lock_holders",
];

fn main() -> std::process::ExitCode {
    sequor_test_support::harness::main(SECOND_TIER)
}

/// Tokio's attribute expands to the built-in one, whose tests this harness would silently omit.
#[test]
fn no_test_of_this_harness_uses_the_attribute_of_tokio() {
    let mut grep = std::process::Command::new("grep");
    grep.args(["-rnE", "tokio::(test)", "tests", "../benches/tests"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    assert_eq!(grep.status().unwrap().code(), Some(1), "write `#[test] async fn` instead");
}

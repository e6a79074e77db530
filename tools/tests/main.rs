//! The integration tests of the command line. They share one binary, because linking one per file takes minutes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access_control;
mod append_and_tail;
mod append_crashes;
mod append_modes;
mod append_signals;
mod backups;
mod bad_input;
mod bench;
mod broker_addresses;
mod capture;
mod certificates;
mod cli;
mod cluster;
mod cluster_wait_notice;
mod consumer_groups;
mod cron;
mod dev_cluster;
mod documented_limits;
mod extension;
mod full_disk;
mod gateway;
mod help;
mod job_crashes;
mod kv;
mod locks;
mod log_fixture;
mod membership;
mod migrate;
mod monitoring;
mod multi_step_jobs;
mod once_behaviours;
mod producers;
mod reboot_lock;
mod rotate;
mod run_once;
mod stalled_stdout;
mod supervisor;
mod systemd_service;
mod top;
mod topics;
mod trim;
mod wal;
mod zombie_lock_holders;

//! Code shared by the crates `sequor`, `sequor-gateway`, `sequor-migrate` and `sequor-lab`.
//!
//! This crate is internal, and does not depend on the broker. Data goes to stdout, and everything else to stderr.

pub mod arg_parsing;
pub mod cluster_monitor;
pub mod cluster_status;
pub mod connection;
pub mod context_file;
mod coordination_exit_codes;
pub mod exit_codes;
pub mod flag_or_env;
pub mod free_ports;
pub mod global_flags;
mod open_file_limit;
mod platform;
pub mod process_lifecycle;
pub mod record_json;
pub mod record_search;
pub mod reports;
pub mod schedules;
pub mod signals;
pub mod slow_operation_notice;
pub mod terminal;
pub mod web_ui_demo_actions;

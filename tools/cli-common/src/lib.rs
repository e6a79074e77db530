//! What the programs `sequor`, `sequor-gateway`, `sequor-migrate`, `sequor-capture` and `sequor-lab` share.
//!
//! This crate is internal, and does not depend on the broker. Data goes to stdout, and everything else to stderr.

pub mod cluster_status;
pub mod content;
pub mod context;
mod descriptors;
pub mod dev_control;
pub mod exit;
pub mod global;
pub mod interruption;
pub mod overview;
pub mod parse;
pub mod ports;
pub mod program;
mod recipe_errors;
pub mod remote;
pub mod schedules;
pub mod setting;
pub mod slow;
pub mod terminal;

//! Descriptions of the cluster's objects that the commands and the web UI share.

pub mod decode_errors;
pub mod largest_topics;
pub mod log_pins;
pub mod migrations;
pub mod topics;
pub mod transactions;

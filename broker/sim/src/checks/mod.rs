//! Checkers that verify the invariants of the brokers after each event.

pub(super) mod disk_usage;
pub(super) mod flow_control;
pub(super) mod invariants;
pub(super) mod lag_model;
pub(super) mod lost_commits;
pub(super) mod membership_history;
mod model_topic;
pub(super) mod reader_checker;
mod relocation_size;
pub(super) mod response_checker;
pub(super) mod restore;
pub(super) mod session_expiry;
pub(super) mod staging_model;
pub(super) mod topic_checker;
mod topic_model;

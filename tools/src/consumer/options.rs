//! The options of a consumer group member.

use std::{ffi::OsString, time::Duration};

/// The options with which a member processes records.
#[derive(Debug)]
pub(super) struct ConsumeOptions {
    pub(super) mode: DeliveryMode,
    /// The cluster's ID, with which a command that stores offsets elsewhere detects a restored cluster.
    pub(super) cluster_id: String,
    /// Whether to stop at the end offset that the log has when this member starts.
    pub(super) stops_at_end: bool,
    pub(super) is_partitioned: bool,
    pub(super) prefetch: PrefetchLimit,
    /// The initial state as JSON, if the group stores state.
    pub(super) initial_state: Option<String>,
    /// Number of attempts after which a record becomes a dead letter. `None` disables dead letters.
    pub(super) max_attempts: Option<u32>,
    /// How long the command may hold records without acknowledging any.
    pub(super) ack_timeout: Option<Duration>,
    /// Whether the command may leave processes running when it exits.
    pub(super) allows_orphan_processes: bool,
    /// The command that processes the records.
    pub(super) command: Vec<OsString>,
}

/// When a record counts as processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum DeliveryMode {
    /// When the command acknowledges the record. Results are in the log exactly once; side effects happen at least
    /// once.
    #[value(alias = "at-least-once")]
    ExactlyOnce,
    /// When the record is sent to the command.
    AtMostOnce,
}

/// The limit on records that are sent to the command and not yet acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct PrefetchLimit {
    /// Maximum number of unacknowledged records.
    pub(super) max_unacked_records: usize,
    /// Whether `--prefetch` was given. Otherwise the limit grows if the command waits for more records.
    pub(super) is_set_by_user: bool,
}

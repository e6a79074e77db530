//! The options of a consumer group member, and the failures after which it rejoins the group.

use std::{sync::atomic::AtomicU64, time::Duration};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::shell_quoting,
};
use sequor_client::{ConsumerError, protocol::Offset};

use crate::supervisor::WaitArgs;

/// The options with which a member processes records.
#[derive(Debug)]
pub(super) struct ConsumeOptions {
    pub(super) mode: DeliveryMode,
    /// The cluster's ID, with which a command that stores offsets elsewhere detects a restored cluster.
    pub(super) cluster_id: String,
    /// Whether to stop at the end offset that the log has when this member first joins.
    pub(super) stops_at_end: bool,
    /// With `--until-end`, the offset before which the group stops. It is set when the member first joins.
    pub(super) stop_offset: Option<Offset>,
    pub(super) session_ttl: Duration,
    pub(super) prefetch: PrefetchLimit,
    /// The initial state as JSON, if the group stores state.
    pub(super) initial_state: Option<String>,
    /// When a record becomes a dead letter. `None` disables dead letters.
    pub(super) dead_letter_policy: Option<sequor_supervisor::restart_policy::DeadLetterPolicy>,
    /// How long the command may hold records without acknowledging any.
    pub(super) ack_timeout: Option<Duration>,
    /// Whether the command may leave processes running when it exits.
    pub(super) allows_orphan_processes: bool,
    /// How long the member waits each time it joins the group.
    pub(super) join_wait: WaitArgs,
    /// Number of dead letters that this member has created since it started.
    pub(super) dead_letter_count: AtomicU64,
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

impl ConsumeOptions {
    /// Returns the error for a member whose lock was not renewed within its TTL.
    pub(super) fn session_expired_error(&self) -> CliError {
        CliExitCode::Precondition.with_message(format!(
            "the cluster received no keep-alive from this member for {}, so another member may be active. If this \
             machine is overloaded, increase --ttl",
            humantime::format_duration(self.session_ttl)
        ))
    }

    /// Returns whether the member should rejoin after this failure: it lost its membership, but neither the command nor
    /// the group has a problem. With `--until-end`, an unreachable cluster is fatal.
    pub(super) fn should_rejoin(&self, failure: &CliError) -> bool {
        match failure {
            CliError::Message { exit: CliExitCode::Unreachable, .. } => !self.stops_at_end,
            failure => {
                *failure == self.session_expired_error() || *failure == ConsumerError::Superseded.into()
            }
        }
    }
}

/// Converts a consumer error into a failure. If the group's records were trimmed, adds how to continue.
pub(super) fn consumer_failure(error: ConsumerError) -> CliError {
    let ConsumerError::Trimmed { group, .. } = &error else { return error.into() };
    let word = shell_quoting::quote_path(group.as_ref());
    CliExitCode::Error
        .with_message(format!("{error}. `sequor consumer seek {word} --skip-trimmed` skips them"))
}

//! How a member processes records, and which failures end only its time in the group.

use std::{sync::atomic::AtomicU64, time::Duration};

use sequor_client::{ConsumerError, protocol::Offset};

use sequor_cli_common::{exit::{Exit, Failure}, terminal::shell};

/// How a member processes records.
#[derive(Debug)]
pub(super) struct Way {
    pub(super) mode: Mode,
    /// Whether the group stops at the end that the log has when this member joins it.
    pub(super) until_end: bool,
    /// The group stops before this offset.
    pub(super) end: Option<Offset>,
    pub(super) ttl: Duration,
    pub(super) prefetch: Prefetch,
    /// The first state of a group that keeps one. JSON.
    pub(super) state: Option<String>,
    /// When a record is set aside, if any is.
    pub(super) set_aside: Option<sequor_supervisor::restarts::Rules>,
    /// How long the command may have records without an acknowledgement.
    pub(super) patience: Option<Duration>,
    /// How many records this run has set aside.
    pub(super) aside: AtomicU64,
}

/// When a record counts as processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Mode {
    /// When the command acknowledges it. Its results are in the log exactly once; other effects happen at least once.
    #[value(alias = "at-least-once")]
    ExactlyOnce,
    /// When the command gets it.
    AtMostOnce,
}

/// How many records the command gets before it has acknowledged earlier ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefetch {
    /// Count.
    pub(super) records: usize,
    /// Whether somebody has said so. Else a command that waits for more of them gets more.
    pub(super) is_fixed: bool,
}

impl Way {
    /// The member's lock has not been renewed for its time to live.
    pub(super) fn unheard(&self) -> Failure {
        Exit::Precondition.because(format!(
            "the cluster has not heard this member for {}, so another one can be active. If this machine is busy, a \
             longer --ttl helps",
            humantime::format_duration(self.ttl)
        ))
    }

    /// Whether only this member's time is over: neither the command has failed, nor is anything wrong with the group.
    /// If the cluster cannot be reached, who waits for an end has to hear it.
    pub(super) fn is_over(&self, failure: &Failure) -> bool {
        match failure {
            Failure::Told { exit: Exit::Unreachable, .. } => !self.until_end,
            failure => *failure == self.unheard() || *failure == ConsumerError::Superseded.into(),
        }
    }
}

/// Why a member cannot go on. If its group has lost records, also how the group goes on.
pub(super) fn stopped(error: ConsumerError) -> Failure {
    let ConsumerError::Trimmed { group, .. } = &error else { return error.into() };
    let word = shell::word(group.as_ref());
    Exit::Error.because(format!("{error}. `sequor consumer seek {word} --skip-trimmed` leaves them out"))
}

//! The retry policy for a command that fails on records: when to restart it, with how many records, and when to
//! dead-letter a record.
//!
//! ```text
//!   the command fails ──► isolate the record ──► retry the record ──► dead-letter it, unless
//!                         one record at a time,  with backoff,        too many consecutive records
//!                         then 2, 4, 8 ...       up to N times        were dead-lettered
//! ```
//!
//! If many consecutive records fail, the records are not the cause: a database is down, or the command is broken. The
//! group then stays at the current record, and retries it until the command succeeds.

use core::time::Duration;

use sequor_injected_bugs::inject_bug;

/// The initial backoff before a restart. It doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Once the record limit reaches this number, the next success removes the limit instead of doubling it.
const UNLIMITED_THRESHOLD: usize = 1000;

/// The policy for dead-lettering a record.
#[derive(Clone, Copy, Debug)]
pub struct DeadLetterPolicy {
    /// Number of failed attempts after which a record is dead-lettered.
    pub max_attempts: u32,
    /// Maximum number of consecutive records that are dead-lettered.
    pub max_consecutive: u32,
}

/// What may have caused a command to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandFailureCause {
    /// The command was killed externally, so no record is the cause.
    External,
    /// The command was processing several records. Any of them, or none, may be the cause.
    Records,
    /// The command was processing a single record, which is the likely cause.
    Record {
        /// Number of failures on this record, including this one.
        failures: u32,
        /// Number of consecutive records that were dead-lettered directly before this one.
        consecutive_dead_letters: u32,
    },
}

/// What to do after a command has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    /// Restart the command after [`RestartBackoffState::next_backoff`].
    Retry,
    /// Restart the command instead of dead-lettering the record. The record has used up its attempts, but too many
    /// consecutive records were dead-lettered, which suggests an outage.
    Outage,
    /// Dead-letter the record, then call [`RestartBackoffState::reset_backoff`].
    DeadLetter,
}

/// The restart state of a command that processes records: the backoff, and the number of records for its next process.
/// After a failure the command gets one record, to isolate a bad one; each success doubles the number.
#[derive(Debug)]
pub struct RestartBackoffState {
    max_records_per_process: usize,
    backoff: Duration,
}

impl RestartBackoffState {
    /// Creates the initial state. `has_failed` means that a previous group member already failed on the current record.
    #[must_use]
    pub fn new(has_failed: bool) -> Self {
        Self { max_records_per_process: if has_failed { 1 } else { usize::MAX }, backoff: BACKOFF_MIN }
    }

    /// Returns the maximum number of records for the next process of the command.
    #[must_use]
    pub fn max_records_per_process(&self) -> usize {
        self.max_records_per_process
    }

    /// Records that the command processed all its records. Doubles the record limit and resets the backoff.
    pub fn on_success(&mut self) {
        self.max_records_per_process = if self.max_records_per_process >= UNLIMITED_THRESHOLD {
            usize::MAX
        } else {
            self.max_records_per_process * 2
        };
        self.reset_backoff();
    }

    /// Limits the next process of the command to one record, after a failure.
    pub fn limit_to_one_record(&mut self) {
        self.max_records_per_process = 1;
    }

    /// Records that the command failed on records of the log, and returns what to do next.
    pub fn on_failure(&mut self, cause: CommandFailureCause, policy: DeadLetterPolicy) -> RestartDecision {
        if cause != CommandFailureCause::External {
            self.limit_to_one_record();
        }
        match cause {
            CommandFailureCause::Record { failures, consecutive_dead_letters: dead_letter_count }
                if failures >= policy.max_attempts =>
            {
                let is_outage = dead_letter_count >= policy.max_consecutive;
                inject_bug!(OutageDeadLettered, let is_outage = false);
                if is_outage { RestartDecision::Outage } else { RestartDecision::DeadLetter }
            }
            _ => RestartDecision::Retry,
        }
    }

    /// Returns the delay before the next restart, and doubles it for the following one.
    pub fn next_backoff(&mut self) -> Duration {
        let next = (self.backoff * 2).min(BACKOFF_MAX);
        core::mem::replace(&mut self.backoff, next)
    }

    /// Resets the backoff. Call this when the group advances to the next record.
    pub fn reset_backoff(&mut self) {
        self.backoff = BACKOFF_MIN;
    }
}

//! Formats the outcome of a scheduled run as text and as JSON.

use std::time::Duration;

use sequor_jobs::{ScheduleHistoryEntry, ScheduledRunOutcome};
use serde::Serialize;

use crate::terminal::{
    humanize::{plain_count, time},
    table::RowStyle,
};

/// The JSON output for the outcome of a scheduled run.
#[derive(Debug, Default, Serialize)]
pub struct RunOutcomeJson {
    /// The fire time, in milliseconds since 1970.
    pub fire_time_ms: i64,
    /// `ran`, `stopped`, `interrupted`, `skipped` or `expired`, in some cases followed by a reason.
    pub outcome: String,
    /// The worker that started the command, if one did.
    pub worker: Option<String>,
    /// The exit code, if the command exited.
    pub code: Option<i32>,
    /// How long the command ran, in milliseconds.
    pub duration_ms: Option<u64>,
    /// The last line that a failed command printed.
    pub last_line: Option<String>,
    /// Number of earlier attempts that were interrupted because their worker died.
    pub interruptions: u32,
}

impl RunOutcomeJson {
    /// Builds the JSON output for a finished scheduled run.
    pub fn new(past: &ScheduleHistoryEntry) -> Self {
        let ended = |outcome: &str| Self {
            fire_time_ms: past.fire_time_ms,
            outcome: outcome.to_owned(),
            ..Self::default()
        };
        match &past.outcome {
            ScheduledRunOutcome::Ran { worker, code, took_ms, last_line, interruptions } => Self {
                worker: Some(worker.clone()),
                code: Some(*code),
                duration_ms: Some(*took_ms),
                last_line: (!last_line.is_empty()).then(|| last_line.clone()),
                interruptions: *interruptions,
                ..ended("ran")
            },
            ScheduledRunOutcome::Stopped { worker, reason, took_ms } => {
                let (worker, took_ms) = (Some(worker.clone()), Some(*took_ms));
                Self { worker, duration_ms: took_ms, ..ended(&format!("stopped: {reason}")) }
            }
            ScheduledRunOutcome::Interrupted { worker } => {
                Self { worker: Some(worker.clone()), ..ended("interrupted") }
            }
            ScheduledRunOutcome::Overlapped => {
                ended("skipped: the previous run was still running or pending")
            }
            ScheduledRunOutcome::Late => ended("skipped: no worker was running"),
            ScheduledRunOutcome::Unclaimed { full } if full.is_empty() => {
                ended("skipped: no worker claimed it in time")
            }
            ScheduledRunOutcome::Unclaimed { full } => {
                ended(&format!("skipped: {}", at_capacity_message(full)))
            }
            ScheduledRunOutcome::Paused => ended("skipped: paused"),
            ScheduledRunOutcome::Expired { rejected_by } => {
                ended(&format!("expired: the command is not allowed on {}", rejected_by.join("; ")))
            }
        }
    }

    /// Describes the run's outcome, including the exit code and any attempts whose worker died.
    pub fn describe(&self) -> String {
        let mut words = self.outcome.clone();
        if let Some(code) = self.code.filter(|code| *code != 0) {
            words += &format!(", exit code {code}");
        }
        if self.interruptions > 0 {
            words += &format!(", after {}", plain_count(self.interruptions.into(), "interruption"));
        }
        words
    }

    /// Returns the color of the outcome's table row.
    pub fn row_style(&self) -> RowStyle {
        match self.code {
            Some(0) => RowStyle::Plain,
            None if self.outcome.starts_with("skipped") => RowStyle::Faint,
            _ => RowStyle::Bad,
        }
    }

    /// Formats the run's duration. Returns an empty string if it is unknown.
    pub fn format_duration(&self) -> String {
        self.duration_ms.map(|took| time(Duration::from_millis(took))).unwrap_or_default()
    }
}

/// Returns the message for workers that cannot claim a run because they are at capacity.
pub(super) fn at_capacity_message(workers: &[String]) -> String {
    format!("--max-commands is reached on {}", workers.join("; "))
}

//! Formats the outcome of a scheduled run as text and as JSON.

use std::time::Duration;

use sequor_jobs::{ScheduleHistoryEntry, ScheduledRunOutcome, SkipReason};
use serde::Serialize;

use crate::terminal::{humanize::format_elapsed, table::RowStyle};

/// The JSON output for the outcome of a scheduled run.
#[derive(Debug, Default, Serialize)]
pub struct RunOutcomeJson {
    /// The fire time, in milliseconds since 1970.
    pub fire_time_ms: i64,
    /// `done`, `failed`, `unknown`, `skipped` or `pending`.
    pub outcome: &'static str,
    /// Why the run is not done. After a failure, it has the exit code and the command's last output.
    pub reason: Option<String>,
    /// The worker that last started the command, if one did.
    pub worker: Option<String>,
    /// How long the last attempt ran, in milliseconds.
    pub duration_ms: Option<u64>,
    /// Number of times that the command was started.
    pub attempts: u32,
}

impl RunOutcomeJson {
    /// Builds the JSON output for a finished scheduled run.
    pub fn new(past: &ScheduleHistoryEntry) -> Self {
        let fire_time_ms = past.fire_time_ms;
        match &past.outcome {
            ScheduledRunOutcome::Started(task) => Self {
                fire_time_ms,
                outcome: task.state.as_str(),
                reason: task.state.reason().map(str::to_owned),
                worker: Some(task.worker.clone()),
                duration_ms: task
                    .last_attempt_duration
                    .and_then(|duration| duration.as_millis().try_into().ok()),
                attempts: task.attempt_count,
            },
            ScheduledRunOutcome::Skipped(reason) => Self {
                fire_time_ms,
                outcome: "skipped",
                reason: Some(describe_skip(reason)),
                ..Self::default()
            },
        }
    }

    /// Returns the outcome, and the number of attempts if there were several.
    pub fn outcome_with_attempts(&self) -> String {
        if self.attempts > 1 {
            format!("{} after {} attempts", self.outcome, self.attempts)
        } else {
            self.outcome.to_owned()
        }
    }

    /// Describes the outcome, including its reason.
    pub fn describe(&self) -> String {
        self.outcome_with_attempts()
            + &self.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default()
    }

    /// Returns the color of the outcome's table row.
    pub fn row_style(&self) -> RowStyle {
        match self.outcome {
            "done" => RowStyle::Plain,
            "skipped" => RowStyle::Faint,
            _ => RowStyle::Bad,
        }
    }

    /// Formats the run's duration. Returns an empty string if it is unknown.
    pub fn format_duration(&self) -> String {
        self.duration_ms.map(|took| format_elapsed(Duration::from_millis(took))).unwrap_or_default()
    }
}

fn describe_skip(reason: &SkipReason) -> String {
    match reason {
        SkipReason::Overlapped => "the previous run was still running or pending".to_owned(),
        SkipReason::Late => "no worker was running".to_owned(),
        SkipReason::Paused => "paused".to_owned(),
        SkipReason::Cancelled => "a user cancelled it".to_owned(),
        SkipReason::Unclaimed { full } if full.is_empty() => "no worker claimed it in time".to_owned(),
        SkipReason::Unclaimed { full } => at_capacity_message(full),
        SkipReason::Expired { rejected_by } => {
            format!("it expired: the command is not allowed on {}", rejected_by.join("; "))
        }
    }
}

/// Returns the message for workers that cannot claim a run because they are at capacity.
pub(super) fn at_capacity_message(workers: &[String]) -> String {
    format!("--max-commands is reached on {}", workers.join("; "))
}

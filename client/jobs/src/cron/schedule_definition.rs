//! The definition of a cron schedule: a command, its cron expression, and the policies for missed, overlapping and
//! failed runs.

use std::time::Duration;

use sequor_client::{protocol::ClusterId, stored::StoredValue};
use serde::{Deserialize, Serialize};

use super::{
    SkipReason,
    cron_expr::{CronExpr, CronExprError},
};
use crate::RetryOptions;

/// A fire time is late if the scheduler has not handled it within this many milliseconds.
pub(super) const LATE_THRESHOLD_MS: i64 = 60_000;

/// The policy for fire times that were missed because no worker was running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MissedRunPolicy {
    /// Skip all missed runs.
    None,
    /// Execute only the most recent missed run.
    #[default]
    Last,
    /// Execute all missed runs. Later runs are not skipped either: [`OverlappingRunPolicy::Skip`] acts as
    /// [`OverlappingRunPolicy::Wait`].
    All,
}

/// The policy for a fire time at which the previous run is still executing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverlappingRunPolicy {
    /// Skip the new run.
    #[default]
    Skip,
    /// Start the new run when the previous run has finished.
    Wait,
    /// Execute both runs concurrently.
    Allow,
}

/// The reason why a schedule is paused. A paused schedule skips its runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseReason {
    /// A user paused the schedule.
    Manual,
    /// The cluster was restored, so it is unknown which runs were executed since the backup.
    Restored,
}

/// A cron schedule: a command, when it fires, and the policies for missed, overlapping and interrupted runs.
///
/// ```
/// use sequor_jobs::{OverlappingRunPolicy, Schedule};
///
/// let mut report = Schedule::new("30 2 * * *", ["/bin/report", "--daily"]);
/// report.overlap = OverlappingRunPolicy::Wait;
/// assert_eq!(report.zone, "UTC");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Schedule {
    /// The cron expression, with five fields: see [`CronExpr`].
    pub calendar: String,
    /// The time zone, such as `Europe/Berlin`.
    pub zone: String,
    /// The command and its arguments.
    pub command: Vec<String>,
    /// The policy for missed fire times.
    pub catch_up: MissedRunPolicy,
    /// The policy for a fire time at which the previous run is still executing.
    pub overlap: OverlappingRunPolicy,
    /// When the command may run again after a failure or an interruption.
    pub retry: RetryOptions,
    /// The maximum duration of an attempt or a check. The worker stops a command that exceeds it.
    pub timeout: Option<Duration>,
    /// Whether a run ends when the command's own process exits, even if processes that it started keep running.
    pub leave_running: bool,
    /// Why the schedule is paused, or `None` if it is active.
    pub pause: Option<PauseReason>,
    /// The next fire time, as Unix time in milliseconds. It is stored in a key of its own.
    #[serde(skip)]
    pub next_ms: i64,
    /// The cluster that the schedule belongs to. In any other cluster, such as a restored one, the schedule is paused.
    pub cluster: ClusterId,
}

impl StoredValue for Schedule {
    const FORMAT: u8 = 1;
}

impl Schedule {
    /// Creates a schedule in UTC with the default policies.
    pub fn new(calendar: impl Into<String>, command: impl IntoIterator<Item: Into<String>>) -> Self {
        Self {
            calendar: calendar.into(),
            zone: "UTC".to_owned(),
            command: command.into_iter().map(Into::into).collect(),
            catch_up: MissedRunPolicy::default(),
            overlap: OverlappingRunPolicy::default(),
            retry: RetryOptions::default(),
            timeout: None,
            leave_running: false,
            pause: None,
            next_ms: 0,
            cluster: ClusterId::default(),
        }
    }

    /// Adapts a stored schedule to `cluster`. A schedule from another cluster was restored from a backup, and is
    /// paused.
    pub(super) fn for_cluster(mut self, cluster: ClusterId) -> Self {
        if self.cluster != cluster {
            self.pause.get_or_insert(PauseReason::Restored);
        }
        Self { cluster, ..self }
    }

    /// Returns the reason to skip a fire time, or `None` to execute it. `self.next_ms` must already be the following
    /// fire time. `is_busy` means that an earlier run has no outcome yet.
    pub(super) fn skip_reason(&self, fire_time_ms: i64, now_ms: i64, is_busy: bool) -> Option<SkipReason> {
        let is_late = now_ms - fire_time_ms > LATE_THRESHOLD_MS;
        let is_last = self.next_ms > now_ms;
        match (self.catch_up, self.overlap) {
            _ if self.pause.is_some() => Some(SkipReason::Paused),
            (MissedRunPolicy::All, _) => None,
            // The scheduler is late and cannot tell whether a run was executing at the fire time. So do not skip this
            // run; it waits for the previous one.
            (MissedRunPolicy::Last, _) if is_late && is_last => None,
            _ if is_late => Some(SkipReason::Late),
            (_, OverlappingRunPolicy::Skip) if is_busy => Some(SkipReason::Overlapped),
            _ => None,
        }
    }

    /// Returns whether to skip a run that no worker has claimed yet. `self.next_ms` must already be the following fire
    /// time.
    pub(super) fn should_skip_unclaimed(&self, fire_time_ms: i64, now_ms: i64) -> bool {
        let has_newer = self.next_ms <= now_ms;
        match (self.catch_up, self.overlap) {
            (MissedRunPolicy::All, _) | (_, OverlappingRunPolicy::Wait | OverlappingRunPolicy::Allow) => {
                false
            }
            (MissedRunPolicy::None, OverlappingRunPolicy::Skip) => {
                has_newer || now_ms - fire_time_ms > LATE_THRESHOLD_MS
            }
            (MissedRunPolicy::Last, OverlappingRunPolicy::Skip) => has_newer,
        }
    }

    /// Returns the last fire time at or before `until_ms`, if any.
    pub(super) fn last_fire_time(&self, until_ms: i64) -> Result<Option<i64>, CronExprError> {
        Ok(CronExpr::new(&self.calendar, &self.zone)?.last_fire_time(until_ms))
    }

    /// Returns whether the schedule fires at `at_ms`. This can be false for the stored next fire time, if its writer
    /// had different time zone data.
    pub(super) fn fires_at(&self, at_ms: i64) -> bool {
        self.first_fire_time_after(at_ms - 1) == Ok(at_ms)
    }

    /// Returns the fire time that follows the stored fire time `fire_time_ms`.
    ///
    /// If the time zone data has changed, the stored occurrence can reappear at a slightly later time. That duplicate
    /// is skipped, so that the occurrence does not fire twice.
    pub(super) fn next_occurrence(&self, fire_time_ms: i64) -> Result<i64, CronExprError> {
        let next_ms = self.first_fire_time_after(fire_time_ms)?;
        let is_same = !self.fires_at(fire_time_ms)
            && self
                .last_fire_time(fire_time_ms)?
                .is_none_or(|last_ms| next_ms - fire_time_ms < fire_time_ms - last_ms);
        if is_same { self.first_fire_time_after(next_ms) } else { Ok(next_ms) }
    }

    /// Returns the first fire time after `after_ms`.
    pub(super) fn first_fire_time_after(&self, after_ms: i64) -> Result<i64, CronExprError> {
        let calendar = CronExpr::new(&self.calendar, &self.zone)?;
        calendar
            .first_fire_time_after(after_ms)
            .ok_or_else(|| CronExprError::NeverFires(self.calendar.clone()))
    }
}

//! Finds a time in a log whose wall-clock times can be wrong.
//!
//! Log time advances no faster than real time, so the clock at the end of a backup gives an upper bound for the real
//! time of each entry. An entry with a later time is *postdated*: the clocks were ahead, and the search ignores its
//! time. If the remaining times do not determine the point, the search fails.

use sequor_protocol::{ClockStatus, backup::BackupMetadata};

use super::RestoreFailure;

/// Log time may gain one millisecond on the wall clock in this many. NTP corrects at most half of that.
const DRIFT_PERIOD_MS: u64 = 1000;

/// Returns the latest real time of a postdated entry, or `None` if its wall-clock time is plausible.
pub(super) fn corrected_time_ms(
    backup: Option<&BackupMetadata>,
    wall_ms: u64,
    log_time_ms: u64,
) -> Option<u64> {
    let backup = backup?;
    let age_ms = backup.log_time_ms.saturating_sub(log_time_ms);
    let latest_ms = backup.started_ms.saturating_sub(age_ms);
    let tolerance_ms = ClockStatus::SKEW_THRESHOLD_MS + age_ms / DRIFT_PERIOD_MS;
    (wall_ms.saturating_sub(latest_ms) > tolerance_ms).then_some(latest_ms)
}

/// The search for the first entry at or after a time. It must see all entries, also those after that one.
pub(super) struct TimeSearch {
    target_ms: u64,
    backup: Option<BackupMetadata>,
    /// The highest plausible time so far.
    highest_ms: u64,
    /// The log time of the previous entry, if it is postdated.
    postdated_log_time_ms: Option<u64>,
}

impl TimeSearch {
    pub(super) fn new(target_ms: u64, backup: Option<BackupMetadata>) -> Self {
        Self { target_ms, backup, highest_ms: 0, postdated_log_time_ms: None }
    }

    /// Records the times of the next entry, and returns whether its wall-clock time is plausible.
    pub(super) fn observe(&mut self, wall_ms: u64, log_time_ms: u64) -> Result<bool, RestoreFailure> {
        if corrected_time_ms(self.backup.as_ref(), wall_ms, log_time_ms).is_some() {
            self.postdated_log_time_ms = Some(log_time_ms);
            return Ok(false);
        }

        let postdated = self.postdated_log_time_ms.take();
        let is_ambiguous = if self.highest_ms >= self.target_ms {
            // The clocks were set back, and pass the target a second time.
            wall_ms < self.target_ms && self.highest_ms - wall_ms > ClockStatus::SKEW_THRESHOLD_MS
        } else {
            // The previous entry may have been written before or after the target.
            postdated.is_some_and(|at_ms| {
                wall_ms.saturating_sub(log_time_ms.saturating_sub(at_ms)) >= self.target_ms
            })
        };
        self.highest_ms = self.highest_ms.max(wall_ms);
        if is_ambiguous {
            Err(RestoreFailure::AmbiguousTime { requested_ms: self.target_ms })
        } else {
            Ok(true)
        }
    }

    /// Checks the time between the last entry and the end of the backup.
    pub(super) fn finish(mut self) -> Result<(), RestoreFailure> {
        let Some(backup) = self.backup else { return Ok(()) };
        self.observe(backup.started_ms, backup.log_time_ms).map(drop)
    }
}

//! The retry policy for a processor that fails on records: when to start the next attempt, and with how many records.
//!
//! ```text
//!   the attempt fails ──► isolate the record ──► retry the record ──► dead-letter it, unless
//!                         one record at a time,  with backoff,        too many consecutive records
//!                         then 2, 4, 8 ...       up to N times        were dead-lettered
//! ```
//!
//! If many consecutive records fail, the records are not the cause: a database is down, or the processor is broken. The
//! group then stays at the current record, and retries it until it succeeds.

use std::time::Duration;

use sequor_injected_bugs::inject_bug;

/// Once the record limit reaches this number, the next success removes the limit instead of doubling it.
const UNLIMITED_THRESHOLD_RECORDS: usize = 1000;

#[derive(Clone, Copy, Debug)]
pub(super) struct RetryPolicy {
    /// Number of failed attempts after which a record is dead-lettered. `None` disables retries.
    pub(super) max_attempts: Option<u32>,
    pub(super) max_consecutive_dead_letters: u32,
    pub(super) initial_backoff: Duration,
    pub(super) max_backoff: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            max_attempts: None,
            max_consecutive_dead_letters: 10,
            initial_backoff: Duration::from_millis(500),
            max_backoff: Duration::from_secs(60),
        }
    }
}

impl RetryPolicy {
    /// Returns whether this many consecutive dead letters suggest an outage, so that no other may follow.
    pub(super) fn suspects_outage(&self, consecutive_dead_letters: u32) -> bool {
        inject_bug!(OutageDeadLettered, return false);
        consecutive_dead_letters >= self.max_consecutive_dead_letters
    }

    /// Returns the delay before the next attempt, if `earlier_retries` have made no progress.
    pub(super) fn backoff(&self, earlier_retries: u32) -> Duration {
        self.initial_backoff.saturating_mul(2_u32.saturating_pow(earlier_retries)).min(self.max_backoff)
    }
}

/// The maximum number of records for the next attempt. It is one after a failure, to isolate a bad record.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordLimit(pub(super) usize);

impl RecordLimit {
    pub(super) const ONE: Self = Self(1);
    pub(super) const UNLIMITED: Self = Self(usize::MAX);

    /// Doubles the limit after a successful attempt.
    pub(super) fn grow(&mut self) {
        *self = if self.0 >= UNLIMITED_THRESHOLD_RECORDS { Self::UNLIMITED } else { Self(2 * self.0) };
    }
}

//! Decides when work may run again after an attempt with an unknown outcome.
//!
//! ```text
//!   the caller has            before the work runs again
//!   a check                   check ── wait for the rest of the grace period ── check ── run
//!   declared repeats safe     run
//!   neither                   an operator resolves the outcome
//! ```
//!
//! A request of a failed attempt can still take effect later. The answer "not done" is therefore never stored. It
//! counts only if the check started after the grace period, and only for the attempt that follows immediately.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

/// Longer grace periods are shortened to this one, so that their end is a valid instant.
const GRACE_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The delay between retries stops doubling here.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// What a caller has declared about repeating its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetryPolicy {
    /// Whether the caller has a check that reports if the work took effect.
    pub has_check: bool,
    /// Whether the work is safe to repeat after any failure, including a crash. A check takes precedence.
    pub retries_any_failure: bool,
    /// How long after the end of an attempt its effect can still arrive. Default: 30 s.
    pub grace_period: Duration,
    /// How often one call repeats failed work, provided that the other fields permit it. Default: 0.
    pub retries_max: u32,
    /// The delay before the first retry. It doubles with each retry, up to an hour. Default: 1 s.
    pub initial_backoff: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            has_check: false,
            retries_any_failure: false,
            grace_period: Duration::from_secs(30),
            retries_max: 0,
            initial_backoff: Duration::from_secs(1),
        }
    }
}

/// One step of a plan to run work again. The caller follows the plan for as long as the check reports "not done".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryStep {
    /// Run the check.
    Check,
    /// Wait until the grace period ends at this instant.
    WaitUntil(Instant),
    /// Run the work.
    Run,
}

impl RetryPolicy {
    /// Returns whether only an operator can continue after an unknown outcome.
    pub(crate) fn needs_manual_resolution(&self) -> bool {
        !self.has_check && !self.retries_any_failure
    }

    /// Uses up one retry, and returns the delay before it. Returns `None` if no retry is left.
    pub(super) fn take_retry_delay(&mut self) -> Option<Duration> {
        self.retries_max = self.retries_max.checked_sub(1)?;
        let delay = self.initial_backoff;
        self.initial_backoff = delay.saturating_mul(2).min(BACKOFF_MAX);
        Some(delay)
    }

    /// Returns whether a failure is known to permit another attempt. `is_declared_safe` says whether the caller has
    /// declared this particular failure safe. Every other failure leaves the outcome unknown.
    pub(super) fn is_safe_failure(&self, is_declared_safe: bool) -> bool {
        is_declared_safe || self.retries_any_failure && !self.has_check
    }

    /// Returns the plan after a safe failure.
    pub(super) fn plan_after_safe_failure(&self) -> VecDeque<RetryStep> {
        self.has_check.then_some(RetryStep::Check).into_iter().chain([RetryStep::Run]).collect()
    }

    /// Returns the plan after an attempt with an unknown outcome that ended at `ended_ms`. Both times are cluster
    /// times ([`Client::time_ms`](sequor_client::Client::time_ms)). The plan is empty if only an operator can continue.
    pub(super) fn plan_after_unknown(&self, ended_ms: i64, now_ms: i64) -> VecDeque<RetryStep> {
        if self.needs_manual_resolution() {
            return VecDeque::new();
        }
        if !self.has_check {
            return [RetryStep::Run].into();
        }

        let elapsed = Duration::from_millis(now_ms.saturating_sub(ended_ms).try_into().unwrap_or(0));
        match self.grace_period.min(GRACE_MAX).saturating_sub(elapsed) {
            Duration::ZERO => [RetryStep::Check, RetryStep::Run].into(),
            // The first check only avoids the wait if the effect has already arrived.
            rest => {
                let wait = RetryStep::WaitUntil(Instant::now() + rest);
                [RetryStep::Check, wait, RetryStep::Check, RetryStep::Run].into()
            }
        }
    }
}

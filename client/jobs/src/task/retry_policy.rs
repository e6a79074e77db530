//! Decides when work may run again after an attempt with an unknown outcome. Tasks and job steps share these rules.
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

/// The default of [`RetryPolicy::grace`].
pub const DEFAULT_GRACE: Duration = Duration::from_secs(30);
/// Longer grace periods are shortened to this one, so that their end is a valid instant.
const GRACE_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// What a caller has declared about repeating its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Whether the caller has a check that reports if the work took effect.
    pub has_check: bool,
    /// Whether the work is safe to repeat after any failure, including a crash. A check takes precedence.
    pub retries_any: bool,
    /// How long after the end of an attempt its effect can still arrive.
    pub grace: Duration,
}

/// One step of a plan to run work again. The caller follows the plan for as long as the check reports "not done".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryStep {
    /// Run the check.
    Check,
    /// Wait until the grace period ends at this instant.
    WaitUntil(Instant),
    /// Run the work.
    Run,
}

impl RetryPolicy {
    /// Returns whether a failure is known to permit another attempt. `is_declared_safe` says whether the caller has
    /// declared this particular failure safe. Every other failure leaves the outcome unknown.
    #[must_use]
    pub fn is_safe_failure(&self, is_declared_safe: bool) -> bool {
        is_declared_safe || self.retries_any && !self.has_check
    }

    /// Returns the plan after a safe failure.
    #[must_use]
    pub fn plan_after_safe_failure(&self) -> VecDeque<RetryStep> {
        self.has_check.then_some(RetryStep::Check).into_iter().chain([RetryStep::Run]).collect()
    }

    /// Returns the plan after an attempt with an unknown outcome that ended at `ended_ms`. Both times are cluster
    /// times ([`Client::time_ms`](sequor_client::Client::time_ms)). The plan is empty if only an operator can continue.
    #[must_use]
    pub fn plan_after_unknown(&self, ended_ms: i64, now_ms: i64) -> VecDeque<RetryStep> {
        if !self.has_check {
            return self.retries_any.then_some(RetryStep::Run).into_iter().collect();
        }
        let elapsed = Duration::from_millis(now_ms.saturating_sub(ended_ms).try_into().unwrap_or(0));
        match self.grace.min(GRACE_MAX).saturating_sub(elapsed) {
            Duration::ZERO => [RetryStep::Check, RetryStep::Run].into(),
            // The first check only avoids the wait if the effect has already arrived.
            rest => {
                let wait = RetryStep::WaitUntil(Instant::now() + rest);
                [RetryStep::Check, wait, RetryStep::Check, RetryStep::Run].into()
            }
        }
    }
}

//! A rate limiter for the chaos test's writers: either records per second, or a budget of records between two faults.
//!
//! Without a limit, a fast machine would write most of its records before the first fault. The writers share the budget
//! on a first-come, first-served basis.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::{sync::Notify, time::timeout};

/// Maximum wait before a writer checks the budget again. A grant wakes only the writers that are already waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Burst size of the rate limit, in seconds' worth of records.
const BURST_SECONDS: f64 = 0.5;

/// A token bucket of records that is refilled at a fixed rate or by explicit grants.
#[derive(Debug)]
pub(super) struct RateLimiter {
    state: Mutex<TokenBucketState>,
    budget_changed: Notify,
}

#[derive(Debug)]
struct TokenBucketState {
    tokens: f64,
    /// The rate in records per second, and the time of the last refill.
    rate_and_last_refill: Option<(f64, Instant)>,
    is_stopped: bool,
}

impl RateLimiter {
    /// Creates a limiter with a rate in records per second. Without a rate, only grants allow writes.
    pub(super) fn new(rate_and_last_refill: Option<u64>) -> Self {
        let rate_and_last_refill =
            rate_and_last_refill.map(|rate_and_last_refill| (rate_and_last_refill as f64, Instant::now()));
        Self {
            state: Mutex::new(TokenBucketState { tokens: 0.0, rate_and_last_refill, is_stopped: false }),
            budget_changed: Notify::new(),
        }
    }

    /// Adds `records` to the budget.
    pub(super) fn add_budget(&self, records: u64) {
        self.state().tokens += records as f64;
        self.budget_changed.notify_waiters();
    }

    /// Denies all further writes.
    pub(super) fn stop(&self) {
        self.state().is_stopped = true;
        self.budget_changed.notify_waiters();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state().is_stopped
    }

    /// Takes `records` from the budget unless the budget is exhausted, and returns whether it did. With a fixed rate,
    /// the budget can go negative. With grants it stops at zero, because the deficit could use up the whole next grant.
    pub(super) fn try_take(&self, records: u64) -> bool {
        let mut state = self.state();
        if let Some((rate, since)) = &mut state.rate_and_last_refill {
            let now = Instant::now();
            let more = *rate * (now - *since).as_secs_f64();
            let max = *rate * BURST_SECONDS;
            *since = now;
            state.tokens = (state.tokens + more).min(max);
        }

        let allowed = !state.is_stopped && state.tokens > 0.0;
        if allowed {
            let floor = if state.rate_and_last_refill.is_some() { f64::MIN } else { 0.0 };
            state.tokens = (state.tokens - records as f64).max(floor);
        }
        allowed
    }

    /// Waits until the budget may have changed, or the limiter is stopped.
    pub(super) async fn wait_for_budget_change(&self) {
        // A timeout is fine: the caller checks the budget again either way.
        let _either = timeout(POLL_INTERVAL, self.budget_changed.notified()).await;
    }

    fn state(&self) -> MutexGuard<'_, TokenBucketState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn granted_budget_is_consumed_once() {
        let limiter = RateLimiter::new(None);
        assert!(!limiter.try_take(1));
        limiter.add_budget(5);
        assert!(limiter.try_take(4) && limiter.try_take(4), "a take succeeds while any budget is left");
        assert!(!limiter.try_take(1));
        limiter.add_budget(10);
        limiter.stop();
        assert!(!limiter.try_take(1) && limiter.is_stopped());
    }

    #[test]
    fn burst_is_capped() {
        let limiter = RateLimiter::new(Some(1_000_000_000));
        std::thread::sleep(Duration::from_millis(1));
        assert!(limiter.try_take(1));
        assert!(limiter.state().tokens <= 1e9 * BURST_SECONDS);
    }
}

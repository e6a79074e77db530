//! Measures how long event-loop iterations take, and which activity takes most of the time.
//!
//! The thread that evaluates requests also sends the heartbeats, so a slow iteration is the first thing an operator
//! must know about. The core has no clock: it only reports its next activity ([`OperationStartCallback`]), and this
//! module takes the time. Peer messages are handled between two iterations, and count towards the next one.

use std::{
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

use super::histogram::Histogram;
use crate::{core::OperationStartCallback, io::limits::SLOW_ITERATION_LOG_INTERVAL};

/// Times the event-loop iterations of the broker's thread, and logs slow ones.
#[derive(Debug)]
pub(in crate::io) struct LoopTimer(Mutex<LoopTimerState>);

#[derive(Debug)]
struct LoopTimerState {
    /// The current activity, and when it started.
    current_activity: Option<(&'static str, Instant)>,
    /// The time spent on each activity since the last iteration ended.
    activity_durations: Vec<(&'static str, Duration)>,
    /// CPU time of the thread when the last iteration ended.
    last_cpu_time: Duration,
    histogram: Histogram,
    last_warning_at: Option<Instant>,
    /// Number of slow iterations whose warning was suppressed.
    suppressed_warning_count: u64,
}

impl LoopTimerState {
    fn switch_activity(&mut self, activity: Option<&'static str>) {
        let now = Instant::now();
        if let Some((activity, since)) =
            mem::replace(&mut self.current_activity, activity.map(|activity| (activity, now)))
        {
            let took = now - since;
            match self.activity_durations.iter_mut().find(|(durations, _)| *durations == activity) {
                Some((_, sum)) => *sum += took,
                None => self.activity_durations.push((activity, took)),
            }
        }
    }
}

impl OperationStartCallback for LoopTimer {
    fn on_operation_start(&self, activity: &'static str) {
        let mut state = self.lock_state();
        if state.current_activity.is_none_or(|(now, _)| now != activity) {
            state.switch_activity(Some(activity));
        }
    }
}

impl LoopTimer {
    pub(in crate::io) fn new() -> Self {
        Self(Mutex::new(LoopTimerState {
            current_activity: None,
            activity_durations: Vec::new(),
            last_cpu_time: thread_cpu_time(),
            histogram: Histogram::default(),
            last_warning_at: None,
            suppressed_warning_count: 0,
        }))
    }

    /// Locks the state. Only the broker's thread does so, so this never blocks.
    fn lock_state(&self) -> MutexGuard<'_, LoopTimerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops the timer until the next activity, so that idle time and other tasks are not counted.
    pub(in crate::io) fn pause(&self) {
        self.lock_state().switch_activity(None);
    }

    /// Ends an iteration. Logs a rate-limited warning if it took longer than the heartbeat interval.
    pub(in crate::io) fn end_iteration(&self, heartbeat: Duration) {
        let mut state = self.lock_state();
        state.switch_activity(None);
        let took: Duration = state.activity_durations.iter().map(|(_, took)| *took).sum();
        let slowest = state.activity_durations.drain(..).max_by_key(|(_, took)| *took);
        state.histogram.record(took);

        let cpu_time = thread_cpu_time();
        let before = mem::replace(&mut state.last_cpu_time, cpu_time);
        let Some((slowest, slowest_time)) = slowest.filter(|_| took > heartbeat) else { return };
        if state
            .last_warning_at
            .is_some_and(|last_logged| last_logged.elapsed() < SLOW_ITERATION_LOG_INTERVAL)
        {
            state.suppressed_warning_count += 1;
            return;
        }

        state.last_warning_at = Some(Instant::now());
        let suppressed = mem::take(&mut state.suppressed_warning_count);
        let ms = took.as_millis();
        let cpu_ms = cpu_time.saturating_sub(before).min(took).as_millis();
        if cpu_ms < ms / 2 {
            tracing::warn!(
                ms,
                cpu_ms,
                suppressed,
                "this broker is waiting for CPU or memory, which delays its heartbeats; the election timeout is \
                 extended"
            );
        } else {
            let slowest_ms = slowest_time.as_millis();
            tracing::warn!(
                ms,
                slowest,
                slowest_ms,
                suppressed,
                "an event-loop iteration took longer than the heartbeat interval"
            );
        }
    }

    /// Returns the histogram of iteration durations.
    pub(in crate::io) fn histogram(&self) -> Histogram {
        self.lock_state().histogram
    }
}

/// Returns the CPU time of the current thread.
fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iteration_includes_all_activities_since_the_previous_one() {
        let timer = LoopTimer::new();
        for activity in ["a", "a", "b", "a"] {
            timer.on_operation_start(activity);
        }
        timer.pause();
        let durations: Vec<_> =
            timer.lock_state().activity_durations.iter().map(|(activity, _)| *activity).collect();
        assert_eq!(durations, ["a", "b"]);

        timer.end_iteration(Duration::ZERO);
        timer.end_iteration(Duration::ZERO);
        assert_eq!(timer.histogram().count, 2);
        let state = timer.lock_state();
        assert!(state.last_warning_at.is_some() && state.activity_durations.is_empty());
        assert_eq!(state.suppressed_warning_count, 0, "the second iteration did nothing");
    }
}

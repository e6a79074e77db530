//! Limits how often the event loop runs while many clients write.
//!
//! Requests from separate clients arrive one datagram at a time. A leader that runs an iteration for each of them
//! proposes small entries, and all brokers spend half of their CPU time on wake-ups, fsyncs and Raft messages. Under
//! such a load the broker's thread therefore works in rounds, like a network card with interrupt moderation:
//!
//! ```text
//!   iteration ─► send its output ─► sleep for the rest of the interval ─► read all datagrams ─► iteration
//! ```
//!
//! The thread sleeps only when no task can run. The interval is short compared with the time between two writes of one
//! client, and there is none unless it gathers several writes. PostgreSQL's `commit_delay` has a similar condition.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use tokio::{sync::Notify, time::timeout_at};

use crate::core::StreamId;

/// The minimum time over which the load is measured.
const WINDOW: Duration = Duration::from_millis(50);
/// The interval between iterations is at most the mean time between two writes of a client, divided by this number.
const WRITE_PERIOD_DIVISOR: f64 = 8.0;
/// The minimum number of writes that must arrive in one interval.
const GATHERED_WRITES_MIN: f64 = 8.0;
/// The maximum number of request bytes that may arrive in one interval. They wait in the socket's receive buffer,
/// which has 208 KiB with Linux's default limit.
const GATHERED_BYTES_MAX: f64 = 65_536.0;

/// The writes that have arrived in one window.
#[derive(Debug, Default)]
struct WriteLoad {
    /// A client sends its small writes on one stream, so the streams count the clients.
    streams: BTreeSet<StreamId>,
    write_count: u64,
    bytes: usize,
}

impl WriteLoad {
    /// Returns the interval between iterations for this load, which has arrived within `window`.
    fn iteration_interval(&self, window: Duration, interval_max: Duration) -> Duration {
        let writes = self.write_count.max(1) as f64;
        let by_clients = self.streams.len() as f64 / writes / WRITE_PERIOD_DIVISOR;
        let by_bytes = GATHERED_BYTES_MAX / self.bytes.max(1) as f64;
        let share_of_window = by_clients.min(by_bytes).min(interval_max.div_duration_f64(window));
        if share_of_window * writes < GATHERED_WRITES_MIN {
            Duration::ZERO
        } else {
            window.mul_f64(share_of_window)
        }
    }
}

#[derive(Debug)]
struct PacerState {
    load: WriteLoad,
    window_start: Instant,
    /// The minimum time between two iterations, according to the previous window. Zero turns pacing off.
    interval: Duration,
    last_iteration: Instant,
    /// Whether the runtime was last idle after the interval had ended. It has then read all datagrams of the interval.
    was_idle_after_interval: bool,
}

/// Paces the event-loop iterations of one broker.
#[derive(Debug)]
pub(crate) struct IterationPacer {
    interval_max: Duration,
    lock_state: Mutex<PacerState>,
    runtime_idle: Notify,
}

impl IterationPacer {
    /// Creates a pacer whose interval never exceeds `interval_max`.
    pub(super) fn new(interval_max: Duration) -> Self {
        let now = Instant::now();
        let state = PacerState {
            load: WriteLoad::default(),
            window_start: now,
            interval: Duration::ZERO,
            last_iteration: now,
            was_idle_after_interval: false,
        };
        Self { interval_max, lock_state: Mutex::new(state), runtime_idle: Notify::new() }
    }

    /// Locks the state. Only the broker's thread does so, so this never blocks.
    fn lock_state(&self) -> MutexGuard<'_, PacerState> {
        self.lock_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a write request of this size in bytes.
    pub(super) fn record_write(&self, stream: StreamId, bytes: usize) {
        let load = &mut self.lock_state().load;
        load.streams.insert(stream);
        load.write_count += 1;
        load.bytes += bytes;
    }

    /// Waits until the next iteration may start. On a runtime that is never idle, waits for a second interval.
    pub(super) async fn wait_for_next_iteration(&self) {
        let PacerState { interval, last_iteration, .. } = *self.lock_state();
        if !interval.is_zero() {
            let drained = async {
                self.runtime_idle.notified().await;
                while !self.lock_state().was_idle_after_interval {
                    self.runtime_idle.notified().await;
                }
            };
            let _never_idle = timeout_at((last_iteration + 2 * interval).into(), drained).await;
        }
    }

    /// Records the start of an iteration, and adapts the interval to the load.
    pub(super) fn start_iteration(&self, now: Instant) {
        let mut state = self.lock_state();
        let window = now - state.window_start;
        if window >= WINDOW {
            state.interval = mem::take(&mut state.load).iteration_interval(window, self.interval_max);
            state.window_start = now;
        }
        state.last_iteration = now;
    }

    /// Blocks the thread for the rest of the interval. The runtime calls this when no task can run, before it waits for
    /// I/O.
    pub(super) fn sleep_rest_of_interval(&self) {
        let mut state = self.lock_state();
        if !state.interval.is_zero() {
            let rest = state.interval.saturating_sub(state.last_iteration.elapsed());
            state.was_idle_after_interval = rest.is_zero();
            thread::sleep(rest);
            self.runtime_idle.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::host_environment::new_paced_runtime;

    const INTERVAL_MAX: Duration = Duration::from_millis(3);

    /// Records a load for one window, and starts an iteration at its end.
    fn simulate_write_load(
        pacer: &IterationPacer,
        clients: u64,
        writes_per_second: u64,
        bytes_per_write: usize,
    ) {
        let writes = writes_per_second * WINDOW.as_millis() as u64 / 1000;
        (0..writes).for_each(|write| pacer.record_write(StreamId(write % clients), bytes_per_write));
        let now = Instant::now();
        pacer.lock_state().window_start = now.checked_sub(WINDOW).unwrap();
        pacer.start_iteration(now);
    }

    #[test]
    fn interval_is_bounded_by_the_setting_the_write_period_and_the_receive_buffer() {
        let pacer = IterationPacer::new(INTERVAL_MAX);
        for (clients, writes_per_second, bytes_per_write, expected_us) in [
            (256, 8000, 200, 3000.0),
            (256, 32_000, 200, 1000.0),
            (256, 8000, 4096, 2000.0),
            // Few clients, few writes and large writes never wait.
            (1, 1_000_000, 200, 0.0),
            (60, 20_000, 200, 0.0),
            (10_000, 2000, 200, 0.0),
            (256, 8000, 1 << 20, 0.0),
            (256, 0, 0, 0.0),
        ] {
            simulate_write_load(&pacer, clients, writes_per_second, bytes_per_write);
            let interval_us = pacer.lock_state().interval.as_secs_f64() * 1e6;
            assert!(
                (interval_us - expected_us).abs() < 1.0,
                "{clients}, {writes_per_second}/s: {interval_us}"
            );
        }
    }

    #[test]
    fn iteration_waits_for_the_interval_and_also_starts_on_a_busy_runtime() {
        let (runtime, pacer) = new_paced_runtime(INTERVAL_MAX).unwrap();
        for is_busy in [false, true] {
            if is_busy {
                runtime.spawn(async {
                    loop {
                        tokio::task::yield_now().await;
                    }
                });
            }
            let start = Instant::now();
            simulate_write_load(&pacer, 256, 8000, 200);
            runtime.block_on(pacer.wait_for_next_iteration());
            assert!(start.elapsed() >= INTERVAL_MAX.mul_f64(0.99), "{is_busy}");
        }
    }
}

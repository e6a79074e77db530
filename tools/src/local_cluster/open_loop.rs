//! An open-loop load generator: one producer sends identical batches on a fixed schedule.
//!
//! ```text
//!   intended   │    │    │    │    │    │        at a fixed interval, regardless of responses
//!   sent       │    │    │         │││  │        the sender was blocked, and then caught up
//!   latency    └──► └──► └────────►└───────►     from the intended time, so it includes the wait
//! ```
//!
//! Measuring from the actual send time would hide how long a late request waited (coordinated omission), so latency is
//! measured from the scheduled time. tokio's timer rounds up to the next millisecond, which would dominate the measured
//! latency, so the sender uses a timer of the operating system.

use std::{
    thread,
    time::{Duration, Instant},
};

use sequor_client::{AppendError, Producer, protocol::batch::BatchBuilder};
use tokio::{sync::mpsc, task::spawn_blocking, time::timeout_at};

use crate::{
    local_cluster::load_generator::BatchAck,
    platform::{BootClockTimer, time_since_boot},
};

/// How long an open loop keeps sending overdue requests after its schedule ends. Longer than a leader election takes.
pub const GRACE: Duration = Duration::from_secs(5);
/// An open loop that achieves less than this percentage of its target rate has overloaded the cluster.
const ACHIEVED_PERCENT: f64 = 99.0;
/// Number of requests by which an open loop may miss its target, because some are in flight when the measurement window
/// starts and ends.
const EDGE_REQUESTS: f64 = 1.0;
/// Nanoseconds in a second.
const SECOND_NS: u128 = 1_000_000_000;

/// Sends `batch` at each time of `schedule` before `end`, and waits for all acknowledgements. Returns the number of
/// batches sent, which is less than scheduled if the sender is still behind [`GRACE`] after `end`.
///
/// # Errors
/// Returns the error of the first append that fails.
pub async fn send_on_schedule(
    producer: &Producer,
    batch: &BatchBuilder,
    schedule: SendSchedule,
    end: Instant,
    mut on_ack: impl FnMut(BatchAck),
) -> Result<u64, AppendError> {
    let timer = Timer::new();
    let deadline = end + GRACE;
    let (sent_tx, mut sent_rx) = mpsc::unbounded_channel();
    let send = async move {
        let count = schedule.request_count_before(end);
        for request in 0..count {
            let scheduled_at = schedule.scheduled_time(request);
            timer.sleep_until(scheduled_at).await;
            if Instant::now() >= deadline {
                return Ok(request);
            }
            let Ok(sent) = timeout_at(deadline.into(), producer.send_batch(batch.clone())).await else {
                return Ok(request);
            };
            // If the channel is closed, the receiving future has failed and will return its error.
            if sent_tx.send((scheduled_at, sent?)).is_err() {
                break;
            }
        }
        Ok::<u64, AppendError>(count)
    };

    let receive = async {
        // Batches are acknowledged in order.
        while let Some((sent_at, next)) = sent_rx.recv().await {
            next.await?;
            on_ack(BatchAck { sent_at, acked_at: Instant::now(), record_count: batch.record_count() as u64 });
        }
        Ok::<(), AppendError>(())
    };
    tokio::try_join!(send, receive).map(|(count, ())| count)
}

/// Returns whether the requests that `completed` in a measurement window are close enough to those `scheduled` in it.
pub fn is_rate_achieved(scheduled: f64, completed: u64) -> bool {
    completed as f64 + EDGE_REQUESTS >= scheduled * ACHIEVED_PERCENT / 100.0
}

/// The send schedule for requests of `records_per_batch` records at `records_per_s` records per second.
#[derive(Clone, Copy, Debug)]
pub struct SendSchedule {
    start: Instant,
    records_per_batch: u64,
    records_per_s: u64,
}

impl SendSchedule {
    /// Creates a schedule whose first request is at `start`. Both numbers must be positive.
    pub fn new(start: Instant, records_per_batch: u64, records_per_s: u64) -> Self {
        Self { start, records_per_batch, records_per_s }
    }

    /// Returns the scheduled time of a request, numbered from 0. It is computed from the start, so rounding errors do
    /// not accumulate.
    pub fn scheduled_time(&self, request: u64) -> Instant {
        let since = u128::from(request) * u128::from(self.records_per_batch) * SECOND_NS
            / u128::from(self.records_per_s);
        self.start + Duration::from_nanos(u64::try_from(since).unwrap_or(u64::MAX))
    }

    /// Returns the number of requests that are scheduled before an instant.
    pub fn request_count_before(&self, instant: Instant) -> u64 {
        let since = instant.saturating_duration_since(self.start).as_nanos();
        let requests =
            (since * u128::from(self.records_per_s)).div_ceil(u128::from(self.records_per_batch) * SECOND_NS);
        u64::try_from(requests).unwrap_or(u64::MAX)
    }
}

/// A high-resolution timer: a timerfd, or a sleeping thread on a system that has none.
#[derive(Debug)]
struct Timer(Option<BootClockTimer>);

impl Timer {
    fn new() -> Self {
        Self(BootClockTimer::new().ok())
    }

    /// Waits until an instant. Returns immediately if it has passed.
    async fn sleep_until(&self, instant: Instant) {
        let wait = instant.saturating_duration_since(Instant::now());
        if wait.is_zero() {
            return;
        }
        match &self.0 {
            Some(timer) => timer.sleep_until(Some(time_since_boot() + wait)).await,
            None => spawn_blocking(move || thread::sleep(wait)).await.expect("sleeping does not panic"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_scheduled_evenly_at_the_rate() {
        let start = Instant::now();
        let schedule = SendSchedule::new(start, 10, 3000);
        assert_eq!(schedule.scheduled_time(0), start);
        assert_eq!(
            schedule.scheduled_time(300),
            start + Duration::from_secs(1),
            "rounding errors must not accumulate"
        );
        assert_eq!(schedule.scheduled_time(1), start + Duration::from_nanos(3_333_333));
        let years = SendSchedule::new(start, 1, 1).scheduled_time(100_000_000);
        assert_eq!(years, start + Duration::from_secs(100_000_000));
    }

    #[test]
    fn count_before_is_consistent_with_scheduled_times() {
        let start = Instant::now();
        for (batch, rate) in [(10, 3000), (1, 1), (7, 1_000_000), (1, 3)] {
            let schedule = SendSchedule::new(start, batch, rate);
            assert_eq!(schedule.request_count_before(start), 0);
            for ms in [1, 3, 4, 999, 1000, 1001] {
                let instant = start + Duration::from_millis(ms);
                let count = schedule.request_count_before(instant);
                assert!(schedule.scheduled_time(count) >= instant, "{batch}, {rate}, {ms}");
                assert!(schedule.scheduled_time(count - 1) < instant, "{batch}, {rate}, {ms}");
            }
        }
    }

    #[tokio::test]
    async fn timer_has_sub_millisecond_resolution_and_never_fires_early() {
        let timer = Timer::new();
        let wait = Duration::from_micros(300);
        let mut took = Vec::new();
        for _ in 0..50 {
            let start = Instant::now();
            timer.sleep_until(start + wait).await;
            took.push(start.elapsed());
        }

        took.sort_unstable();
        assert!(took[0] >= wait && took[0] < Duration::from_millis(1), "{took:?}");
        timer.sleep_until(Instant::now() - wait).await;
    }
}

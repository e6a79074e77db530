//! The schedule of an open loop: when each request should be sent, and a timer that wakes the sender.
//!
//! ```text
//!   intended   │    │    │    │    │    │        at a fixed interval, regardless of responses
//!   sent       │    │    │         │││  │        the sender was blocked, and then caught up
//!   latency    └──► └──► └────────►└───────►     from the intended time, so it includes the wait
//! ```
//!
//! Measuring from the actual send time would hide how long a late request waited (coordinated omission), so latency is
//! measured from the scheduled time. The timer is a timerfd with nanosecond resolution. tokio's timer rounds up to the
//! next millisecond, which would dominate the measured latency.

use std::{
    io,
    time::{Duration, Instant},
};

use rustix::{
    event::Timespec,
    time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime},
};
use tokio::net::unix::pipe::Receiver;

/// Nanoseconds in a second.
const SECOND_NS: u128 = 1_000_000_000;

/// Size in bytes of the expiration count that is read from a timerfd.
const EXPIRATIONS_BYTES: usize = 8;

/// The send schedule for requests of `records_per_batch` records at `records_per_s` records per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendSchedule {
    start: Instant,
    records_per_batch: u64,
    records_per_s: u64,
}

impl SendSchedule {
    pub(super) fn new(start: Instant, records_per_batch: u64, records_per_s: u64) -> Self {
        Self { start, records_per_batch, records_per_s }
    }

    /// Returns the scheduled time of a request, numbered from 0. It is computed from the start, so rounding errors do
    /// not accumulate.
    pub(super) fn scheduled_time(&self, request: u64) -> Instant {
        let since = u128::from(request) * u128::from(self.records_per_batch) * SECOND_NS
            / u128::from(self.records_per_s);
        self.start + Duration::from_nanos(u64::try_from(since).unwrap_or(u64::MAX))
    }

    /// Returns the number of requests that are scheduled before an instant.
    pub(super) fn request_count_before(&self, instant: Instant) -> u64 {
        let since = instant.saturating_duration_since(self.start).as_nanos();
        let requests =
            (since * u128::from(self.records_per_s)).div_ceil(u128::from(self.records_per_batch) * SECOND_NS);
        u64::try_from(requests).unwrap_or(u64::MAX)
    }
}

/// A high-resolution timer. The timerfd is registered with tokio as if it were a pipe.
#[derive(Debug)]
pub(super) struct Timer(Receiver);

impl Timer {
    pub(super) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags).map_err(io::Error::from)?;
        Ok(Self(Receiver::from_owned_fd_unchecked(timer)?))
    }

    /// Waits until an instant. Returns immediately if it has passed.
    pub(super) async fn sleep_until(&self, instant: Instant) -> io::Result<()> {
        let wait = instant.saturating_duration_since(Instant::now());
        if wait.is_zero() {
            return Ok(());
        }

        let never = Timespec { tv_sec: 0, tv_nsec: 0 };
        let seconds = i64::try_from(wait.as_secs()).unwrap_or(i64::MAX);
        let once = Timespec { tv_sec: seconds, tv_nsec: i64::from(wait.subsec_nanos()) };
        let set = Itimerspec { it_interval: never, it_value: once };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &set).map_err(io::Error::from)?;

        loop {
            self.0.readable().await?;
            match self.0.try_read(&mut [0; EXPIRATIONS_BYTES]) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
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
        let timer = Timer::new().unwrap();
        let wait = Duration::from_micros(300);
        let mut took = Vec::new();
        for _ in 0..50 {
            let start = Instant::now();
            timer.sleep_until(start + wait).await.unwrap();
            took.push(start.elapsed());
        }

        took.sort_unstable();
        assert!(took[0] >= wait && took[0] < Duration::from_millis(1), "{took:?}");
        timer.sleep_until(Instant::now() - wait).await.unwrap();
    }
}

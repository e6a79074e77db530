//! The latency from a writer to a reader at a fixed rate, with the method and the field names of `sequor bench --rate`.
//!
//! The loop is open, and a latency counts from the record's scheduled time, so it includes any backlog. A record that
//! has not arrived [`GRACE`] after the end of the schedule ranks as the slowest.

use std::{
    io,
    os::fd::OwnedFd,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join, stream};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use serde::Serialize;
use tokio::{io::unix::AsyncFd, task::unconstrained, time::timeout_at};

use crate::{
    load::PeerError,
    records::{Reader, Writer},
};

/// How long the run continues after the end of the schedule.
const GRACE: Duration = Duration::from_secs(5);
/// Maximum number of unacknowledged records, as in `sequor bench --rate`.
const IN_FLIGHT_MAX: usize = 4096;
/// The share of the scheduled records that the reader must receive within the measurement window.
const SUSTAINED_SHARE: f64 = 0.99;

/// The parameters of one measurement.
#[derive(Debug)]
pub(crate) struct RateLoad {
    /// Records per second. It must be positive.
    pub(crate) rate: u32,
    /// Size of a record's value in bytes. A value has at least the 12 bytes that identify it on a 64-bit machine.
    pub(crate) size: usize,
    pub(crate) warm_up: Duration,
    pub(crate) time: Duration,
}

/// The result of one measurement.
#[derive(Debug, Serialize)]
pub(crate) struct RateResult {
    /// The achieved rate: records per second that the reader received during the measurement.
    records_per_second: f64,
    /// Whether the writer, the system and the reader kept up with the target.
    sustained: bool,
    /// Number of records that were scheduled during the measurement, but did not arrive.
    missing_records: usize,
    end_to_end: Percentiles,
}

/// Latencies in milliseconds. A value is `None` if it falls on a record that did not arrive.
#[derive(Debug, Serialize)]
struct Percentiles {
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
    p999_ms: Option<f64>,
    max_ms: Option<f64>,
}

impl RateLoad {
    /// Runs the load. Fails if a write or a read fails, but not if the system is too slow.
    pub(crate) async fn run(
        &self,
        writer: &impl Writer,
        reader: &mut impl Reader,
    ) -> Result<RateResult, PeerError> {
        let timer = &Timer::new().map_err(PeerError::to("create a timer"))?;
        let count = self.records_in(self.warm_up + self.time);
        let start = Instant::now();
        let sends = stream::iter(0..count).then(|number| async move {
            timer.sleep_until(start + self.scheduled(number)).await.map_err(PeerError::to("sleep"))?;
            writer.send(number, encode(number, self.size)).await
        });
        let write = sends.try_buffer_unordered(IN_FLIGHT_MAX).try_collect::<()>();

        let mut arrivals: Vec<Option<Duration>> = vec![None; count];
        let read = async {
            let mut missing = count;
            while missing > 0 {
                let on_record = |value: &[u8]| {
                    if let Some(number) = decode(value)
                        && arrivals[number].is_none()
                    {
                        arrivals[number] = Some(start.elapsed());
                        missing -= 1;
                    }
                };
                reader.receive(on_record).await?;
            }
            Ok::<(), PeerError>(())
        };

        // Both run in one task. With tokio's cooperative scheduling, the writer could starve the reader.
        let both = unconstrained(try_join(write, read));
        let deadline = start + self.warm_up + self.time + GRACE;
        if let Ok(Err(error)) = timeout_at(deadline.into(), both).await {
            return Err(error);
        }
        Ok(self.summarize(&arrivals))
    }

    fn records_in(&self, time: Duration) -> usize {
        (time.as_secs_f64() * f64::from(self.rate)) as usize
    }

    /// Returns the scheduled time of a record since the start of the warm-up.
    fn scheduled(&self, number: usize) -> Duration {
        Duration::from_secs(number as u64) / self.rate
    }

    /// Summarizes the arrival times of all records, which count from the start of the warm-up.
    fn summarize(&self, arrivals: &[Option<Duration>]) -> RateResult {
        let measured = self.records_in(self.warm_up)..arrivals.len();
        let scheduled = measured.len();
        let mut latencies: Vec<Duration> = measured
            .filter_map(|number| Some(arrivals[number]?.saturating_sub(self.scheduled(number))))
            .collect();
        latencies.sort_unstable();
        let [p50_ms, p99_ms, p999_ms, max_ms] = [500, 990, 999, 1000].map(|per_mille: usize| {
            let index = (scheduled * per_mille).div_ceil(1000).checked_sub(1)?;
            latencies.get(index).map(|latency| latency.as_micros() as f64 / 1e3)
        });

        let window = self.warm_up..self.warm_up + self.time;
        let read_in_window =
            arrivals.iter().flatten().filter(|arrival| window.contains(*arrival)).count() as f64;
        let missing_records = scheduled - latencies.len();
        RateResult {
            records_per_second: read_in_window / self.time.as_secs_f64(),
            sustained: missing_records == 0 && read_in_window >= scheduled as f64 * SUSTAINED_SHARE,
            missing_records,
            end_to_end: Percentiles { p50_ms, p99_ms, p999_ms, max_ms },
        }
    }
}

/// Returns a value that starts with the ID of this process and the record's number.
fn encode(number: usize, size: usize) -> Bytes {
    let mut value = Vec::with_capacity(size);
    value.extend(std::process::id().to_le_bytes());
    value.extend(number.to_le_bytes());
    value.resize(size.max(value.len()), 0x5a);
    value.into()
}

/// Returns the number of a record, or `None` for a late record of an earlier run.
fn decode(value: &[u8]) -> Option<usize> {
    let rest = value.strip_prefix(&std::process::id().to_le_bytes())?;
    Some(usize::from_le_bytes(*rest.first_chunk()?))
}

/// A timerfd. tokio's timer rounds up to the next millisecond, which would count as latency of the system.
struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    #[expect(deprecated, reason = "the replacement is unsafe, which an owned descriptor does not need")]
    fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK)?;
        AsyncFd::new(timer).map(Self)
    }

    async fn sleep_until(&self, instant: Instant) -> io::Result<()> {
        loop {
            let wait = instant.saturating_duration_since(Instant::now());
            if wait.is_zero() {
                return Ok(());
            }
            let once = Itimerspec {
                it_interval: Timespec { tv_sec: 0, tv_nsec: 0 },
                it_value: Timespec::try_from(wait).map_err(io::Error::other)?,
            };
            timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
            self.0.readable().await?.clear_ready();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOAD: RateLoad =
        RateLoad { rate: 1000, size: 100, warm_up: Duration::from_secs(1), time: Duration::from_secs(10) };

    fn summarize(arrival: impl Fn(usize) -> Option<Duration>) -> RateResult {
        LOAD.summarize(&(0..11_000).map(arrival).collect::<Vec<_>>())
    }

    #[test]
    fn constant_latency_sustains_the_rate() {
        let result = summarize(|number| Some(LOAD.scheduled(number) + Duration::from_millis(3)));
        assert!(result.sustained, "{result:?}");
        assert_eq!((result.records_per_second, result.end_to_end.max_ms), (1000.0, Some(3.0)));
    }

    #[test]
    fn backlog_counts_as_latency() {
        let result = summarize(|number| Some(LOAD.scheduled(number) * 5 / 4));
        assert!(!result.sustained, "{result:?}");
        assert_eq!(result.records_per_second, 800.0);
        assert!(result.end_to_end.p50_ms > Some(1000.0), "{result:?}");
    }

    #[test]
    fn missing_records_rank_as_the_slowest() {
        let result = summarize(|number| (number < 10_950).then(|| LOAD.scheduled(number)));
        assert!(!result.sustained, "{result:?}");
        assert_eq!((result.end_to_end.p99_ms, result.end_to_end.p999_ms), (Some(0.0), None));
    }

    #[test]
    fn records_of_other_runs_are_ignored() {
        assert_eq!(decode(&encode(7, 100)), Some(7));
        assert_eq!(decode(&[0x5a; 100]), None);
    }
}

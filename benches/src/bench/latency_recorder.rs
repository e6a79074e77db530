//! Records the throughput of a load and the latency of each request.
//!
//! Throughput counts the records that are acknowledged in the window. In a closed loop, latency covers the same
//! requests. In an open loop, it covers every request that was *scheduled* in the window: responses after the window
//! are the slow ones that the percentiles must show. A request that was never sent counts as slower than all others.

use std::time::Duration;

use hdrhistogram::Histogram;
use sequor_cli::local_cluster::load_generator::BatchAck;
use serde::Serialize;

use super::{load_generator::MeasurementWindow, parameter_sweep::LoadMode};

/// Number of significant digits of the histogram.
const DIGITS: u8 = 3;
/// Largest latency that the histogram can record, in microseconds.
const LATENCY_US_MAX: u64 = 600_000_000;

/// A collector of measurements that is called for each acknowledged request of a load.
pub(super) trait AckRecorder: Send + 'static {
    fn record(&mut self, ack: BatchAck);
}

/// Counts the requests and records of a measurement window, and keeps a histogram of their latencies.
#[derive(Debug)]
pub(super) struct LoadMeter {
    window: MeasurementWindow,
    load_mode: LoadMode,
    request_count: u64,
    record_count: u64,
    latency_histogram: Histogram<u64>,
}

/// Latency statistics in microseconds. A value is `None` if it depends on a request that was never sent, or if there
/// were no requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct LatencyPercentiles {
    pub(super) mean_us: Option<f64>,
    pub(super) p50_us: Option<u64>,
    pub(super) p90_us: Option<u64>,
    pub(super) p99_us: Option<u64>,
    pub(super) p999_us: Option<u64>,
    pub(super) max_us: Option<u64>,
}

impl LoadMeter {
    pub(super) fn new(window: MeasurementWindow, load_mode: LoadMode) -> Self {
        Self {
            window,
            load_mode,
            request_count: 0,
            record_count: 0,
            latency_histogram: new_latency_histogram(),
        }
    }

    pub(super) fn request_count(&self) -> u64 {
        self.request_count
    }

    pub(super) fn record_count(&self) -> u64 {
        self.record_count
    }

    /// Returns the latency statistics, given the number of requests that were never sent.
    pub(super) fn latency_percentiles(&self, unsent: u64) -> LatencyPercentiles {
        latency_percentiles(&self.latency_histogram, unsent)
    }
}

impl AckRecorder for LoadMeter {
    fn record(&mut self, ack: BatchAck) {
        let in_window = self.window.contains(ack.acked_at);
        if in_window {
            self.request_count += 1;
            self.record_count += ack.record_count;
        }

        let is_timed = match self.load_mode {
            LoadMode::InFlight(_) => in_window,
            LoadMode::Rate(_) => self.window.contains(ack.sent_at),
        };
        if is_timed {
            self.latency_histogram.saturating_record(micros(ack.latency()));
        }
    }
}

/// Returns an empty latency histogram.
pub(super) fn new_latency_histogram() -> Histogram<u64> {
    Histogram::new_with_max(LATENCY_US_MAX, DIGITS).expect("the bounds are valid")
}

/// Computes latency statistics from a histogram and `unsent` requests, which rank above all recorded values.
pub(super) fn latency_percentiles(histogram: &Histogram<u64>, unsent: u64) -> LatencyPercentiles {
    let completed = histogram.len();
    let all = completed + unsent;
    let quantile = |share: f64| {
        let rank = ((share * all as f64).ceil() as u64).max(1);
        // Subtract half a rank, so that rounding cannot select the next value.
        (rank <= completed).then(|| histogram.value_at_quantile((rank as f64 - 0.5) / completed as f64))
    };
    let is_complete = completed > 0 && unsent == 0;
    LatencyPercentiles {
        mean_us: is_complete.then(|| histogram.mean()),
        p50_us: quantile(0.5),
        p90_us: quantile(0.9),
        p99_us: quantile(0.99),
        p999_us: quantile(0.999),
        max_us: is_complete.then(|| histogram.max()),
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a meter with a window from 100 to 200 ms that has recorded the given pairs of start and completion
    /// times.
    fn meter_with_responses(load_mode: LoadMode, responses: &[(u32, u32)]) -> LoadMeter {
        let start = Instant::now();
        let mut meter =
            LoadMeter::new(MeasurementWindow { start: start + MS * 100, end: start + MS * 200 }, load_mode);
        for (sent_at, at) in responses {
            meter.record(BatchAck {
                sent_at: start + MS * *sent_at,
                acked_at: start + MS * *at,
                record_count: 10,
            });
        }
        meter
    }

    fn us_to_ms(us: Option<u64>) -> Option<u64> {
        us.map(|us| us / 1000)
    }

    #[test]
    fn closed_loop_counts_only_responses_in_the_window() {
        let meter =
            meter_with_responses(LoadMode::InFlight(1), &[(0, 99), (90, 100), (110, 191), (150, 200)]);
        assert_eq!((meter.request_count(), meter.record_count()), (2, 20));
        let latency = meter.latency_percentiles(0);
        assert_eq!((us_to_ms(latency.p50_us), us_to_ms(latency.max_us)), (Some(10), Some(81)));
    }

    #[test]
    fn open_loop_times_all_requests_scheduled_in_the_window() {
        // Requests scheduled before the window, scheduled and completed in it, and scheduled in it but completed long
        // after.
        let meter =
            meter_with_responses(LoadMode::Rate(10), &[(90, 150), (110, 120), (190, 900), (200, 210)]);
        assert_eq!(
            (meter.request_count(), meter.record_count()),
            (2, 20),
            "throughput counts only the window"
        );
        let latency = meter.latency_percentiles(0);
        assert_eq!((us_to_ms(latency.p50_us), us_to_ms(latency.p99_us)), (Some(10), Some(710)));
    }

    #[test]
    fn unsent_requests_rank_slowest_and_missing_latency_is_none() {
        let responses: Vec<_> = (0..90).map(|at| (101, 102 + at)).collect();
        let meter = meter_with_responses(LoadMode::Rate(10), &responses);
        let latency = meter.latency_percentiles(10);
        assert_eq!(
            (us_to_ms(latency.p50_us), us_to_ms(latency.p90_us)),
            (Some(50), Some(90)),
            "percentiles are over 100 requests"
        );
        assert_eq!((latency.p99_us, latency.p999_us, latency.max_us), (None, None, None));
        assert_eq!(latency.mean_us, None, "the mean is unknown if requests were not sent");
        assert_eq!(
            self::meter_with_responses(LoadMode::Rate(10), &[]).latency_percentiles(5),
            LatencyPercentiles::default()
        );
        assert_eq!(
            self::meter_with_responses(LoadMode::InFlight(1), &[]).latency_percentiles(0),
            LatencyPercentiles::default()
        );
    }
}

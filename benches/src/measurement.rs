//! The result of one benchmark run with a given batch size and number of requests in flight.
//!
//! The field names match `sequor-lab bench append -o json`, so that results of sequor, the `null-log` baseline and
//! other systems can share one table. A field that a program does not measure is omitted. Unknown fields are ignored
//! when parsing.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::sweep_point::LoadPoint;

/// Number of significant digits of the latency histogram.
const DIGITS: u8 = 3;
/// Largest latency that the histogram can record, in microseconds.
const LATENCY_US_MAX: u64 = 600_000_000;

/// The JSON output of a benchmark program.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct BenchmarkOutput {
    /// One result per measured load (batch size and requests in flight).
    pub(crate) results: Vec<Measurement>,
}

/// The throughput and latency of one benchmark run with a given batch size and number of requests in flight.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Measurement {
    /// The load that was measured, serialized as `batch` and `in_flight`.
    #[serde(flatten)]
    pub(crate) point: LoadPoint,
    /// Size of a record's value in bytes.
    pub(crate) size: u64,
    /// Acknowledged records per second.
    pub(crate) records_per_s: f64,
    /// Acknowledged value bytes per second.
    pub(crate) bytes_per_s: f64,
    /// Median request latency in microseconds.
    pub(crate) p50_us: u64,
    /// 99th percentile of the request latency in microseconds.
    pub(crate) p99_us: u64,
    /// 99.9th percentile of the request latency in microseconds.
    pub(crate) p999_us: u64,
    /// Duration of the measurement in seconds, excluding the warm-up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seconds: Option<f64>,
    /// Client CPU time per record in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) client_cpu_us_per_record: Option<f64>,
    /// Total CPU time of all brokers per record, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) broker_cpu_us_per_record: Option<f64>,
    /// Number of requests that failed.
    #[serde(default)]
    pub(crate) errors: u64,
    /// Number of elections during the run, if known.
    #[serde(default)]
    pub(crate) elections: u64,
    /// Number of datagrams that the latency-injecting UDP proxy dropped because of overflow, if known.
    #[serde(default)]
    pub(crate) relay_overflowed: u64,
}

/// Collects the request count and latencies of one run.
#[derive(Debug)]
pub(crate) struct LatencyStats {
    latencies: Histogram<u64>,
    request_count: u64,
}

impl Default for LatencyStats {
    fn default() -> Self {
        let latencies = Histogram::new_with_max(LATENCY_US_MAX, DIGITS);
        Self { latencies: latencies.expect("the bounds are valid"), request_count: 0 }
    }
}

impl LatencyStats {
    /// Records a completed request with its latency in microseconds.
    pub(crate) fn record(&mut self, latency_us: u64) {
        self.latencies.saturating_record(latency_us);
        self.request_count += 1;
    }

    /// Returns the number of completed requests.
    #[must_use]
    pub(crate) fn request_count(&self) -> u64 {
        self.request_count
    }

    /// Returns the result of this run, which took `seconds` and used records of `size` bytes.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    pub(crate) fn to_measurement(&self, point: LoadPoint, size: u64, seconds: f64) -> Measurement {
        let records_per_s = (self.request_count * point.batch) as f64 / seconds;
        Measurement {
            point,
            size,
            records_per_s,
            bytes_per_s: records_per_s * size as f64,
            p50_us: self.latencies.value_at_quantile(0.5),
            p99_us: self.latencies.value_at_quantile(0.99),
            p999_us: self.latencies.value_at_quantile(0.999),
            seconds: Some(seconds),
            client_cpu_us_per_record: None,
            broker_cpu_us_per_record: None,
            errors: 0,
            elections: 0,
            relay_overflowed: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throughput_counts_records_not_requests() {
        let mut stats = LatencyStats::default();
        (1..=1000).for_each(|latency| stats.record(latency));
        let measurement = stats.to_measurement(LoadPoint { batch: 10, in_flight: 4 }, 128, 2.0);
        assert!((measurement.records_per_s - 5000.0).abs() < 1e-9);
        assert!((measurement.bytes_per_s - 640_000.0).abs() < 1e-6);
        assert_eq!((measurement.p50_us, measurement.p99_us, measurement.p999_us), (500, 990, 999));
    }

    #[test]
    fn parsing_tolerates_missing_and_unknown_fields() {
        let text = r#"{"results":[{"batch":1,"in_flight":2,"size":3,"records_per_s":1.5,"bytes_per_s":4.5,
            "p50_us":1,"p99_us":2,"p999_us":3,"fdatasyncs":7}],"machine":"x"}"#;
        let measurements: BenchmarkOutput = serde_json::from_str(text).unwrap();
        assert_eq!(measurements.results[0].point, LoadPoint { batch: 1, in_flight: 2 });
        assert_eq!(measurements.results[0].broker_cpu_us_per_record, None);
    }
}

//! A latency histogram with fixed buckets, for Prometheus.

use std::time::Duration;

use sequor_protocol::LatencySummary;

/// The upper bounds of the buckets, in seconds.
pub(in crate::io) const BOUNDS_S: [f64; 16] =
    [0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];

/// A histogram of durations.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::io) struct Histogram {
    /// Number of samples in each bucket (not cumulative). Samples above the last bound are only in `count`.
    buckets: [u64; BOUNDS_S.len()],
    /// Total number of samples.
    pub(in crate::io) count: u64,
    /// Sum of all samples, in seconds.
    pub(in crate::io) sum_s: f64,
}

impl Histogram {
    /// Records a sample.
    pub(in crate::io) fn record(&mut self, took: Duration) {
        let took_s = took.as_secs_f64();
        if let Some(bucket) = BOUNDS_S.iter().position(|bound| took_s <= *bound) {
            self.buckets[bucket] += 1;
        }
        self.count += 1;
        self.sum_s += took_s;
    }

    /// Returns the count and the sum of all samples, as reported to clients.
    pub(in crate::io) fn summary(&self) -> LatencySummary {
        LatencySummary { count: self.count, sum_us: (self.sum_s * 1e6) as u64 }
    }

    /// Returns the upper bound and the count of each bucket. The counts are not cumulative.
    pub(in crate::io) fn buckets(&self) -> Vec<(f64, u64)> {
        BOUNDS_S.into_iter().zip(self.buckets).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_counted_in_the_first_bucket_that_holds_it() {
        let mut histogram = Histogram::default();
        for us in [100, 101, 5_000, 60_000_000] {
            histogram.record(Duration::from_micros(us));
        }
        let filled: Vec<_> = histogram.buckets().into_iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(filled, [(0.000_1, 1), (0.000_2, 1), (0.005, 1)]);
        assert_eq!(histogram.count, 4);
        assert!((histogram.sum_s - 60.005_201).abs() < 1e-9);
    }
}

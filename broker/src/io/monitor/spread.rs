//! How long something took, each time: counts of times up to some bounds, as Prometheus wants them.

use std::time::Duration;

use sequor_protocol::Timed;

/// The upper bounds of the buckets. Seconds.
pub(in crate::io) const BOUNDS_S: [f64; 16] =
    [0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];

/// See the file's header.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::io) struct Spread {
    /// For each bound, the times above the one before it. Longer times are only in `count`.
    within: [u64; BOUNDS_S.len()],
    /// All times. Count.
    pub(in crate::io) count: u64,
    /// Their sum. Seconds.
    pub(in crate::io) sum_s: f64,
}

impl Spread {
    /// Notes a time.
    pub(in crate::io) fn add(&mut self, took: Duration) {
        let took_s = took.as_secs_f64();
        if let Some(bucket) = BOUNDS_S.iter().position(|bound| took_s <= *bound) {
            self.within[bucket] += 1;
        }
        self.count += 1;
        self.sum_s += took_s;
    }

    /// All times together, as clients are told.
    pub(in crate::io) fn timed(&self) -> Timed {
        Timed { count: self.count, sum_us: (self.sum_s * 1e6) as u64 }
    }

    /// Returns the upper bound and the count of each bucket. The counts are not cumulative.
    pub(in crate::io) fn buckets(&self) -> Vec<(f64, u64)> {
        BOUNDS_S.into_iter().zip(self.within).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_counted_in_the_first_bucket_that_holds_it() {
        let mut spread = Spread::default();
        for us in [100, 101, 5_000, 60_000_000] {
            spread.add(Duration::from_micros(us));
        }
        let filled: Vec<_> = spread.buckets().into_iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(filled, [(0.000_1, 1), (0.000_2, 1), (0.005, 1)]);
        assert_eq!(spread.count, 4);
        assert!((spread.sum_s - 60.005_201).abs() < 1e-9);
    }
}

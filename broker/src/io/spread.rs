//! How long something took, each time: counts of times up to some bounds, as Prometheus wants them.

use std::time::Duration;

use sequor_client::protocol::Timed;

/// The upper bounds of the buckets. Seconds.
pub(super) const BOUNDS_S: [f64; 16] =
    [0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];

/// See the file's header.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Spread {
    /// For each bound, the times above the one before it. Longer times are only in `count`.
    within: [u64; BOUNDS_S.len()],
    /// All times. Count.
    pub(super) count: u64,
    /// Their sum. Seconds.
    pub(super) sum_s: f64,
}

impl Spread {
    /// Notes a time.
    pub(super) fn add(&mut self, took: Duration) {
        let took_s = took.as_secs_f64();
        if let Some(bucket) = BOUNDS_S.iter().position(|bound| took_s <= *bound) {
            self.within[bucket] += 1;
        }
        self.count += 1;
        self.sum_s += took_s;
    }

    /// All times together, as clients are told.
    pub(super) fn timed(&self) -> Timed {
        Timed { count: self.count, sum_us: (self.sum_s * 1e6) as u64 }
    }

    /// Each bound, with the count of the times up to it.
    pub(super) fn up_to(&self) -> impl Iterator<Item = (f64, u64)> {
        let mut sum = 0;
        BOUNDS_S.into_iter().zip(self.within).map(move |(bound, within)| {
            sum += within;
            (bound, sum)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_counts_for_its_bound_and_all_longer_ones() {
        let mut spread = Spread::default();
        for us in [100, 101, 5_000, 60_000_000] {
            spread.add(Duration::from_micros(us));
        }
        let up_to = |bound: f64| spread.up_to().find(|(at, _)| *at == bound).unwrap().1;
        assert_eq!(
            [up_to(0.000_1), up_to(0.000_2), up_to(0.002), up_to(0.005), up_to(10.0)],
            [1, 2, 2, 3, 3]
        );
        assert_eq!(spread.count, 4);
        assert!((spread.sum_s - 60.005_201).abs() < 1e-9);
    }
}

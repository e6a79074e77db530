//! Adapts the size of a producer's batches to its throughput.
//!
//! A batch is atomic and the log has one order, so every later write waits until the whole batch is replicated. With a
//! leader's uplink of 2 Mbit/s, the largest batch would block all lease renewals for eight seconds. A batch therefore
//! holds only what the cluster acknowledges in [`BATCH_TIME`] plus two round trips. The round trips let the size grow
//! even if only one batch is in flight.

use std::time::Duration;

use super::MonotonicInstant;
use crate::protocol::limits::BATCH_BYTES_MAX;

/// The limit for a new producer's batches in bytes, and the lowest limit. Larger batches are only slightly faster.
pub const INITIAL_BATCH_BYTES: usize = 128 << 10;
/// How long one batch may occupy a link. It is also the duration of a sample of the rate.
const BATCH_TIME: Duration = Duration::from_millis(200);
/// A sample ends early once it has this many bytes, so that a fast link gets the largest batches at once.
const SAMPLE_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// Measures the rate at which a producer's batches are acknowledged.
#[derive(Debug, Default)]
pub(super) struct BatchSizer {
    /// `None` before the first acknowledgement.
    sample_start: Option<MonotonicInstant>,
    sample_bytes: usize,
    /// The bytes and the duration of the last complete sample.
    last_throughput_sample: (usize, Duration),
}

impl BatchSizer {
    /// Records that a batch of this size was acknowledged.
    pub(super) fn on_ack(&mut self, now: MonotonicInstant, bytes: usize) {
        let Some(start) = self.sample_start else { return self.sample_start = Some(now) };
        self.sample_bytes += bytes;
        if start.until(now) >= BATCH_TIME || self.sample_bytes >= SAMPLE_BYTES_MAX {
            self.last_throughput_sample = (std::mem::take(&mut self.sample_bytes), start.until(now));
            self.sample_start = Some(now);
        }
    }

    /// Returns the limit for the next batch, in bytes.
    pub(super) fn batch_bytes_limit(&self, round_trip: Duration) -> usize {
        let (bytes, duration) = self.last_throughput_sample;
        let limit = bytes as u128 * (BATCH_TIME + 2 * round_trip).as_micros() / duration.as_micros().max(1);
        usize::try_from(limit).unwrap_or(usize::MAX).clamp(INITIAL_BATCH_BYTES, BATCH_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_follow_the_rate_in_both_directions() {
        let mut sizer = BatchSizer::default();
        let mut now = MonotonicInstant(0);
        let mut size_at = |bytes_per_ms: usize| {
            for _ in 0..10 {
                let bytes = sizer.batch_bytes_limit(Duration::ZERO);
                now = now.after(Duration::from_micros((1000 * bytes / bytes_per_ms) as u64));
                sizer.on_ack(now, bytes);
            }
            sizer.batch_bytes_limit(Duration::ZERO)
        };
        let sizes = [100, 100_000, 1_000, 100].map(&mut size_at);
        assert_eq!(sizes, [INITIAL_BATCH_BYTES, BATCH_BYTES_MAX, 200_000, INITIAL_BATCH_BYTES]);
    }

    #[test]
    fn batches_grow_on_a_long_path_with_one_batch_in_flight() {
        let mut sizer = BatchSizer::default();
        let mut now = MonotonicInstant(0);
        let round_trip = Duration::from_millis(400);
        for _ in 0..12 {
            // One round trip to the leader, and one from there to a quorum.
            now = now.after(2 * round_trip);
            sizer.on_ack(now, sizer.batch_bytes_limit(round_trip));
        }
        assert_eq!(sizer.batch_bytes_limit(round_trip), BATCH_BYTES_MAX);
    }
}

//! The clocks of one simulated machine, which drift and jump.
//!
//! The monotonic clock drifts. It may also jump forwards, as after a machine was suspended. The wall clock jumps in
//! both directions, and no decision may depend on it.

use rand_chacha::ChaCha8Rng;
use sequor_broker::core::time::MonotonicTime;

use crate::random::{chance_per_mille, pick, random_in_range};

/// Possible clock drifts in parts per million: none, two realistic ones, and an extreme one.
const DRIFTS_PPM: [u64; 4] = [0, 50, 500, 50_000];
const PPM: u64 = 1_000_000;
/// The wall-clock time at the start of every run, in milliseconds since the Unix epoch.
const START_WALL_MS: u64 = 1_700_000_000_000;
/// Largest jump of a wall clock in either direction, in milliseconds.
const WALL_JUMP_MS: u64 = 100_000_000;

/// The monotonic clock and the wall clock of a simulated machine.
#[derive(Debug)]
pub(crate) struct SimClock {
    /// Microseconds that this clock counts per second of simulated time.
    local_us_per_sim_second: u64,
    offset_us: u64,
    wall_ms: u64,
}

impl SimClock {
    /// Creates a clock with a random drift.
    pub(crate) fn with_random_drift(random: &mut ChaCha8Rng) -> Self {
        let drift = *pick(random, &DRIFTS_PPM);
        let local_us_per_sim_second = if chance_per_mille(random, 500) { PPM + drift } else { PPM - drift };
        Self { local_us_per_sim_second, offset_us: 0, wall_ms: START_WALL_MS }
    }

    /// Returns a clock without drift.
    #[cfg(any(test, feature = "virtual"))]
    pub(crate) fn exact() -> Self {
        Self { local_us_per_sim_second: PPM, offset_us: 0, wall_ms: START_WALL_MS }
    }

    /// Returns the monotonic clock's reading at the simulated time `now`.
    pub(crate) fn local_time(&self, now: MonotonicTime) -> MonotonicTime {
        MonotonicTime(
            now.0 / PPM * self.local_us_per_sim_second
                + now.0 % PPM * self.local_us_per_sim_second / PPM
                + self.offset_us,
        )
    }

    /// Returns the simulated time at which this clock will read `time`, but not before `now`.
    pub(crate) fn to_sim_time(&self, time: MonotonicTime, now: MonotonicTime) -> MonotonicTime {
        now + (time.micros_since(self.local_time(now)) * PPM).div_ceil(self.local_us_per_sim_second)
    }

    /// Returns the wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self, now: MonotonicTime) -> u64 {
        self.wall_ms + now.0 / 1000
    }

    /// Moves the monotonic clock forwards, and the wall clock in a random direction.
    pub(crate) fn jump(&mut self, random: &mut ChaCha8Rng, by_us: u64) {
        self.offset_us += by_us;
        self.wall_ms = random_in_range(random, (START_WALL_MS - WALL_JUMP_MS, START_WALL_MS + WALL_JUMP_MS));
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng;

    use super::*;

    #[test]
    fn when_is_the_inverse_of_read() {
        for seed in 0..50 {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let mut clock = SimClock::with_random_drift(&mut random);
            clock.jump(&mut random, 1234);
            let now = MonotonicTime(17_000_003);
            let wanted = clock.local_time(MonotonicTime(17_000_003)) + 10_000;
            let at = clock.to_sim_time(wanted, now);
            assert!(
                clock.local_time(at) >= wanted && clock.local_time(at) <= wanted + 2,
                "seed {seed}: {clock:?}"
            );
        }
    }
}

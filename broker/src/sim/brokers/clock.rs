//! The clocks of one machine. They run too fast or too slow, and they jump.
//!
//! The monotonic clock drifts. It may also jump forwards, as after a machine was suspended. The wall clock
//! jumps in both directions, and no decision may depend on it.

use rand_chacha::ChaCha8Rng;

use crate::sim::chance::{chance, pick, within};
use crate::core::time::Time;

/// Possible errors of a clock: none, two that real hardware has, and one that no machine should have. Parts
/// per million.
const DRIFTS_PPM: [u64; 4] = [0, 50, 500, 50_000];
const PPM: u64 = 1_000_000;
/// The wall clock at the start of every world. Milliseconds since 1970.
const WALL_MS: u64 = 1_700_000_000_000;
/// Largest jump of a wall clock, in either direction. Milliseconds.
const WALL_JUMP_MS: u64 = 100_000_000;

/// The clocks of a machine. See the file's header.
#[derive(Debug)]
pub(in crate::sim) struct Clock {
    /// Microseconds that this clock counts in a million microseconds of the world.
    rate: u64,
    ahead_us: u64,
    wall_ms: u64,
}

impl Clock {
    /// A clock that may be wrong.
    pub(in crate::sim) fn draw(random: &mut ChaCha8Rng) -> Self {
        let drift = *pick(random, &DRIFTS_PPM);
        let rate = if chance(random, 500) { PPM + drift } else { PPM - drift };
        Self { rate, ahead_us: 0, wall_ms: WALL_MS }
    }

    /// A clock that is right.
    #[cfg(feature = "virtual")]
    pub(in crate::sim) fn right() -> Self {
        Self { rate: PPM, ahead_us: 0, wall_ms: WALL_MS }
    }

    /// The time on the monotonic clock at a time of the world.
    pub(in crate::sim) fn read(&self, now: Time) -> Time {
        Time(now.0 / PPM * self.rate + now.0 % PPM * self.rate / PPM + self.ahead_us)
    }

    /// The time of the world at which this clock will show `time`; not before `now`.
    pub(in crate::sim) fn when(&self, time: Time, now: Time) -> Time {
        now + (time.since(self.read(now)) * PPM).div_ceil(self.rate)
    }

    /// The time on the wall clock. Milliseconds since 1970.
    pub(in crate::sim) fn wall_ms(&self, now: Time) -> u64 {
        self.wall_ms + now.0 / 1000
    }

    /// Lets the monotonic clock jump forwards, and the wall clock in any direction.
    pub(in crate::sim) fn jump(&mut self, random: &mut ChaCha8Rng, by_us: u64) {
        self.ahead_us += by_us;
        self.wall_ms = within(random, (WALL_MS - WALL_JUMP_MS, WALL_MS + WALL_JUMP_MS));
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng;

    use super::*;

    #[test]
    fn a_clock_shows_what_was_waited_for_when_it_says_so() {
        for seed in 0..50 {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let mut clock = Clock::draw(&mut random);
            clock.jump(&mut random, 1234);
            let (now, wanted) = (Time(17_000_003), clock.read(Time(17_000_003)) + 10_000);
            let at = clock.when(wanted, now);
            assert!(clock.read(at) >= wanted && clock.read(at) <= wanted + 2, "seed {seed}: {clock:?}");
        }
    }
}

//! Monotonic time and log time. Time is an argument: the core never reads a clock.

use std::ops::{Add, Sub};

use sequor_injected_bugs::inject_bug;

/// An instant on the driver's monotonic clock, in microseconds since an origin that the driver chose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonotonicTime(pub u64);

impl MonotonicTime {
    /// Returns the instant `ms` milliseconds after the origin.
    #[must_use]
    pub const fn from_ms(ms: u64) -> Self {
        Self(ms * 1000)
    }

    /// Returns the microseconds from `earlier` to `self`, or 0 if `earlier` is later.
    #[must_use]
    pub fn micros_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for MonotonicTime {
    type Output = Self;

    fn add(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }
}

impl Sub for MonotonicTime {
    type Output = u64;

    fn sub(self, earlier: Self) -> u64 {
        self.micros_since(earlier)
    }
}

/// The safety margin for clock drift: a follower advances log time more slowly than its own clock, by one part in this
/// number. A follower with a fast clock then does not expire sessions early once it is elected.
const DRIFT_MARGIN_DIVISOR: u64 = 8;

/// Tracks log time, the only clock of the state machine, in milliseconds. Log time never decreases from one entry to
/// the next.
///
/// The leader puts the log time into every entry and heartbeat. Followers keep the last value that they received, and
/// add the time elapsed since on their own monotonic clock. A new leader continues from there, so no wall clock is
/// involved.
///
/// Followers adjust to the leader's clock in both directions. Otherwise a broker with a fast clock would be minutes
/// ahead after a day, and would expire every short session once it is elected.
///
/// Log time stops while no running broker tracks it. Leases can therefore last longer than their TTL, but never
/// shorter.
#[derive(Clone, Copy, Debug)]
pub struct LogClock {
    base_log_time_ms: u64,
    base_at: MonotonicTime,
    /// The log time of the latest entry, which is a lower bound for the clock.
    last_entry_time_ms: u64,
    /// Whether this broker is the leader, whose clock the others follow.
    is_leader: bool,
    /// Whether this broker has led or followed a leader since it started.
    has_synced_with_leader: bool,
}

impl LogClock {
    /// Creates a clock that reads `base_log_time_ms` at `now`.
    #[must_use]
    pub fn new(base_log_time_ms: u64, now: MonotonicTime) -> Self {
        Self {
            base_log_time_ms,
            base_at: now,
            last_entry_time_ms: base_log_time_ms,
            is_leader: false,
            has_synced_with_leader: false,
        }
    }

    /// Returns the current log time in milliseconds.
    #[must_use]
    pub fn now_ms(&self, now: MonotonicTime) -> u64 {
        let elapsed_ms = now.micros_since(self.base_at) / 1000;
        let counted_ms =
            if self.is_leader { elapsed_ms } else { elapsed_ms - elapsed_ms / DRIFT_MARGIN_DIVISOR };
        self.base_log_time_ms.saturating_add(counted_ms)
    }

    /// Records that this broker has gained or lost leadership.
    pub fn set_leader(&mut self, is_leader: bool, now: MonotonicTime) {
        self.base_log_time_ms = self.now_ms(now);
        inject_bug!(ExpiryAtElection if is_leader, self.base_log_time_ms += 3_600_000);
        self.base_at = now;
        self.is_leader = is_leader;
        self.has_synced_with_leader |= is_leader;
    }

    /// Sets the clock to the leader's log time, but never below the latest log time in the log.
    pub fn sync_to_leader(&mut self, ms: u64, now: MonotonicTime) {
        inject_bug!(ClockNeverFalls if ms < self.now_ms(now), return);
        self.base_log_time_ms = ms.max(self.last_entry_time_ms);
        self.base_at = now;
        self.has_synced_with_leader = true;
    }

    /// Advances the clock of a broker that has had no leader since it started to that of a peer. The broker knows only
    /// the log time of its last entry, which may be minutes old. If it won an election, all leases would gain that
    /// time.
    ///
    /// The last entries of both must have the same term. The peer may otherwise track the clock of an earlier leader,
    /// which is ahead if log time has stopped since.
    pub fn catch_up_with_peer(&mut self, ms: u64, now: MonotonicTime) {
        if !self.has_synced_with_leader && ms > self.now_ms(now) {
            self.base_log_time_ms = ms;
            self.base_at = now;
        }
    }

    /// Advances the clock at full speed for the next `micros` microseconds, without the safety margin for drift, as if
    /// the leader's heartbeats had confirmed that time.
    pub fn advance_without_drift_margin(&mut self, micros: u64) {
        let ms = micros / 1000;
        self.base_log_time_ms += ms;
        self.base_at = self.base_at + ms * 1000;
    }

    /// Advances the clock to at least the log time of an entry.
    pub fn observe_entry(&mut self, ms: u64, now: MonotonicTime) {
        self.last_entry_time_ms = self.last_entry_time_ms.max(ms);
        if ms > self.now_ms(now) {
            self.base_log_time_ms = ms;
            self.base_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_clock_follows_the_leader_but_never_drops_below_the_log() {
        let mut clock = LogClock::new(500, MonotonicTime::from_ms(10));
        clock.set_leader(true, MonotonicTime::from_ms(10));
        assert_eq!(clock.now_ms(MonotonicTime::from_ms(40)), 530);
        clock.sync_to_leader(520, MonotonicTime::from_ms(40));
        assert_eq!(clock.now_ms(MonotonicTime::from_ms(40)), 520, "a fast clock is set back");

        clock.sync_to_leader(400, MonotonicTime::from_ms(40));
        assert_eq!(
            clock.now_ms(MonotonicTime::from_ms(40)),
            500,
            "never below the latest log time in the log"
        );

        clock.observe_entry(900, MonotonicTime::from_ms(50));
        clock.sync_to_leader(800, MonotonicTime::from_ms(60));
        assert_eq!(clock.now_ms(MonotonicTime::from_ms(70)), 910);
        assert_eq!(
            clock.now_ms(MonotonicTime::from_ms(5)),
            900,
            "a monotonic clock that went back counts as no elapsed time"
        );

        clock.set_leader(false, MonotonicTime::from_ms(70));
        assert_eq!(
            clock.now_ms(MonotonicTime::from_ms(150)),
            910 + 70,
            "a follower subtracts the drift margin"
        );
    }
}

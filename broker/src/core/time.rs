//! Time is an argument: the core never asks a clock.

use std::ops::{Add, Sub};

/// A moment on the driver's monotonic clock, in microseconds since a start that the driver chose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// The moment `ms` milliseconds after the start.
    #[must_use]
    pub const fn from_ms(ms: u64) -> Self {
        Self(ms * 1000)
    }

    /// Microseconds from `earlier` to `self`; 0 if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Time {
    type Output = Self;

    fn add(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }
}

impl Sub for Time {
    type Output = u64;

    fn sub(self, earlier: Self) -> u64 {
        self.since(earlier)
    }
}

/// A broker that does not lead counts less time than its own clock shows: it leaves out one part in this many. If its
/// clock runs fast, the broker must not end sessions early when it is elected.
const CAUTION: u64 = 8;

/// Log time: the only clock of the state machine, in milliseconds. It never falls from one entry to the next.
///
/// The leader stamps log time into every entry and every heartbeat. The other brokers remember the last value that
/// they heard, and add the time that has passed since on their own monotonic clock. So a new leader goes on from
/// there, and nobody asks a wall clock.
///
/// The others follow the leader's clock down as well as up. Otherwise a broker whose clock runs fast would be minutes
/// ahead after a day, and would end every short session when it is elected.
///
/// Log time stands still while no broker runs that remembers it. So leases can live longer, but never shorter.
#[derive(Clone, Copy, Debug)]
pub struct LogClock {
    heard_ms: u64,
    at: Time,
    /// The latest log time in the log. The clock never shows less.
    floor_ms: u64,
    /// True while this broker leads, and the others follow its clock.
    leads: bool,
}

impl LogClock {
    /// A clock that shows `heard_ms` at `now`.
    #[must_use]
    pub fn new(heard_ms: u64, now: Time) -> Self {
        Self { heard_ms, at: now, floor_ms: heard_ms, leads: false }
    }

    /// Log time now, in milliseconds.
    #[must_use]
    pub fn read(&self, now: Time) -> u64 {
        let elapsed_ms = now.since(self.at) / 1000;
        let counted_ms = if self.leads { elapsed_ms } else { elapsed_ms - elapsed_ms / CAUTION };
        self.heard_ms.saturating_add(counted_ms)
    }

    /// Notes that this broker begins to lead, or that it no longer leads.
    pub fn lead(&mut self, leads: bool, now: Time) {
        let hour_ms = if sequor_wal::bugs::is_planted("expiry-at-election") && leads { 3_600_000 } else { 0 };
        (self.heard_ms, self.at, self.leads) = (self.read(now) + hour_ms, now, leads);
    }

    /// Sets the clock to the leader's, but never below the time of an entry.
    pub fn follow(&mut self, ms: u64, now: Time) {
        if sequor_wal::bugs::is_planted("clock-never-falls") && ms < self.read(now) {
            return;
        }
        (self.heard_ms, self.at) = (ms.max(self.floor_ms), now);
    }

    /// Counts so many of the coming microseconds without caution, as if the leader's heartbeats had told of them.
    pub fn count_in_full(&mut self, micros: u64) {
        let ms = micros / 1000;
        (self.heard_ms, self.at) = (self.heard_ms + ms, self.at + ms * 1000);
    }

    /// Notes the log time of an entry.
    pub fn pass(&mut self, ms: u64, now: Time) {
        self.floor_ms = self.floor_ms.max(ms);
        if ms > self.read(now) {
            (self.heard_ms, self.at) = (ms, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_time_goes_on_with_own_time_and_never_falls() {
        let mut clock = LogClock::new(500, Time::from_ms(10));
        clock.lead(true, Time::from_ms(10));
        assert_eq!(clock.read(Time::from_ms(40)), 530);
        clock.follow(520, Time::from_ms(40));
        assert_eq!(clock.read(Time::from_ms(40)), 520, "it ran too fast");
        clock.follow(400, Time::from_ms(40));
        assert_eq!(clock.read(Time::from_ms(40)), 500, "never below what stands in the log");
        clock.pass(900, Time::from_ms(50));
        clock.follow(800, Time::from_ms(60));
        assert_eq!(clock.read(Time::from_ms(70)), 910);
        assert_eq!(clock.read(Time::from_ms(5)), 900, "a monotonic clock that fell counts as no time");
        clock.lead(false, Time::from_ms(70));
        assert_eq!(clock.read(Time::from_ms(150)), 910 + 70, "for who only follows, less time passes");
    }
}

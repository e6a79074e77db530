//! The election timeout, which follows the speed of the disks and of the processors.
//!
//! A vote counts only when it is synced. A candidate syncs its own vote, and then waits for the votes of its peers.
//! Each of these syncs may have to wait for another sync that is under way. If the election timeout is shorter than
//! all that, every election ends before its votes arrive, and the cluster never gets a leader. Where the brokers wait
//! for a processor, the heartbeats of a healthy leader come late, and each needless election makes all clients turn to
//! another broker, which takes still more of the processors. So a broker *stretches* the timeout when it has to:
//!
//! | sign | new timeout |
//! |---|---|
//! | all the last syncs of this broker were slow | four times the shortest of them |
//! | this broker or its leader was held up twice in ten seconds: its ticks came late | four times the shorter time |
//! | a vote came too late for its election: a peer or network is slow | twice the old one, until there is a leader |
//!
//! A broker forgets a stretch slowly, because the next needless election would come at once otherwise.
//!
//! The timeout is never longer than [`STRETCH_MAX`] times the configured one. What a broker remembers, and what
//! processors cause, ends at [`MODERATE_US_MAX`], so that a dead leader is replaced soon. Everything that a broker
//! measures in election timeouts is stretched with it (`stall.rs`). Heartbeats keep their pace, so no broker hears of a
//! leader later than before.

use std::collections::VecDeque;

use sequor_wal::Term;

use crate::core::time::Time;

/// Number of syncs that the broker remembers. If only some of them hang, the disk does not count as slow. Count.
const SYNCS: usize = 5;
/// With fewer syncs than this, the broker knows nothing about its disk. Count.
const SYNCS_MIN: usize = 2;
/// Syncs that an election takes, one after the other. Count.
const SYNCS_PER_ELECTION: u64 = 4;
/// Times that brokers may be held up between two heartbeats, or in an election, one after the other. Count.
const HOLD_UPS_PER_ELECTION: u64 = 4;
/// A broker that is held up only once in this time does not count as one that waits for a processor. Microseconds.
const HELD_UP_WITHIN_US: u64 = 10_000_000;
/// A broker that was held up for longer was stopped, or its machine was suspended. That says nothing about the next
/// time. Microseconds.
const HOLD_UP_US_MAX: u64 = 1_000_000;
/// The longest election timeout, as a multiple of the configured one. With the default of 150 ms it is 3 s, which is
/// enough for syncs of 750 ms.
const STRETCH_MAX: u64 = 20;
/// The longest election timeout that processors cause, or that a broker keeps after its cause is gone. Microseconds.
const MODERATE_US_MAX: u64 = 1_000_000;
/// A stretch without a cause is halved after this time. Microseconds.
const HALVED_AFTER_US: u64 = 60_000_000;

/// See the file's header.
#[derive(Debug)]
pub(super) struct Pace {
    /// The configured election timeout. Microseconds.
    election_us: u64,
    /// How long each of the last syncs took. Microseconds.
    syncs: VecDeque<u64>,
    /// The two longest times that this broker was held up since `held_up_since`, the longer one first. Microseconds.
    held_up_us: [u64; 2],
    held_up_since: Time,
    /// What the leader says of itself. Microseconds.
    leader_held_up_us: u64,
    /// The last term in which a vote came too late.
    late_term: Term,
    /// The stretch that late votes have caused.
    late_stretch: u64,
    /// The stretch that is not forgotten yet, and when it had a cause or was halved.
    remembered: (u64, Time),
}

impl Pace {
    pub(super) fn new(election_us: u64, now: Time) -> Self {
        Self {
            election_us,
            syncs: VecDeque::new(),
            held_up_us: [0; 2],
            held_up_since: now,
            leader_held_up_us: 0,
            late_term: 0,
            late_stretch: 1,
            remembered: (1, now),
        }
    }

    /// Notes how long a sync took. Microseconds.
    pub(super) fn synced(&mut self, micros: u64) {
        if self.syncs.len() == SYNCS {
            self.syncs.pop_front();
        }
        self.syncs.push_back(micros);
    }

    /// Notes that a tick came, and how late. Microseconds.
    pub(super) fn ticked(&mut self, now: Time, late_us: u64) {
        if now.since(self.held_up_since) >= HELD_UP_WITHIN_US {
            (self.held_up_us, self.held_up_since) = ([0; 2], now);
        }
        let [longest, second] = self.held_up_us;
        if late_us <= HOLD_UP_US_MAX {
            self.held_up_us = [longest.max(late_us), second.max(late_us.min(longest))];
        }
        self.remember(now);
    }

    /// Takes the word of the leader about how long it is held up. Microseconds.
    pub(super) fn leader_is_held_up(&mut self, micros: u64) {
        self.leader_held_up_us = micros.min(HOLD_UP_US_MAX);
    }

    /// How long this broker has to wait for a processor, or for its own work. Microseconds.
    pub(super) fn held_up_us(&self) -> u64 {
        self.held_up_us[1]
    }

    fn remember(&mut self, now: Time) {
        let caused = self.caused_stretch().min(self.moderate());
        let (stretch, since) = self.remembered;
        if caused >= stretch {
            self.remembered = (caused, now);
        } else if now.since(since) >= HALVED_AFTER_US {
            self.remembered = (caused.max(stretch / 2), now);
        }
    }

    /// Notes that a vote for this broker came after its election was over. `term` is the current term.
    pub(super) fn vote_came_late(&mut self, term: Term) {
        if term > self.late_term {
            self.late_term = term;
            self.late_stretch = (2 * self.stretch()).min(STRETCH_MAX);
        }
    }

    /// Notes that there is a leader, so elections succeed.
    pub(super) fn elected(&mut self) {
        self.late_stretch = 1;
    }

    /// The current election timeout, as a multiple of the configured one.
    pub(super) fn stretch(&self) -> u64 {
        self.caused_stretch().max(self.remembered.0)
    }

    fn caused_stretch(&self) -> u64 {
        let held_up_us = self.held_up_us().max(self.leader_held_up_us);
        let by_processor = (HOLD_UPS_PER_ELECTION * held_up_us).div_ceil(self.election_us);
        let stretch = self.stretch_by_disk().max(by_processor.min(self.moderate())).max(self.late_stretch);
        stretch.min(STRETCH_MAX)
    }

    fn moderate(&self) -> u64 {
        (MODERATE_US_MAX / self.election_us).max(1)
    }

    fn stretch_by_disk(&self) -> u64 {
        SYNCS_PER_ELECTION * self.shortest_sync_us() / self.election_us
    }

    fn shortest_sync_us(&self) -> u64 {
        self.syncs.iter().copied().min().filter(|_| self.syncs.len() >= SYNCS_MIN).unwrap_or(0)
    }

    /// The shortest of the last syncs, if it stretches the timeout. Microseconds.
    pub(super) fn slow_sync_us(&self) -> Option<u64> {
        (self.stretch_by_disk() > 1).then(|| self.shortest_sync_us())
    }

    /// Minimum time without a leader before an election. Microseconds.
    pub(super) fn election_us(&self) -> u64 {
        self.election_us * self.stretch()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(syncs_ms: &[u64]) -> u64 {
        let mut pace = Pace::new(150_000, Time(0));
        syncs_ms.iter().for_each(|ms| pace.synced(ms * 1000));
        pace.election_us() / 1000
    }

    #[test]
    fn the_timeout_follows_a_disk_that_is_always_slow_within_its_bound() {
        assert_eq!((after(&[]), after(&[1, 2, 1])), (150, 150));
        assert_eq!((after(&[200]), after(&[200, 300])), (150, 750));
        assert_eq!(after(&[9_000; 9]), 3_000);
    }

    #[test]
    fn a_sync_that_hangs_among_others_is_no_slow_disk() {
        assert_eq!(after(&[1, 2_000, 2_000, 2_000, 2_000]), 150);
        assert_eq!(after(&[1, 300, 300, 300, 300, 300]), 1_200, "five in a row are");
    }

    #[test]
    fn each_election_whose_votes_come_late_doubles_it_until_there_is_a_leader() {
        let mut pace = Pace::new(150_000, Time(0));
        let mut after_vote_in = |term| {
            pace.vote_came_late(term);
            pace.stretch()
        };
        assert_eq!([2, 2, 3, 4, 5, 6, 7].map(&mut after_vote_in), [2, 2, 4, 8, 16, 20, 20]);
        pace.elected();
        assert_eq!(pace.stretch(), 1);
    }

    /// The stretch after ticks at these seconds that were late by these milliseconds.
    fn after_ticks(ticks: &[(u64, u64)]) -> u64 {
        let mut pace = Pace::new(150_000, Time(0));
        ticks.iter().for_each(|(at_s, late_ms)| pace.ticked(Time::from_ms(at_s * 1000), late_ms * 1000));
        pace.stretch()
    }

    #[test]
    fn a_broker_that_is_held_up_again_and_again_waits_longer_for_its_leader() {
        assert_eq!(after_ticks(&[(1, 1), (2, 2), (3, 3)]), 1, "no timer is exact");
        assert_eq!(after_ticks(&[(1, 200)]), 1, "once is an accident");
        assert_eq!(after_ticks(&[(1, 200), (12, 200)]), 1, "so is once in a while");
        assert_eq!(after_ticks(&[(1, 50), (2, 200)]), 2);
        assert_eq!(after_ticks(&[(1, 200), (2, 50), (3, 90)]), 3);
        assert_eq!(after_ticks(&[(1, 900), (2, 900)]), 6, "and no longer than a second");
        assert_eq!(after_ticks(&[(1, 1_001), (2, 60_000)]), 1, "it was stopped");
    }

    #[test]
    fn a_follower_waits_longer_for_a_leader_that_is_held_up() {
        let mut pace = Pace::new(150_000, Time(0));
        pace.leader_is_held_up(100_000);
        assert_eq!((pace.stretch(), pace.held_up_us()), (3, 0));
    }

    #[test]
    fn a_stretch_is_forgotten_in_minutes() {
        let mut pace = Pace::new(150_000, Time(0));
        let second = |at: u64| Time::from_ms(at * 1000);
        (1..=2).for_each(|at| pace.ticked(second(at), 900_000));
        let mut after = |at| {
            pace.ticked(second(at), 0);
            pace.stretch()
        };
        assert_eq!([9, 60, 75, 134, 136, 196].map(&mut after), [6, 6, 3, 3, 1, 1]);
    }
}

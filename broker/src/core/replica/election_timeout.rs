//! The adaptive election timeout, which grows when the network or the disks are slow, or brokers are starved of CPU.
//!
//! A vote counts only after it is fsynced. A candidate fsyncs its own vote and then waits for the votes of its peers.
//! Each of these fsyncs may queue behind one that is already in flight. If the election timeout is shorter than their
//! sum, every election expires before its votes arrive, and the cluster never elects a leader. When brokers are starved
//! of CPU, the heartbeats of a healthy leader arrive late, and each needless election makes all clients reconnect,
//! which costs even more CPU. So a broker multiplies the configured timeout when necessary:
//!
//! | symptom | new timeout |
//! |---|---|
//! | a quorum is far away (`round_trips.rs`) | four round trips |
//! | all recent fsyncs of this broker were slow | four times the fastest of them |
//! | ticks of this broker or its leader were late twice in ten seconds | four times the shorter delay |
//! | a vote arrived after its election: a peer or the network is slow | doubled, until a leader is elected |
//!
//! The election timeout's multiplier decays slowly, because otherwise the next needless election would follow
//! immediately. The round-trip time needs no decay, because it is measured continuously.
//!
//! The election timeout never exceeds [`MULTIPLIER_MAX`] times the configured value. A timeout that is decaying, or is
//! caused by scheduling delays, is capped at [`SOFT_TIMEOUT_US_MAX`], so that a dead leader is still replaced quickly.
//! Every duration that is measured in election timeouts scales with the timeout (`disk_stall.rs`). The heartbeat
//! interval does not change, so followers learn of a leader as quickly as before.

use std::collections::VecDeque;

use sequor_wal::Term;

use crate::core::time::MonotonicTime;

/// Number of recent fsync latencies to track. The disk counts as slow only if all of them are slow.
const SYNC_SAMPLES_MAX: usize = 5;
/// Minimum number of fsync samples needed to classify the disk as slow.
const SYNC_SAMPLES_MIN: usize = 2;
/// Number of sequential fsyncs that one election can take.
const SYNCS_PER_ELECTION: u64 = 4;
/// Number of round trips in an election timeout. The pre-vote and the vote take one each, and the rest makes it
/// unlikely that two brokers become candidates before either has received the other's request.
const ROUND_TRIPS_PER_ELECTION: u64 = 4;
/// Number of sequential scheduling delays that can occur between two heartbeats or in one election.
const DELAYS_PER_ELECTION: u64 = 4;
/// Window in which a broker must be delayed twice to count as starved of CPU, in microseconds.
const DELAY_WINDOW_US: u64 = 10_000_000;
/// Longest scheduling delay that is counted, in microseconds. A longer delay means that the process was stopped or the
/// machine was suspended, which does not predict further delays.
pub(super) const DELAY_US_MAX: u64 = 1_000_000;
/// The longest election timeout, as a multiple of the configured one. With the default of 150 ms it is 3 s, which is
/// enough for syncs of 750 ms.
const MULTIPLIER_MAX: u64 = 20;
/// Cap on an election timeout that is caused by scheduling delays or is still decaying, in microseconds.
const SOFT_TIMEOUT_US_MAX: u64 = 1_000_000;
/// Interval at which the election timeout's multiplier is halved once the cause of the increase is gone, in
/// microseconds.
const HALF_LIFE_US: u64 = 60_000_000;

/// Computes the current election timeout from the round-trip time, fsync latencies, scheduling delays and late votes.
#[derive(Debug)]
pub(super) struct ElectionTimeout {
    /// The configured election timeout, in microseconds.
    configured_us: u64,
    /// The round-trip time to a quorum, in microseconds.
    quorum_rtt_us: u64,
    /// Latencies of the most recent fsyncs, in microseconds.
    recent_fsync_latencies_us: VecDeque<u64>,
    /// The two longest scheduling delays since `delay_window_start`, longest first, in microseconds.
    longest_scheduling_delays_us: [u64; 2],
    delay_window_start: MonotonicTime,
    /// The scheduling delay that the leader reports for itself, in microseconds.
    leader_scheduling_delay_us: u64,
    /// The last term in which a vote came too late.
    last_late_vote_term: Term,
    /// The factor by which late votes have increased the election timeout.
    late_vote_multiplier: u64,
    /// The decaying multiplier, and the time at which it was last raised, confirmed or halved.
    decaying_multiplier: (u64, MonotonicTime),
}

impl ElectionTimeout {
    pub(super) fn new(election_us: u64, now: MonotonicTime) -> Self {
        Self {
            configured_us: election_us,
            quorum_rtt_us: 0,
            recent_fsync_latencies_us: VecDeque::new(),
            longest_scheduling_delays_us: [0; 2],
            delay_window_start: now,
            leader_scheduling_delay_us: 0,
            last_late_vote_term: 0,
            late_vote_multiplier: 1,
            decaying_multiplier: (1, now),
        }
    }

    /// Sets the round-trip time to a quorum, in microseconds.
    pub(super) fn set_quorum_rtt(&mut self, micros: u64) {
        self.quorum_rtt_us = micros;
    }

    /// Records the latency of an fsync, in microseconds.
    pub(super) fn record_fsync_latency(&mut self, micros: u64) {
        if self.recent_fsync_latencies_us.len() == SYNC_SAMPLES_MAX {
            self.recent_fsync_latencies_us.pop_front();
        }
        self.recent_fsync_latencies_us.push_back(micros);
    }

    /// Records a tick that fired `late_us` microseconds late.
    pub(super) fn record_tick_delay(&mut self, now: MonotonicTime, late_us: u64) {
        if now.micros_since(self.delay_window_start) >= DELAY_WINDOW_US {
            self.longest_scheduling_delays_us = [0; 2];
            self.delay_window_start = now;
        }
        let [longest, second] = self.longest_scheduling_delays_us;
        if late_us <= DELAY_US_MAX {
            self.longest_scheduling_delays_us = [longest.max(late_us), second.max(late_us.min(longest))];
        }
        self.decay_multiplier(now);
    }

    /// Records the scheduling delay that the leader reports for itself, in microseconds.
    pub(super) fn record_leader_scheduling_delay(&mut self, micros: u64) {
        self.leader_scheduling_delay_us = micros.min(DELAY_US_MAX);
    }

    /// Returns this broker's recurring scheduling delay in microseconds, caused by waiting for a CPU or by long
    /// event-loop iterations.
    pub(super) fn scheduling_delay_us(&self) -> u64 {
        self.longest_scheduling_delays_us[1]
    }

    fn decay_multiplier(&mut self, now: MonotonicTime) {
        let required = self.required_multiplier().min(self.soft_multiplier_max());
        let (multiplier, since) = self.decaying_multiplier;
        if required >= multiplier {
            self.decaying_multiplier = (required, now);
        } else if now.micros_since(since) >= HALF_LIFE_US {
            self.decaying_multiplier = (required.max(multiplier / 2), now);
        }
    }

    /// Records that a vote for this broker arrived after its election had ended. `term` is the current term.
    pub(super) fn record_late_vote(&mut self, term: Term) {
        if term > self.last_late_vote_term {
            self.last_late_vote_term = term;
            self.late_vote_multiplier = (2 * self.multiplier()).min(MULTIPLIER_MAX);
        }
    }

    /// Resets the multiplier for late votes, because a leader was elected.
    pub(super) fn reset_late_vote_multiplier(&mut self) {
        self.late_vote_multiplier = 1;
    }

    /// Returns the current election timeout as a multiple of the configured one.
    pub(super) fn multiplier(&self) -> u64 {
        let by_network = (ROUND_TRIPS_PER_ELECTION * self.quorum_rtt_us).div_ceil(self.configured_us);
        self.required_multiplier().max(self.decaying_multiplier.0).max(by_network.min(MULTIPLIER_MAX))
    }

    fn required_multiplier(&self) -> u64 {
        let delay_us = self.scheduling_delay_us().max(self.leader_scheduling_delay_us);
        let by_processor = (DELAYS_PER_ELECTION * delay_us).div_ceil(self.configured_us);
        let multiplier = self
            .fsync_latency_multiplier()
            .max(by_processor.min(self.soft_multiplier_max()))
            .max(self.late_vote_multiplier);
        multiplier.min(MULTIPLIER_MAX)
    }

    fn soft_multiplier_max(&self) -> u64 {
        (SOFT_TIMEOUT_US_MAX / self.configured_us).max(1)
    }

    fn fsync_latency_multiplier(&self) -> u64 {
        SYNCS_PER_ELECTION * self.min_recent_fsync_latency_us() / self.configured_us
    }

    fn min_recent_fsync_latency_us(&self) -> u64 {
        self.recent_fsync_latencies_us
            .iter()
            .copied()
            .min()
            .filter(|_| self.recent_fsync_latencies_us.len() >= SYNC_SAMPLES_MIN)
            .unwrap_or(0)
    }

    /// Returns the latency of the fastest recent fsync in microseconds, if it is slow enough to extend the timeout.
    pub(super) fn slow_fsync_latency_us(&self) -> Option<u64> {
        (self.fsync_latency_multiplier() > 1).then(|| self.min_recent_fsync_latency_us())
    }

    /// Returns the current election timeout (the minimum time without a leader before an election), in microseconds.
    pub(super) fn current_us(&self) -> u64 {
        self.configured_us * self.multiplier()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeout_ms_after_syncs(syncs_ms: &[u64]) -> u64 {
        let mut timeout = ElectionTimeout::new(150_000, MonotonicTime(0));
        syncs_ms.iter().for_each(|ms| timeout.record_fsync_latency(ms * 1000));
        timeout.current_us() / 1000
    }

    #[test]
    fn timeout_grows_with_consistently_slow_syncs_up_to_the_cap() {
        assert_eq!((timeout_ms_after_syncs(&[]), timeout_ms_after_syncs(&[1, 2, 1])), (150, 150));
        assert_eq!((timeout_ms_after_syncs(&[200]), timeout_ms_after_syncs(&[200, 300])), (150, 750));
        assert_eq!(timeout_ms_after_syncs(&[9_000; 9]), 3_000);
    }

    #[test]
    fn timeout_is_at_least_four_round_trips_up_to_the_cap() {
        let mut timeout = ElectionTimeout::new(150_000, MonotonicTime(0));
        let mut timeout_ms = |round_trip_ms: u64| {
            timeout.set_quorum_rtt(round_trip_ms * 1000);
            timeout.record_tick_delay(MonotonicTime(0), 0);
            timeout.current_us() / 1000
        };
        assert_eq!([37, 100, 400, 2_000, 1].map(&mut timeout_ms), [150, 450, 1_650, 3_000, 150]);
    }

    #[test]
    fn one_fast_recent_sync_keeps_the_configured_timeout() {
        assert_eq!(timeout_ms_after_syncs(&[1, 2_000, 2_000, 2_000, 2_000]), 150);
        assert_eq!(
            timeout_ms_after_syncs(&[1, 300, 300, 300, 300, 300]),
            1_200,
            "five slow syncs in a row extend the timeout"
        );
    }

    #[test]
    fn late_votes_double_the_timeout_per_term_until_a_leader_is_elected() {
        let mut timeout = ElectionTimeout::new(150_000, MonotonicTime(0));
        let mut after_vote_in = |term| {
            timeout.record_late_vote(term);
            timeout.multiplier()
        };
        assert_eq!([2, 2, 3, 4, 5, 6, 7].map(&mut after_vote_in), [2, 2, 4, 8, 16, 20, 20]);
        timeout.reset_late_vote_multiplier();
        assert_eq!(timeout.multiplier(), 1);
    }

    /// Returns the multiplier after the given ticks, each a pair of (time in seconds, delay in milliseconds).
    fn multiplier_after_ticks(ticks: &[(u64, u64)]) -> u64 {
        let mut timeout = ElectionTimeout::new(150_000, MonotonicTime(0));
        ticks.iter().for_each(|(at_s, late_ms)| {
            timeout.record_tick_delay(MonotonicTime::from_ms(at_s * 1000), late_ms * 1000);
        });
        timeout.multiplier()
    }

    #[test]
    fn repeated_scheduling_delays_extend_the_timeout() {
        assert_eq!(multiplier_after_ticks(&[(1, 1), (2, 2), (3, 3)]), 1, "timer jitter is ignored");
        assert_eq!(multiplier_after_ticks(&[(1, 200)]), 1, "a single delay is ignored");
        assert_eq!(
            multiplier_after_ticks(&[(1, 200), (12, 200)]),
            1,
            "delays in different windows are ignored"
        );
        assert_eq!(multiplier_after_ticks(&[(1, 50), (2, 200)]), 2);
        assert_eq!(multiplier_after_ticks(&[(1, 200), (2, 50), (3, 90)]), 3);
        assert_eq!(multiplier_after_ticks(&[(1, 900), (2, 900)]), 6, "the timeout is capped at one second");
        assert_eq!(multiplier_after_ticks(&[(1, 1_001), (2, 60_000)]), 1, "a stopped process is ignored");
    }

    #[test]
    fn follower_extends_its_timeout_when_the_leader_reports_delays() {
        let mut timeout = ElectionTimeout::new(150_000, MonotonicTime(0));
        timeout.record_leader_scheduling_delay(100_000);
        assert_eq!((timeout.multiplier(), timeout.scheduling_delay_us()), (3, 0));
    }

    #[test]
    fn multiplier_decays_within_minutes() {
        let mut timeout = ElectionTimeout::new(150_000, MonotonicTime(0));
        let second = |at: u64| MonotonicTime::from_ms(at * 1000);
        (1..=2).for_each(|at| timeout.record_tick_delay(second(at), 900_000));
        let mut after = |at| {
            timeout.record_tick_delay(second(at), 0);
            timeout.multiplier()
        };
        assert_eq!([9, 60, 75, 134, 136, 196].map(&mut after), [6, 6, 3, 3, 1, 1]);
    }
}

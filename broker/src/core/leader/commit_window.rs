//! The commit window: the limit on the bytes that a leader has proposed and not yet committed.
//!
//! Entries commit in order, so a request waits for all uncommitted bytes before it. On a slow link, a bulk import would
//! put many seconds of data ahead of each lease renewal. The leader therefore admits only as much as it can commit
//! within a *target latency*: twice the latency of an idle cluster, plus [`QUEUE_DELAY_US`]. Other requests wait in the
//! fair queue (`fair_queue.rs`), where small ones can overtake.
//!
//! Each commit measures the rate, as BBR measures its delivery rate: the bytes that were uncommitted when the entry was
//! proposed, divided by the time since the last commit before that. A commit within the target can only enlarge the
//! window, because the clients may have had little to send. A slower commit shrinks it.

use std::collections::VecDeque;

use sequor_injected_bugs::inject_bug;
use sequor_wal::Index;

use crate::core::time::MonotonicTime;

/// The initial and minimum size of the window, in bytes.
const WINDOW_BYTES_MIN: usize = 128 << 10;
/// How long a request may wait behind uncommitted entries in addition to their round trips, in microseconds.
const QUEUE_DELAY_US: u64 = 300_000;
/// The window grows to at most this many times the bytes of a measurement. A short burst can be much faster than the
/// link's sustained rate.
const GROWTH_MAX: u64 = 4;
/// How long the best measurement of the rate or the latency stays valid, in microseconds.
const MEASUREMENT_LIFETIME_US: u64 = 30_000_000;

/// An entry that is not committed yet.
#[derive(Clone, Copy, Debug)]
struct Proposal {
    index: Index,
    proposed_at: MonotonicTime,
    bytes: usize,
    /// The bytes that were uncommitted before this entry was proposed.
    prior_uncommitted_bytes: usize,
    /// Since when those bytes have been crossing the link.
    prior_uncommitted_since: MonotonicTime,
}

/// Limits a leader's uncommitted bytes by the measured commit rate.
///
/// Invariant: `uncommitted_bytes` is the sum of the bytes of `uncommitted_proposals`.
#[derive(Debug, Default)]
pub(super) struct CommitWindow {
    uncommitted_proposals: VecDeque<Proposal>,
    uncommitted_bytes: usize,
    /// The time of the last commit, or of a later proposal that found nothing uncommitted.
    uncommitted_since: MonotonicTime,
    /// The bytes that commit within the target latency, and when that was measured.
    measured_capacity_bytes: (usize, MonotonicTime),
    /// The lowest recent commit latency in microseconds, and when it was measured.
    base_latency_us: Option<(u64, MonotonicTime)>,
    /// Whether the window is at its minimum until the base latency is measured again. Slow commits alone do not show
    /// whether the link is full or its round trip has become longer.
    is_probing_base_latency: bool,
}

impl CommitWindow {
    /// Returns how many more bytes the leader may propose. The last request that it admits may exceed that.
    pub(super) fn available_bytes(&self) -> usize {
        inject_bug!(NarrowNoCommitWindow, return usize::MAX);
        let bytes = if self.is_probing_base_latency { 0 } else { self.measured_capacity_bytes.0 };
        bytes.max(WINDOW_BYTES_MIN).saturating_sub(self.uncommitted_bytes)
    }

    /// Records a proposed entry.
    pub(super) fn record_proposal(&mut self, now: MonotonicTime, index: Index, bytes: usize) {
        if self.uncommitted_proposals.is_empty() {
            self.uncommitted_since = now;
        }

        let prior_uncommitted_bytes = self.uncommitted_bytes;
        let prior_uncommitted_since = self.uncommitted_since;
        self.uncommitted_proposals.push_back(Proposal {
            index,
            proposed_at: now,
            bytes,
            prior_uncommitted_bytes,
            prior_uncommitted_since,
        });
        self.uncommitted_bytes += bytes;
    }

    /// Records that the entries up to `commit` are committed, and resizes the window.
    ///
    /// The latency of a large entry includes the time to transmit it. So the base latency counts only up to the
    /// election timeout, which covers a round trip and an fsync.
    pub(super) fn record_commit(&mut self, now: MonotonicTime, commit: Index, election_timeout_us: u64) {
        let is_expired = |measured_at| now.micros_since(measured_at) > MEASUREMENT_LIFETIME_US;
        while let Some(proposal) =
            self.uncommitted_proposals.pop_front_if(|proposal| proposal.index <= commit)
        {
            self.uncommitted_bytes -= proposal.bytes;
            self.uncommitted_since = now;
            let latency_us = now.micros_since(proposal.proposed_at).max(1);
            // Only an entry with little ahead of it may raise the base latency. Otherwise a full window would raise
            // the target, which would enlarge the window.
            let is_unloaded = proposal.prior_uncommitted_bytes < WINDOW_BYTES_MIN;
            let (base_us, base_at) = *self.base_latency_us.insert(match self.base_latency_us {
                Some((us, at)) if us < latency_us && !(is_unloaded && is_expired(at)) => (us, at),
                _ => (latency_us, now),
            });
            let target_us = 2 * base_us.min(election_timeout_us) + QUEUE_DELAY_US;
            self.is_probing_base_latency =
                is_expired(base_at) && (self.is_probing_base_latency || latency_us > target_us);

            let bytes = (proposal.prior_uncommitted_bytes + proposal.bytes) as u64;
            let interval_us = now.micros_since(proposal.prior_uncommitted_since).max(1);
            let bytes = (bytes.saturating_mul(target_us) / interval_us).min(bytes * GROWTH_MAX) as usize;
            let (best_bytes, measured_at) = self.measured_capacity_bytes;
            if latency_us > target_us || bytes >= best_bytes || is_expired(measured_at) {
                self.measured_capacity_bytes = (bytes, now);
            }
        }
    }

    /// Recomputes the uncommitted bytes.
    pub(super) fn check_invariants(&self) {
        let bytes: usize = self.uncommitted_proposals.iter().map(|proposal| proposal.bytes).sum();
        assert_eq!(self.uncommitted_bytes, bytes, "the size of the uncommitted entries");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY_BYTES: usize = 50_000;
    const SECOND_US: u64 = 1_000_000;

    /// A leader whose clients always have more to send, and whose entries cross a link in order.
    #[derive(Default)]
    struct SaturatedLeader {
        window: CommitWindow,
        now: MonotonicTime,
        link_free_at: MonotonicTime,
        last_index: Index,
        /// The index, the proposal time and the commit time of each uncommitted entry.
        uncommitted_entries: VecDeque<(Index, MonotonicTime, MonotonicTime)>,
    }

    impl SaturatedLeader {
        /// Runs for some seconds. Returns the bytes that were committed in the last one, and the last latency in µs.
        fn run_for_seconds(&mut self, seconds: u64, bytes_per_second: u64, round_trip_us: u64) -> (u64, u64) {
            let end = self.now + seconds * SECOND_US;
            let mut bytes = 0;
            let mut latency_us = 0;
            while self.now < end {
                while self.window.available_bytes() > 0 {
                    self.last_index += 1;
                    self.window.record_proposal(self.now, self.last_index, ENTRY_BYTES);
                    self.link_free_at =
                        self.link_free_at.max(self.now) + ENTRY_BYTES as u64 * SECOND_US / bytes_per_second;
                    self.uncommitted_entries.push_back((
                        self.last_index,
                        self.now,
                        self.link_free_at + round_trip_us,
                    ));
                }

                let (index, proposed_at, committed_at) = self.uncommitted_entries.pop_front().unwrap();
                self.now = self.now.max(committed_at);
                self.window.record_commit(self.now, index, 150_000.max(3 * round_trip_us));
                latency_us = self.now.micros_since(proposed_at);
                bytes += if end.micros_since(self.now) < SECOND_US { ENTRY_BYTES as u64 } else { 0 };
            }
            (bytes, latency_us)
        }
    }

    #[test]
    fn window_fills_any_link_and_its_latency_does_not_drift() {
        for (rate, round_trip_us) in [(600_000, 2_000), (20_000_000, 1_000), (20_000_000, 400_000)] {
            let mut leader = SaturatedLeader::default();
            for seconds in [4, 200] {
                let (bytes, latency_us) = leader.run_for_seconds(seconds, rate, round_trip_us);
                assert!(bytes >= rate * 9 / 10, "{bytes} of {rate} bytes per second");
                assert!(latency_us < 2 * round_trip_us + 700_000, "{latency_us} µs at {rate}");
            }
        }
    }

    #[test]
    fn small_entry_behind_an_almost_committed_one_does_not_enlarge_the_window() {
        let mut window = CommitWindow::default();
        window.record_proposal(MonotonicTime(0), 1, WINDOW_BYTES_MIN);
        window.record_proposal(MonotonicTime::from_ms(990), 2, 100);
        window.record_commit(MonotonicTime::from_ms(1000), 2, 150_000);
        assert_eq!(window.available_bytes(), WINDOW_BYTES_MIN);
    }

    #[test]
    fn window_shrinks_when_the_link_gets_slower() {
        let mut leader = SaturatedLeader::default();
        leader.run_for_seconds(2, 10_000_000, 2_000);
        let (_, latency_us) = leader.run_for_seconds(15, 600_000, 2_000);
        assert!(latency_us < 500_000, "{latency_us} µs");
    }

    #[test]
    fn window_recovers_when_the_round_trip_gets_longer() {
        let mut leader = SaturatedLeader::default();
        leader.run_for_seconds(2, 10_000_000, 2_000);
        let (bytes, _) = leader.run_for_seconds(40, 10_000_000, 400_000);
        assert!(bytes >= 9_000_000, "{bytes} bytes per second");
    }
}

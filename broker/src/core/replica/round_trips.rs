//! The round-trip times to the peers, from the samples that the driver measures.
//!
//! A paused or overloaded peer inflates single samples, which must not delay the next failover. So the round-trip time
//! of a peer is its shortest recent sample: it falls immediately, and rises after one to two [`WINDOW_US`].

use std::collections::BTreeMap;

use sequor_protocol::BrokerId;

use crate::core::time::MonotonicTime;

/// Length of a window of samples, in microseconds. The current and the previous window count.
const WINDOW_US: u64 = 10_000_000;

/// The recent round-trip times of all peers. A disconnected peer keeps its last value.
#[derive(Debug, Default)]
pub(super) struct PeerRoundTrips {
    by_peer: BTreeMap<BrokerId, WindowedMinimum>,
}

/// The shortest samples of two consecutive windows, in microseconds.
#[derive(Clone, Copy, Debug)]
struct WindowedMinimum {
    window_start: MonotonicTime,
    current_us: u64,
    previous_us: u64,
}

impl PeerRoundTrips {
    /// Records a sample, in microseconds.
    pub(super) fn record(&mut self, now: MonotonicTime, peer: BrokerId, micros: u64) {
        let fresh = WindowedMinimum { window_start: now, current_us: micros, previous_us: micros };
        let minimum = self.by_peer.entry(peer).or_insert(fresh);
        *minimum = match now.micros_since(minimum.window_start) / WINDOW_US {
            0 => WindowedMinimum { current_us: minimum.current_us.min(micros), ..*minimum },
            1 => WindowedMinimum { previous_us: minimum.current_us, ..fresh },
            _ => fresh,
        };
    }

    /// Returns the round-trip time to a peer in microseconds, if it was ever measured.
    pub(super) fn peer_rtt_us(&self, peer: BrokerId) -> Option<u64> {
        self.by_peer.get(&peer).map(|minimum| minimum.current_us.min(minimum.previous_us))
    }

    /// Returns the time in microseconds in which this broker gets responses from a quorum of `voters`, even if its
    /// nearest peer has failed. Further voters, and learners, may be at any distance.
    pub(super) fn quorum_rtt_us(&self, voters: impl Iterator<Item = BrokerId>) -> u64 {
        let all: Vec<_> = voters.map(|voter| self.peer_rtt_us(voter)).collect();
        let mut measured: Vec<_> = all.iter().flatten().copied().collect();
        measured.sort_unstable();
        measured.get(all.len() / 2).or(measured.last()).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_rises_only_after_a_whole_window_of_slow_samples() {
        let mut round_trips = PeerRoundTrips::default();
        let mut after = |(second, micros): (u64, u64)| {
            round_trips.record(MonotonicTime::from_ms(second * 1000), BrokerId(2), micros);
            round_trips.peer_rtt_us(BrokerId(2)).unwrap()
        };
        let samples = [(0, 5), (1, 900), (10, 400), (19, 400), (20, 400), (21, 7), (60, 300)];
        assert_eq!(samples.map(&mut after), [5, 5, 5, 5, 400, 7, 300]);
    }

    #[test]
    fn quorum_round_trip_allows_for_the_failure_of_the_nearest_peer() {
        let mut round_trips = PeerRoundTrips::default();
        let quorum_of =
            |round_trips: &PeerRoundTrips, voters| round_trips.quorum_rtt_us((1..=voters).map(BrokerId));
        assert_eq!(quorum_of(&round_trips, 3), 0);
        round_trips.record(MonotonicTime(0), BrokerId(2), 20);
        assert_eq!(quorum_of(&round_trips, 3), 20, "only measured peers count");
        (3..=5).for_each(|peer| round_trips.record(MonotonicTime(0), BrokerId(peer), peer * 10));
        assert_eq!([1, 3, 5].map(|voters| quorum_of(&round_trips, voters)), [0, 30, 40]);
    }
}

//! The wall-clock time that the brokers agree on.
//!
//! The clock of one machine may be off by days, for example because of a dead battery or a bad time server. So no
//! decision depends on a single clock. Every peer message carries its sender's wall-clock time. The leader takes the
//! median, or the earlier of the two middle values. Its own messages carry that time, and the followers adopt it:
//!
//! ```text
//!   clocks of the voters     12:00:00   12:00:01   31 December       only 12:00:00 and 31 December are known
//!   agreed time                         12:00:01                     12:00:00
//! ```
//!
//! The agreed wall-clock time is stored in each entry, and searches by time use it (`offset_for_time.rs`). Job
//! schedulers query it to decide which schedules are due. Leases and record retention do not use it: they follow log
//! time (`time.rs`).

use std::collections::BTreeMap;

use sequor_protocol::{BrokerId, ClockStatus};

use crate::core::time::MonotonicTime;

/// Tracks the brokers' wall clocks, and computes the agreed time.
#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    /// The local wall-clock time, in milliseconds since the Unix epoch.
    local_wall_ms: i64,
    /// The agreed time, in milliseconds since the Unix epoch.
    agreed_wall_ms: i64,
    /// Each broker's wall-clock time at time 0 of the core's monotonic clock, in milliseconds since the Unix epoch.
    wall_clock_offsets_ms: BTreeMap<BrokerId, i64>,
}

fn monotonic_ms(now: MonotonicTime) -> i64 {
    i64::try_from(now.0 / 1000).unwrap_or(i64::MAX)
}

impl ClusterClock {
    /// Records the wall-clock time that a broker reports.
    pub(super) fn record_broker_time(&mut self, broker: BrokerId, now: MonotonicTime, ms: i64) {
        self.wall_clock_offsets_ms.insert(broker, ms.saturating_sub(monotonic_ms(now)));
    }

    /// Records the local wall-clock time, and updates the agreed time. A follower adopts the leader's time; otherwise
    /// it is the median of the voters' clocks.
    pub(super) fn update(
        &mut self,
        now: MonotonicTime,
        own: (BrokerId, i64),
        leader: Option<BrokerId>,
        voters: impl Iterator<Item = BrokerId>,
    ) {
        let (id, own_ms) = own;
        self.record_broker_time(id, now, own_ms);
        let reported = match leader
            .filter(|leader| *leader != id)
            .and_then(|leader| self.wall_clock_offsets_ms.get(&leader))
        {
            Some(reported) => *reported,
            None => self.median_clock_offset_ms(voters).unwrap_or(self.wall_clock_offsets_ms[&id]),
        };
        self.local_wall_ms = own_ms;
        self.agreed_wall_ms = reported.saturating_add(monotonic_ms(now));
    }

    /// Returns the median clock, or the earlier of the two middle ones: a late action is safer than an early one.
    fn median_clock_offset_ms(&self, voters: impl Iterator<Item = BrokerId>) -> Option<i64> {
        let mut reported: smallvec::SmallVec<[i64; 9]> =
            voters.filter_map(|voter| self.wall_clock_offsets_ms.get(&voter).copied()).collect();
        reported.sort_unstable();
        reported.get(reported.len().checked_sub(1)? / 2).copied()
    }

    /// Returns the agreed time as of the last event-loop iteration, in milliseconds since the Unix epoch.
    pub(super) fn agreed_wall_ms(&self) -> i64 {
        self.agreed_wall_ms
    }

    /// Returns the time to send to peers, in milliseconds since the Unix epoch: the agreed time on the leader, the
    /// local time otherwise.
    pub(super) fn wall_ms_for_peers(&self, is_leader: bool) -> i64 {
        if is_leader { self.agreed_wall_ms } else { self.local_wall_ms }
    }

    /// Returns the agreed time and the local clock's offset from it.
    pub(super) fn status(&self) -> ClockStatus {
        ClockStatus {
            now_ms: self.agreed_wall_ms,
            ahead_ms: self.local_wall_ms.saturating_sub(self.agreed_wall_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 86_400_000;

    /// Returns the agreed time of broker 1 at 5 s, if the other brokers reported the given times at 2 s.
    fn agreed_time_ms(own_ms: i64, others: &[(u64, i64)], leader: u64) -> i64 {
        let mut clock = ClusterClock::default();
        for (other, ms) in others {
            clock.record_broker_time(BrokerId(*other), MonotonicTime::from_ms(2000), *ms);
        }
        let voters = (1..=others.len() as u64 + 1).map(BrokerId);
        clock.update(MonotonicTime::from_ms(5000), (BrokerId(1), own_ms), Some(BrokerId(leader)), voters);
        clock.agreed_wall_ms()
    }

    #[test]
    fn single_wrong_clock_does_not_affect_the_agreed_time() {
        assert_eq!(agreed_time_ms(9000, &[(2, 6000), (3, 6000 + 10 * DAY_MS)], 1), 9000, "a peer is ahead");
        assert_eq!(
            agreed_time_ms(9000 + 10 * DAY_MS, &[(2, 6000), (3, 6001)], 1),
            9001,
            "the leader is ahead"
        );
        assert_eq!(agreed_time_ms(0, &[(2, 6000), (3, 6001)], 1), 9000, "the leader's clock was reset");
    }

    #[test]
    fn earlier_of_two_clocks_is_used() {
        assert_eq!(agreed_time_ms(9000, &[(2, 6000 + DAY_MS)], 1), 9000);
        assert_eq!(agreed_time_ms(9000 + DAY_MS, &[(2, 6000)], 1), 9000);
        assert_eq!(agreed_time_ms(9000, &[], 1), 9000);
    }

    #[test]
    fn follower_adopts_the_time_of_its_leader() {
        assert_eq!(agreed_time_ms(9000 + DAY_MS, &[(2, 6000), (3, 6000 + DAY_MS)], 2), 9000);
    }
}

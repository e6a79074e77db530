//! The time of day on which the brokers agree.
//!
//! The clock of one machine may be days off: its battery is empty, or its time server is wrong. So no decision rests
//! on one clock. Every message between brokers says what its sender's clock shows. The leader takes the clock in the
//! middle, and the earlier one of two. Its own messages carry that time, and the other brokers follow it:
//!
//! ```text
//!   clocks of the voters     12:00:00   12:00:01   31 December       all know only 12:00:00 and 31 December
//!   the time agreed on                  12:00:01                     12:00:00
//! ```
//!
//! The agreed time stands in each entry, and `offset_at` searches for it. Workers ask for it, and decide by it which
//! schedules are due. Leases and the age of records do not need it: they follow log time (`time.rs`).

use std::collections::BTreeMap;

use sequor_protocol::{BrokerId, Clock};

use crate::core::time::Time;

/// See the file's header.
#[derive(Debug, Default)]
pub(super) struct WallClock {
    /// What the clock of this machine shows. Milliseconds since 1970.
    own_ms: i64,
    /// What the brokers agree on. Milliseconds since 1970.
    agreed_ms: i64,
    /// What the clock of each broker showed when the clock of this core began. Milliseconds since 1970.
    said_ms: BTreeMap<BrokerId, i64>,
}

fn since_start(now: Time) -> i64 {
    i64::try_from(now.0 / 1000).unwrap_or(i64::MAX)
}

impl WallClock {
    /// Notes what the clock of a broker shows now.
    pub(super) fn hear(&mut self, of: BrokerId, now: Time, ms: i64) {
        self.said_ms.insert(of, ms.saturating_sub(since_start(now)));
    }

    /// Takes the time of this machine, and agrees with the leader, or with the majority of these brokers.
    pub(super) fn agree(
        &mut self,
        now: Time,
        own: (BrokerId, i64),
        leader: Option<BrokerId>,
        voters: impl Iterator<Item = BrokerId>,
    ) {
        let (id, own_ms) = own;
        self.hear(id, now, own_ms);
        let said = match leader.filter(|leader| *leader != id).and_then(|leader| self.said_ms.get(&leader)) {
            Some(said) => *said,
            None => self.middle(voters).unwrap_or(self.said_ms[&id]),
        };
        (self.own_ms, self.agreed_ms) = (own_ms, said.saturating_add(since_start(now)));
    }

    /// The clock in the middle. Of two, the earlier one: what is done too late can still be done.
    fn middle(&self, voters: impl Iterator<Item = BrokerId>) -> Option<i64> {
        let mut said: smallvec::SmallVec<[i64; 9]> =
            voters.filter_map(|voter| self.said_ms.get(&voter).copied()).collect();
        said.sort_unstable();
        said.get(said.len().checked_sub(1)? / 2).copied()
    }

    /// What the brokers agreed on in the last pass. Milliseconds since 1970.
    pub(super) fn agreed_ms(&self) -> i64 {
        self.agreed_ms
    }

    /// What this broker tells the others: as leader the agreed time, and its own otherwise. Milliseconds since 1970.
    pub(super) fn told_ms(&self, leads: bool) -> i64 {
        if leads { self.agreed_ms } else { self.own_ms }
    }

    /// How the clock of this machine stands.
    pub(super) fn clock(&self) -> Clock {
        Clock { now_ms: self.agreed_ms, ahead_ms: self.own_ms.saturating_sub(self.agreed_ms) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 86_400_000;

    /// What broker 1 agrees on at 5 s, if it heard this of the others at 2 s.
    fn agreed(own_ms: i64, others: &[(u64, i64)], leader: u64) -> i64 {
        let mut clock = WallClock::default();
        for (other, ms) in others {
            clock.hear(BrokerId(*other), Time::from_ms(2000), *ms);
        }
        let voters = (1..=others.len() as u64 + 1).map(BrokerId);
        clock.agree(Time::from_ms(5000), (BrokerId(1), own_ms), Some(BrokerId(leader)), voters);
        clock.agreed_ms()
    }

    #[test]
    fn one_wrong_clock_changes_nothing_wherever_it_is() {
        assert_eq!(agreed(9000, &[(2, 6000), (3, 6000 + 10 * DAY_MS)], 1), 9000, "a peer is ahead");
        assert_eq!(agreed(9000 + 10 * DAY_MS, &[(2, 6000), (3, 6001)], 1), 9001, "the leader is ahead");
        assert_eq!(agreed(0, &[(2, 6000), (3, 6001)], 1), 9000, "the leader has forgotten the time");
    }

    #[test]
    fn of_two_clocks_the_earlier_one_counts() {
        assert_eq!(agreed(9000, &[(2, 6000 + DAY_MS)], 1), 9000);
        assert_eq!(agreed(9000 + DAY_MS, &[(2, 6000)], 1), 9000);
        assert_eq!(agreed(9000, &[], 1), 9000);
    }

    #[test]
    fn a_follower_takes_the_time_of_its_leader() {
        assert_eq!(agreed(9000 + DAY_MS, &[(2, 6000), (3, 6000 + DAY_MS)], 2), 9000);
    }
}

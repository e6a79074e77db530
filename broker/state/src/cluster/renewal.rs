//! How the state of a cluster becomes the first one of a new cluster, as after a restore.
//!
//! The old cluster may have gone on after the backup. What it gave out since then must never be taken for something of
//! the new one:
//!
//! | given out | in the new cluster |
//! |---|---|
//! | sessions and leases | all have ended, with their keys |
//! | tokens of locks, which are revisions | revisions go on far higher: see `leap` |
//! | ids of sessions and producers | the same |

use super::genesis::{Genesis, GenesisError, Member, Settings};
use crate::machine::Machine;
use crate::ops::{Done, Effect, EndSession};

/// Revisions and ids go on at least so much higher. An old cluster that wrote a million transactions a second would
/// need twelve days to get there. Count.
const LEAP: u64 = 1 << 40;
/// A later restore of the same backup begins higher by so much for each second between the two. So it gives out no
/// token that a cluster from an earlier restore gave out meanwhile. Count.
const PER_SECOND: u64 = 1 << 23;
/// 2020-01-01. From then on, the numbers stay below 2^53 for 34 years: so far, numbers in JSON are exact. Seconds since
/// 1970.
const FROM_S: u64 = 1_577_836_800;

/// How much higher revisions and ids go on after a restore at this time.
fn leap(revision: u64, now_s: u64) -> u64 {
    (now_s.saturating_sub(FROM_S) * PER_SECOND).saturating_sub(revision).max(LEAP)
}

impl Machine {
    /// The genesis of a new cluster that goes on from this state.
    ///
    /// # Errors
    /// If the members make no cluster.
    pub fn genesis_for(&self, members: Vec<Member>) -> Result<Genesis, GenesisError> {
        let settings = Settings { level: self.level, ..*self.genesis.settings() };
        Genesis::new(members, settings)
    }

    /// Becomes the first state of a cluster with this genesis, which is made at `now_s`: seconds since 1970.
    pub fn begin_again(&mut self, genesis: &Genesis, now_s: u64) {
        let sessions: Vec<_> = self.sessions.images().into_iter().map(|(session, _)| session).collect();
        for session in sessions {
            let op: EndSession = self.end_of(session, true);
            self.absorb(&Effect::EndSession(Done { op, stamp: () }));
        }
        let leap = leap(self.kv.revision().0, now_s);
        self.tokens = self.tokens.plus(leap);
        self.kv.leap(leap);
        let first = Self::new(genesis);
        (self.genesis, self.genesis_tally) = (first.genesis, first.genesis_tally);
        (self.members, self.members_tally) = (first.members, first.members_tally);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_restore_begins_above_what_an_earlier_one_has_given_out() {
        let (backup, now_s) = (1_000, FROM_S + 200_000_000);
        let first = backup + leap(backup, now_s);
        let second = backup + leap(backup, now_s + 60);
        assert!(second - first >= 60 * 1_000_000, "more than anybody can write in a minute");
        assert_eq!(leap(first, now_s), LEAP, "also if the clock stands still");
        assert_eq!(leap(backup, 0), LEAP, "or is wrong");
        assert!(second < 1 << 53);
    }
}

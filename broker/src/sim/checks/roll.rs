//! The roll: who belonged to the simulated cluster when, according to the log alone.
//!
//! A leader counts by the members that it has applied. So an entry behind a change of the members may be committed by
//! the majorities from before that change, or by those after it.

use sequor_protocol::{BrokerId, Seat};
use sequor_state::cluster::genesis::Genesis;
use sequor_state::cluster::members::Members;
use sequor_state::effect::Effects;
use sequor_state::ops::Effect;
use sequor_wal::{Entry, Kind};

/// See the file's header.
#[derive(Clone, Debug)]
pub(in crate::sim) struct Roll {
    now: Members,
    before: Members,
}

impl Roll {
    pub(in crate::sim) fn new(genesis: &Genesis) -> Self {
        let now = Members::first(genesis);
        Self { before: now.clone(), now }
    }

    /// The members after the last entry that any broker has applied.
    pub(in crate::sim) fn members(&self) -> &Members {
        &self.now
    }

    /// Takes the next entry. Returns whether the members have changed, or what is wrong with the entry.
    pub(in crate::sim) fn follow(&mut self, entry: &Entry) -> Result<bool, String> {
        if entry.kind != Kind::ConfChange {
            return Ok(false);
        }
        let effects = Effects::open(entry.data.clone()).map(Iterator::collect::<Result<Vec<_>, _>>);
        let Ok(Ok(effects)) = effects else {
            return Err(format!("entry {} changes the members, and cannot be read", entry.index));
        };
        let after = match &effects[..] {
            [Effect::ChangeMember(done), Effect::Commit(note)] if note.op.is_note() => {
                self.now.after(&done.op).ok().flatten()
            }
            [Effect::SettleMembers(_)] if self.now.is_changing() => Some(self.now.settled()),
            _ => None,
        };
        let Some(after) = after else {
            return Err(format!("entry {} changes the members as nobody may: {effects:?}", entry.index));
        };
        self.before = std::mem::replace(&mut self.now, after);
        Ok(true)
    }

    /// Whether the brokers that hold the next entry can have committed it.
    pub(in crate::sim) fn is_committed_by(&self, holds: impl Fn(BrokerId) -> bool) -> bool {
        [&self.before, &self.now].into_iter().any(|members| is_majority(members, &holds))
    }
}

/// Whether these brokers are a majority of the voters; in a joint configuration, of the old and of the new ones.
fn is_majority(members: &Members, holds: &impl Fn(BrokerId) -> bool) -> bool {
    let among = |seats: [Seat; 2]| {
        let voters: Vec<_> = members.iter().filter(|member| seats.contains(&member.seat)).collect();
        let holders = voters.iter().filter(|voter| holds(voter.member.id)).count();
        holders * 2 > voters.len()
    };
    among([Seat::Voter, Seat::Joining]) && among([Seat::Voter, Seat::Leaving])
}

//! Derives the membership of the simulated cluster from the applied log entries.
//!
//! A leader computes quorums from the membership that it has applied. So an entry after a membership change may be
//! committed by a quorum of either the old or the new configuration.

use sequor_protocol::{BrokerId, MemberRole};
use sequor_state::{
    cluster::{initial_state::InitialClusterConfig, members::ClusterMembership},
    entry_effects::EntryEffectIter,
    ops::EntryEffect,
};
use sequor_wal::{Entry, EntryKind};

/// The current and the previous membership, according to the applied entries.
#[derive(Clone, Debug)]
pub(crate) struct MembershipLog {
    current: ClusterMembership,
    previous: ClusterMembership,
}

impl MembershipLog {
    pub(crate) fn new(initial_config: &InitialClusterConfig) -> Self {
        let now = ClusterMembership::initial(initial_config);
        Self { previous: now.clone(), current: now }
    }

    /// Returns the members after the last entry that any broker has applied.
    pub(crate) fn members(&self) -> &ClusterMembership {
        &self.current
    }

    /// Applies the next entry. Returns whether the membership has changed, or why the entry is invalid.
    pub(crate) fn apply(&mut self, entry: &Entry) -> Result<bool, String> {
        if entry.kind != EntryKind::ConfChange {
            return Ok(false);
        }

        let effects =
            EntryEffectIter::from_entry_data(entry.data.clone()).map(Iterator::collect::<Result<Vec<_>, _>>);
        let Ok(Ok(effects)) = effects else {
            return Err(format!("entry {} changes the membership, but cannot be decoded", entry.index));
        };

        let after = match &effects[..] {
            [EntryEffect::ChangeMember(done), EntryEffect::Commit(note)] if note.op.is_internal() => {
                self.current.after_change(done.op.member, &done.op.change)
            }
            [EntryEffect::LeaveJoint(_)] if self.current.is_change_in_progress() => {
                Some(self.current.after_leave_joint())
            }
            _ => None,
        };
        let Some(after) = after else {
            return Err(format!("entry {} is an illegal membership change: {effects:?}", entry.index));
        };
        self.previous = std::mem::replace(&mut self.current, after);
        Ok(true)
    }

    /// Returns whether the brokers that hold the next entry form a quorum.
    pub(crate) fn has_commit_quorum(&self, holds: impl Fn(BrokerId) -> bool) -> bool {
        [&self.previous, &self.current].into_iter().any(|members| is_quorum(members, &holds))
    }
}

/// Returns whether the brokers are a majority of the voters. In a joint configuration, they must be a majority of both
/// the old and the new voters.
fn is_quorum(members: &ClusterMembership, holds: &impl Fn(BrokerId) -> bool) -> bool {
    let is_majority_of = |roles: [MemberRole; 2]| {
        let voters: Vec<_> = members.iter().filter(|member| roles.contains(&member.role)).collect();
        let holders = voters.iter().filter(|voter| holds(voter.member.id)).count();
        holders * 2 > voters.len()
    };
    is_majority_of([MemberRole::Voter, MemberRole::Joining])
        && is_majority_of([MemberRole::Voter, MemberRole::Leaving])
}

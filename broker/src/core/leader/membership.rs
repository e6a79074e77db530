//! The leader changes the members of the cluster. Every broker then applies the change.
//!
//! `members.rs` says which changes there are. The leader allows one only when
//!
//! * the change before it is applied, and no joint configuration is left over;
//! * who is to vote has nearly the whole log, because its copies count from then on;
//! * it hears of a majority of the voters that there will be. Otherwise the cluster could write nothing more, and could
//!   not even undo the change;
//! * it is not itself the one to leave. A leader that removed itself would go on to lead, and would take no writes. So
//!   it first hands leadership over, and the client asks the next leader.
//!
//! Every change of voters goes through a joint configuration, which the leader ends as soon as it is applied.
//!
//! A broker that applies its own removal stops. One that is removed before it can learn of it is told by the others:
//! they take no message from it (`events.rs`), and their drivers call [`Core::handle_dismissal`] there.

use std::sync::Arc;

use sequor_protocol::{BrokerId, ChangeMember, MemberChange, Members as Listed, Objection, Refusal};
use sequor_state::cluster::members::Members;
use sequor_state::machine::Machine;
use sequor_wal::Index;

use crate::core::time::Time;
use crate::core::{Core, Halt};

/// A learner may become a voter when it lacks at most this many entries. Count.
const LACKS_MAX: u64 = 100;

impl Core {
    /// Why the leader does not begin this change of the members now, if it does not.
    pub(in crate::core) fn objection(
        &mut self,
        now: Time,
        state: &Machine,
        asked: &ChangeMember,
    ) -> Option<Refusal> {
        let refuse = |member, why| Some(Refusal::Member { member, why });
        match asked.change {
            MemberChange::Move { .. } => return None,
            // Only the broker itself answers that it leads. Until then, the client asks again.
            MemberChange::Lead if asked.member == self.settings.broker => return None,
            MemberChange::Lead if self.replica.lacks(now, asked.member).is_none() => {
                return refuse(asked.member, Objection::Silent);
            }
            MemberChange::Lead => {
                self.replica.hand_over_to(now, [asked.member]);
                return Some(Refusal::Unavailable);
            }
            MemberChange::Add { .. } | MemberChange::Promote | MemberChange::Remove => {}
        }
        if self.replica.is_changing_members() || *state.members() != *self.state.machine().members() {
            return refuse(asked.member, Objection::Changing);
        }
        let after = state.members().after(asked).ok().flatten()?;
        if matches!(asked.change, MemberChange::Promote) {
            match self.replica.lacks(now, asked.member) {
                None => return refuse(asked.member, Objection::Silent),
                Some(lacks) if lacks > LACKS_MAX => {
                    return refuse(asked.member, Objection::Behind { lacks });
                }
                Some(_) => {}
            }
        }
        let voters: Vec<_> = after.voters().collect();
        let heard = voters.iter().filter(|voter| self.replica.lacks(now, **voter).is_some()).count();
        if heard <= voters.len() / 2 {
            let (heard, voters) = (heard as u64, voters.len() as u64);
            return refuse(asked.member, Objection::NoMajority { heard, voters });
        }
        let stays = |voter: &BrokerId| state.members().voters().any(|before| before == *voter);
        let successors: Vec<_> = voters.into_iter().filter(stays).collect();
        // If all voters are new, one of them can lead only after the change. It hands over then.
        if self.is_leaving(&after) && !successors.is_empty() {
            self.replica.hand_over_to(now, successors);
            return Some(Refusal::Unavailable);
        }
        None
    }

    /// Whether the leader takes the next step of a change now. It ends a joint configuration, and then removes the
    /// voters that have left. A leader that is leaving hands leadership over instead.
    pub(super) fn is_ready_to_settle_members(&mut self, now: Time) -> bool {
        let Some(head) = self.head() else { return false };
        let members = Arc::clone(self.state.machine().members());
        let is_under_way = || members != *head.machine.members();
        if !members.is_changing() || self.replica.is_changing_members() || is_under_way() {
            return false;
        }
        let is_leaving = self.is_leaving(&members);
        if is_leaving {
            self.replica.hand_over_to(now, members.voters());
        }
        !is_leaving
    }

    fn is_leaving(&self, members: &Members) -> bool {
        !members.voters().any(|voter| voter == self.settings.broker)
    }

    /// Adds the name of the leader. A leader also adds how far each member's log reaches.
    pub(in crate::core) fn say_who_lacks_what(&self, now: Time, listed: &mut Listed) {
        listed.leader = self.leader();
        if self.leads() {
            listed.members.iter_mut().for_each(|member| member.lacks = self.replica.lacks(now, member.id));
        }
    }

    /// Gives raft the configuration after an applied entry. `before` are the members before it.
    pub(in crate::core) fn follow_members(
        &mut self,
        index: Index,
        before: &Arc<Members>,
    ) -> Result<(), Halt> {
        let after = Arc::clone(self.state.machine().members());
        if Arc::ptr_eq(before, &after) {
            return Ok(());
        }
        self.replica.follow_members(index, before, &after);
        let own = self.settings.broker;
        if before.get(own).is_some() && after.get(own).is_none() { Err(Halt::Removed) } else { Ok(()) }
    }

    /// Whether a peer was removed from the cluster. The driver then tells it so, and lets it in no more.
    #[must_use]
    pub fn has_dismissed(&self, peer: BrokerId) -> bool {
        self.state.machine().members().has_left(peer)
    }
}

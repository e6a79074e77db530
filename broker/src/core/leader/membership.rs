//! Membership changes: the leader validates and proposes them, and every broker applies them.
//!
//! `sequor_state::cluster::members` defines the membership changes. The leader allows a change only if:
//!
//! * the previous change is applied, and no joint configuration remains;
//! * a learner that is to be promoted has nearly the whole log, because it counts towards the quorum from then on;
//! * a quorum of the new voters has been in contact recently. Otherwise the cluster could commit nothing, not even the
//!   reversal of the change;
//! * the leader is not removing itself, which would leave a leader that accepts no writes. It transfers leadership
//!   first, and the client retries at the new leader.
//!
//! Every change of voters goes through a joint configuration (Ongaro and Ousterhout 2014, section 6), which the leader
//! ends as soon as it is applied.
//!
//! A broker that applies its own removal halts. If a broker is removed before it receives that entry, its peers ignore
//! its messages (`driver_interface.rs`) and notify it of the removal, which triggers
//! [`BrokerCore::handle_removal_notice`].

use std::sync::Arc;

use sequor_protocol::{
    BrokerId, ChangeMemberRequest, ListMembersResponse, MemberChange, MembershipError, Rejection,
};
use sequor_state::{cluster::members::ClusterMembership, state_machine::StateMachine};
use sequor_wal::Index;

use crate::core::{BrokerCore, HaltReason, time::MonotonicTime};

/// A learner can be promoted when it lags by at most this many entries.
const PROMOTION_LAG_MAX: u64 = 100;

impl BrokerCore {
    /// Returns the rejection if the leader cannot start this membership change now. May start a leadership transfer.
    pub(in crate::core) fn check_membership_change(
        &mut self,
        now: MonotonicTime,
        state: &StateMachine,
        request: &ChangeMemberRequest,
    ) -> Option<Rejection> {
        let reject = |member, reason| Some(Rejection::MembershipChange { member, reason });
        match request.change {
            MemberChange::SetAddress { .. } => return None,
            // A leadership transfer succeeds only when the client's request reaches the target broker as the new
            // leader. Until then, the client retries.
            MemberChange::TransferLeadership if request.member == self.settings.broker => return None,
            MemberChange::TransferLeadership
                if self.replica.replication_lag(now, request.member).is_none() =>
            {
                return reject(request.member, MembershipError::Unreachable);
            }
            MemberChange::TransferLeadership => {
                self.replica.transfer_leadership_to(now, [request.member]);
                return Some(Rejection::Unavailable);
            }
            MemberChange::Add { .. } | MemberChange::Promote | MemberChange::Remove => {}
        }
        if self.replica.is_changing_members() || *state.members() != *self.state.machine().members() {
            return reject(request.member, MembershipError::ChangeInProgress);
        }
        let after = state.members().with_change(request).ok().flatten()?;
        if matches!(request.change, MemberChange::Promote) {
            if let Some(progress) = self.snapshot_progress(now, request.member) {
                return reject(
                    request.member,
                    MembershipError::ReceivingSnapshot { percent: progress.percent },
                );
            }
            match self.replica.replication_lag(now, request.member) {
                None => return reject(request.member, MembershipError::Unreachable),
                Some(lag) if lag > PROMOTION_LAG_MAX => {
                    return reject(request.member, MembershipError::Lagging { lag });
                }
                Some(_) => {}
            }
        }
        let voters: Vec<_> = after.voters().collect();
        let reachable =
            voters.iter().filter(|voter| self.replica.replication_lag(now, **voter).is_some()).count();
        if reachable <= voters.len() / 2 {
            let (reachable, voters) = (reachable as u64, voters.len() as u64);
            return reject(request.member, MembershipError::NoQuorum { reachable, voters });
        }
        let stays = |voter: &BrokerId| state.members().voters().any(|before| before == *voter);
        let successors: Vec<_> = voters.into_iter().filter(stays).collect();
        // If all voters are new, none can take over before the change is applied. Leadership is transferred afterwards.
        if self.is_leaving(&after) && !successors.is_empty() {
            self.replica.transfer_leadership_to(now, successors);
            return Some(Rejection::Unavailable);
        }
        None
    }

    /// Returns whether the leader should propose the next step of a membership change now: leaving the joint
    /// configuration, then removing the former voters. A leader that is being removed transfers leadership instead.
    pub(super) fn should_finish_membership_change(&mut self, now: MonotonicTime) -> bool {
        let Some(head) = self.speculative() else { return false };
        let members = Arc::clone(self.state.machine().members());
        let is_under_way = || members != *head.machine.members();
        if !members.is_changing() || self.replica.is_changing_members() || is_under_way() {
            return false;
        }
        let is_leaving = self.is_leaving(&members);
        if is_leaving {
            self.replica.transfer_leadership_to(now, members.voters());
        }
        !is_leaving
    }

    fn is_leaving(&self, members: &ClusterMembership) -> bool {
        !members.voters().any(|voter| voter == self.settings.broker)
    }

    /// Adds the current leader to a member list and, on the leader, each member's replication lag.
    pub(in crate::core) fn add_replication_status(&self, now: MonotonicTime, list: &mut ListMembersResponse) {
        list.leader = self.leader();
        if self.is_leader() {
            for member in &mut list.members {
                member.lag = self.replica.replication_lag(now, member.id);
                member.snapshot = self.snapshot_progress(now, member.id);
            }
        }
    }

    /// Passes the membership after an applied entry to Raft. `before` is the membership before that entry.
    pub(in crate::core) fn apply_membership(
        &mut self,
        index: Index,
        before: &Arc<ClusterMembership>,
    ) -> Result<(), HaltReason> {
        let after = Arc::clone(self.state.machine().members());
        if Arc::ptr_eq(before, &after) {
            return Ok(());
        }
        self.replica.apply_membership(index, before, &after);
        let own = self.settings.broker;
        if before.get(own).is_some() && after.get(own).is_none() { Err(HaltReason::Removed) } else { Ok(()) }
    }

    /// Returns whether a peer was removed from the cluster. The driver then notifies the peer and rejects its
    /// connections.
    #[must_use]
    pub fn is_removed_peer(&self, peer: BrokerId) -> bool {
        self.state.machine().members().has_left(peer)
    }
}

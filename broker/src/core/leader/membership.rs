//! The conditions under which the leader proposes a membership change, or a feature level that all members need.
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

use sequor_protocol::{
    BrokerId, ChangeMemberRequest, FeatureLevelError, Member, MemberChange, MembershipError, Rejection,
};
use sequor_state::{cluster::members::ClusterMembership, ops::Operation, state_machine::StateMachine};

use super::LeaderContext;
use crate::core::applied_state::outgoing_snapshots::snapshot_progress;

/// A learner can be promoted when it lags by at most this many entries.
const PROMOTION_LAG_MAX: u64 = 100;

/// Returns the rejection if the leader cannot start this membership change now. May start a leadership transfer.
pub(super) fn check_membership_change(
    context: &mut LeaderContext<'_>,
    state: &StateMachine,
    request: &ChangeMemberRequest,
) -> Option<Rejection> {
    let reject = |member, reason| Some(Rejection::MembershipChange { member, reason });
    match request.change {
        MemberChange::SetAddress { .. } => return None,
        // A leadership transfer succeeds only when the client's request reaches the target broker as the new
        // leader. Until then, the client retries.
        MemberChange::TransferLeadership if request.member == context.settings.broker => return None,
        MemberChange::TransferLeadership
            if context.replica.replication_lag(context.now, request.member).is_none() =>
        {
            return reject(request.member, MembershipError::Unreachable);
        }
        MemberChange::TransferLeadership => {
            context.replica.transfer_leadership_to(context.now, [request.member]);
            return Some(Rejection::Unavailable);
        }
        MemberChange::Add { .. } | MemberChange::Promote | MemberChange::Remove => {}
    }

    if context.replica.is_changing_members() || *state.members() != *context.state.machine().members() {
        return reject(request.member, MembershipError::ChangeInProgress);
    }

    let after = state.members().with_change(request).ok().flatten()?;
    if matches!(request.change, MemberChange::Promote) {
        if let Some(progress) =
            snapshot_progress(context.outgoing_snapshots, context.replica, context.now, request.member)
        {
            return reject(request.member, MembershipError::ReceivingSnapshot { percent: progress.percent });
        }
        match context.replica.replication_lag(context.now, request.member) {
            None => return reject(request.member, MembershipError::Unreachable),
            Some(lag) if lag > PROMOTION_LAG_MAX => {
                return reject(request.member, MembershipError::Lagging { lag });
            }
            Some(_) => {}
        }
    }

    let voters: Vec<_> = after.voters().collect();
    let reachable =
        voters.iter().filter(|voter| context.replica.replication_lag(context.now, **voter).is_some()).count();
    if reachable <= voters.len() / 2 {
        let error = MembershipError::NoQuorum { reachable: reachable as u64, voters: voters.len() as u64 };
        return reject(request.member, error);
    }

    let stays = |voter: &BrokerId| state.members().voters().any(|before| before == *voter);
    let successors: Vec<_> = voters.into_iter().filter(stays).collect();
    // If all voters are new, none can take over before the change is applied. Leadership is transferred afterwards.
    if is_leaving_cluster(context, &after) && !successors.is_empty() {
        context.replica.transfer_leadership_to(context.now, successors);
        return Some(Rejection::Unavailable);
    }
    None
}

/// Returns the rejection if a member prevents this feature level. A member that is down may have been downgraded.
pub(super) fn check_feature_level(
    context: &LeaderContext<'_>,
    state: &StateMachine,
    level: u16,
) -> Option<Rejection> {
    state.members().iter().map(|entry| entry.member.id).find_map(|member| {
        let supported = context.replica.feature_level_of(member);
        let reason = if context.replica.replication_lag(context.now, member).is_none() {
            FeatureLevelError::Unreachable
        } else if supported < level {
            FeatureLevelError::Outdated(supported)
        } else if context.state_comparison.has_diverged(member) {
            FeatureLevelError::Diverged
        } else {
            return None;
        };
        Some(Rejection::FeatureLevelBlocked { member, reason })
    })
}

/// Returns whether the leader should propose the next step of a membership change now: leaving the joint
/// configuration, then removing the former voters. A leader that is being removed transfers leadership instead.
pub(super) fn should_finish_membership_change(
    context: &mut LeaderContext<'_>,
    speculative: &StateMachine,
) -> bool {
    let members = context.state.machine().members();
    let is_under_way = || members != speculative.members();
    if !members.is_change_in_progress() || context.replica.is_changing_members() || is_under_way() {
        return false;
    }

    let is_leaving = is_leaving_cluster(context, members);
    if is_leaving {
        context.replica.transfer_leadership_to(context.now, members.voters());
    }
    !is_leaving
}

/// Returns the operations that give the members their `pending` addresses. Returns none while another change is in
/// progress, or if a member that does not move has one of the addresses.
pub(super) fn address_changes(members: &ClusterMembership, pending: &[Member]) -> Vec<Operation> {
    let moves = |new: &&Member| members.get(new.id).is_some_and(|old| old.member.address != new.address);
    let moving: Vec<_> = pending.iter().filter(moves).collect();
    if moving.is_empty() || members.is_change_in_progress() {
        return Vec::new();
    }

    let set_address = |member, address| {
        Operation::ChangeMember(ChangeMemberRequest { member, change: MemberChange::SetAddress { address } })
    };
    let mut operations = Vec::new();
    for old in members.iter().map(|entry| &entry.member) {
        if moving.iter().any(|new| new.address == old.address) {
            if !moving.iter().any(|new| new.id == old.id) {
                return Vec::new();
            }
            // No two members may share an address, so this member releases its address first.
            operations.push(set_address(old.id, format!("broker-{}.invalid:1", old.id)));
        }
    }
    operations.extend(moving.iter().map(|new| set_address(new.id, new.address.clone())));
    operations
}

fn is_leaving_cluster(context: &LeaderContext<'_>, members: &ClusterMembership) -> bool {
    !members.voters().any(|voter| voter == context.settings.broker)
}

//! Converts the state machine's members to Raft's configuration. `members.rs` in the state crate describes the member
//! roles.

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BrokerId, MemberRole};
use sequor_state::cluster::members::ClusterMembership;

/// Returns the Raft configuration for these members.
pub(super) fn conf_state(members: &ClusterMembership) -> ConfState {
    let ids = |roles: &[MemberRole]| members.ids_with_roles(roles).map(|id| id.0).collect::<Vec<_>>();
    let mut conf = ConfState::default();
    inject_bug!(MemberLearnerCounted if !members.is_joint(), {
        conf.set_voters(ids(&[MemberRole::Voter, MemberRole::Learner]));
        return conf;
    });
    conf.set_voters(ids(&[MemberRole::Voter, MemberRole::Joining]));
    conf.set_learners(ids(&[MemberRole::Learner, MemberRole::Left]));
    if members.is_joint() {
        conf.set_voters_outgoing(ids(&[MemberRole::Voter, MemberRole::Leaving]));
        conf.set_learners_next(ids(&[MemberRole::Leaving]));
    }
    conf
}

/// Returns the Raft configuration change from `members` to `after`, or `None` if the configuration stays the same.
pub(super) fn conf_change(members: &ClusterMembership, after: &ClusterMembership) -> Option<ConfChangeV2> {
    let mut change = ConfChangeV2::default();
    if members.is_joint() {
        // An empty change leaves the joint configuration.
        return (!after.is_joint()).then_some(change);
    }

    let mut changes = Vec::new();
    for entry in after.iter() {
        let before = members.get(entry.member.id).map(|before| before.role);
        let kind = match entry.role {
            role if before == Some(role) => continue,
            MemberRole::Learner => ConfChangeType::AddLearnerNode,
            MemberRole::Joining | MemberRole::Voter => ConfChangeType::AddNode,
            MemberRole::Leaving | MemberRole::Left => ConfChangeType::AddLearnerNode,
        };
        inject_bug!(MemberLearnerCounted if entry.role == MemberRole::Learner, let kind = ConfChangeType::AddNode);
        inject_bug!(MemberRemovedCounted if entry.role == MemberRole::Leaving, continue);
        changes.push((entry.member.id, kind));
    }

    let gone = members.iter().filter(|before| after.get(before.member.id).is_none());
    changes.extend(gone.map(|gone| (gone.member.id, ConfChangeType::RemoveNode)));
    inject_bug!(MemberRemovedCounted, changes.retain(|(id, _)| after.get(*id).is_some()));
    if changes.is_empty() {
        return None;
    }

    // Leave a joint configuration explicitly. Raft could do so automatically, but a leader change can lose that step.
    change.set_transition(if after.is_joint() {
        ConfChangeTransition::Explicit
    } else {
        ConfChangeTransition::Auto
    });

    let single = |(id, kind): (BrokerId, ConfChangeType)| {
        let mut single = ConfChangeSingle { node_id: id.0, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        single
    };
    change.set_changes(changes.into_iter().map(single).collect());
    Some(change)
}

/// Returns whether two configurations are equal. Raft lists the IDs in arbitrary order.
pub(super) fn is_same_conf(one: &ConfState, other: &ConfState) -> bool {
    let sorted = |ids: &[u64]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids
    };
    let parts = |conf: &ConfState| {
        let outgoing = sorted(conf.get_voters_outgoing());
        (sorted(conf.get_voters()), outgoing, sorted(conf.get_learners()), sorted(conf.get_learners_next()))
    };
    parts(one) == parts(other) && one.auto_leave == other.auto_leave
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{ChangeMemberRequest, MemberChange};
    use sequor_state::cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member};

    use super::*;

    #[test]
    fn replacing_a_member_uses_a_joint_configuration() {
        let member = |id: u8| Member {
            id: BrokerId(id.into()),
            address: format!("broker-{id}:7400"),
            certificate_fingerprint: [id; 32],
        };
        let three = ClusterMembership::initial(
            &InitialClusterConfig::new((1..=3).map(member).collect(), ClusterWideSettings::default())
                .unwrap(),
        );
        let Member { id, address, certificate_fingerprint: certificate } = member(4);
        let steps =
            [MemberChange::Add { address, certificate, replaces: Some(BrokerId(2)) }, MemberChange::Promote];
        let after = |members: ClusterMembership, change| {
            members.with_change(&ChangeMemberRequest { member: id, change }).unwrap().unwrap()
        };
        let conf = conf_state(&steps.into_iter().fold(three, after));
        assert_eq!((conf.get_voters(), conf.get_voters_outgoing()), (&[1, 3, 4][..], &[1, 2, 3][..]));
    }
}

//! The members of the state, as raft's configuration. The state's `members.rs` has the table of the seats.

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use sequor_protocol::{BrokerId, Seat};
use sequor_state::cluster::members::Members;

/// The configuration for raft.
pub(super) fn conf_state(members: &Members) -> ConfState {
    let ids = |seats: &[Seat]| members.seated(seats).map(|id| id.0).collect::<Vec<_>>();
    let mut conf = ConfState::default();
    if sequor_wal::bugs::is_planted("member-learner-counted") && !members.is_joint() {
        conf.set_voters(ids(&[Seat::Voter, Seat::Learner]));
        return conf;
    }
    conf.set_voters(ids(&[Seat::Voter, Seat::Joining]));
    conf.set_learners(ids(&[Seat::Learner, Seat::Left]));
    if members.is_joint() {
        conf.set_voters_outgoing(ids(&[Seat::Voter, Seat::Leaving]));
        conf.set_learners_next(ids(&[Seat::Leaving]));
    }
    conf
}

/// The change of raft's configuration that leads from `members` to `after`. `None` if it stays the same.
pub(super) fn conf_change(members: &Members, after: &Members) -> Option<ConfChangeV2> {
    let mut change = ConfChangeV2::default();
    if members.is_joint() {
        // An empty change ends a joint configuration.
        return (!after.is_joint()).then_some(change);
    }
    let is_removed_counted = sequor_wal::bugs::is_planted("member-removed-counted");
    let mut changes = Vec::new();
    for seated in after.iter() {
        let before = members.get(seated.member.id).map(|before| before.seat);
        let kind = match seated.seat {
            seat if before == Some(seat) => continue,
            Seat::Learner if !sequor_wal::bugs::is_planted("member-learner-counted") => {
                ConfChangeType::AddLearnerNode
            }
            Seat::Learner | Seat::Joining | Seat::Voter => ConfChangeType::AddNode,
            Seat::Leaving if is_removed_counted => continue,
            Seat::Leaving | Seat::Left => ConfChangeType::AddLearnerNode,
        };
        changes.push((seated.member.id, kind));
    }
    let is_gone = |id| after.get(id).is_none() && !is_removed_counted;
    let gone = members.iter().filter(|before| is_gone(before.member.id));
    changes.extend(gone.map(|gone| (gone.member.id, ConfChangeType::RemoveNode)));
    if changes.is_empty() {
        return None;
    }
    // Raft would end a joint configuration by itself. But that is lost if the leader changes at the wrong moment.
    change.set_transition(match after.is_joint() {
        true => ConfChangeTransition::Explicit,
        false => ConfChangeTransition::Auto,
    });
    let single = |(id, kind): (BrokerId, ConfChangeType)| {
        let mut single = ConfChangeSingle { node_id: id.0, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        single
    };
    change.set_changes(changes.into_iter().map(single).collect());
    Some(change)
}

/// Whether two configurations are the same. Raft gives the ids in any order.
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
    use sequor_protocol::{ChangeMember, MemberChange};
    use sequor_state::cluster::genesis::{Genesis, Member, Settings};

    use super::*;

    #[test]
    fn while_one_member_replaces_another_both_sets_of_voters_count() {
        let member = |id: u8| Member {
            id: BrokerId(id.into()),
            address: format!("broker-{id}:7400"),
            certificate: [id; 32],
        };
        let three =
            Members::first(&Genesis::new((1..=3).map(member).collect(), Settings::default()).unwrap());
        let Member { id, address, certificate } = member(4);
        let steps =
            [MemberChange::Add { address, certificate, replaces: Some(BrokerId(2)) }, MemberChange::Promote];
        let after =
            |members: Members, change| members.after(&ChangeMember { member: id, change }).unwrap().unwrap();
        let conf = conf_state(&steps.into_iter().fold(three, after));
        assert_eq!((conf.get_voters(), conf.get_voters_outgoing()), (&[1, 3, 4][..], &[1, 2, 3][..]));
    }
}

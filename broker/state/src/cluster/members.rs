//! The cluster membership, as part of the state machine.
//!
//! Each member has a *role*. Every broker derives the same Raft configuration from the roles:
//!
//! ```text
//!              Add            Promote          LeaveJoint
//!   (absent) ───────► Learner ───────► Joining ───────────► Voter
//!                        │                                    │ Remove, or Promote of its replacement
//!                        │ Remove                             ▼
//!   (removed) ◄──────────┴────────── Left ◄────────────── Leaving
//!                         LeaveJoint         LeaveJoint
//! ```
//!
//! While a member is joining or leaving, the configuration is *joint* (Ongaro and Ousterhout 2014, section 6):
//! majorities of both the old and the new voters must agree. The leader ends the joint configuration with a separate
//! entry (`membership.rs`). Learners count towards no quorum, so they are added and removed without one.
//!
//! A broker that restarts may not know that the joint configuration has ended, and then needs the votes of the old
//! voters. A voter that has left therefore stays reachable as a learner. It is removed once a majority has the leader's
//! next entry on disk, which proves that the joint configuration has ended (`inferred_commit_index` in
//! `replica/raft_storage.rs`).
//!
//! Member ids increase and are never reused, so `highest_id_ever` is enough to distinguish a removed broker from one
//! that this broker does not know yet.

use sequor_protocol::{
    BrokerId, ChangeMemberRequest, MemberChange, MemberRole, MembershipError, Rejection, limits::MEMBERS_MAX,
};
use serde::{Deserialize, Serialize};

use super::initial_state::{InitialClusterConfig, Member};
use crate::state_hash::StateHash;

/// A member and its role in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEntry {
    /// The broker's id, address and certificate.
    pub member: Member,
    /// The member's role, such as voter or learner.
    pub role: MemberRole,
    /// The member that leaves when this one becomes a voter.
    pub replaces: Option<BrokerId>,
}

/// The members of the cluster.
///
/// Invariants:
/// 1. Members are sorted by id. No id is 0, and none is above `highest_id_ever`.
/// 2. At least one member is a voter or is becoming one.
/// 3. No two members share an address or a certificate, except that a member may have the address of the member that it
///    replaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMembership {
    entries: Vec<MemberEntry>,
    highest_id_ever: BrokerId,
}

impl ClusterMembership {
    /// Returns the initial members of a cluster, all of which are voters.
    #[must_use]
    pub fn initial(initial_config: &InitialClusterConfig) -> Self {
        let to_entry =
            |member: &Member| MemberEntry { member: member.clone(), role: MemberRole::Voter, replaces: None };
        let entries: Vec<_> = initial_config.members().iter().map(to_entry).collect();
        let highest_id_ever = entries.last().map_or(BrokerId(0), |last| last.member.id);
        Self { entries, highest_id_ever }
    }

    /// Iterates over all members, in ascending order of id.
    pub fn iter(&self) -> impl Iterator<Item = &MemberEntry> {
        self.entries.iter()
    }

    /// Returns the member with this id, if there is one.
    #[must_use]
    pub fn get(&self, id: BrokerId) -> Option<&MemberEntry> {
        self.entries.iter().find(|entry| entry.member.id == id)
    }

    /// Returns the highest id that any broker of this cluster ever had.
    #[must_use]
    pub fn highest_id_ever(&self) -> BrokerId {
        self.highest_id_ever
    }

    /// Returns whether the broker was once a member and has been removed. It can never rejoin with this id.
    #[must_use]
    pub fn has_left(&self, id: BrokerId) -> bool {
        id <= self.highest_id_ever && self.get(id).is_none()
    }

    /// Returns the members that are voters once any joint configuration ends.
    pub fn voters(&self) -> impl Iterator<Item = BrokerId> {
        self.ids_with_roles(&[MemberRole::Voter, MemberRole::Joining])
    }

    /// Returns whether the configuration is joint.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.ids_with_roles(&[MemberRole::Joining, MemberRole::Leaving]).next().is_some()
    }

    /// Returns whether a membership change is in progress, which the leader still has to finalize.
    #[must_use]
    pub fn is_change_in_progress(&self) -> bool {
        self.ids_with_roles(&[MemberRole::Joining, MemberRole::Leaving, MemberRole::Left]).next().is_some()
    }

    /// Returns the ids of the members that have one of these roles.
    pub fn ids_with_roles(&self, roles: &[MemberRole]) -> impl Iterator<Item = BrokerId> {
        self.iter().filter(|entry| roles.contains(&entry.role)).map(|entry| entry.member.id)
    }

    /// Returns the hash of the members.
    pub(crate) fn state_hash(&self) -> StateHash {
        StateHash::of_value(self)
    }

    /// Admits a change. Returns the membership after it, or `None` if the change is already in effect.
    ///
    /// # Errors
    /// Returns [`Rejection::MembershipChange`] if another change is in progress, if the member is unknown, if its id,
    /// address or certificate is taken, if the cluster is full, if the last voter would be removed, or if leadership
    /// would go to a non-voter.
    pub fn with_change(&self, request: &ChangeMemberRequest) -> Result<Option<Self>, Rejection> {
        let id = request.member;
        let reject = |reason| Err(Rejection::MembershipChange { member: id, reason });
        if self.is_already_applied(request) {
            return Ok(None);
        }
        if self.is_change_in_progress() {
            return reject(MembershipError::ChangeInProgress);
        }

        match (&request.change, self.get(id)) {
            (MemberChange::Add { .. }, Some(_)) => return reject(MembershipError::Conflict { by: id }),
            (MemberChange::Add { address, certificate, replaces }, None) => {
                if id <= self.highest_id_ever {
                    return reject(MembershipError::IdAlreadyUsed { newest: self.highest_id_ever });
                }
                if self.entries.len() >= MEMBERS_MAX {
                    return reject(MembershipError::TooManyMembers { limit: MEMBERS_MAX as u64 });
                }
                if let Some(replaces) = replaces.filter(|replaces| self.get(*replaces).is_none()) {
                    return Err(Rejection::MembershipChange {
                        member: replaces,
                        reason: MembershipError::UnknownMember,
                    });
                }

                let member = Member { id, address: address.clone(), certificate_fingerprint: *certificate };
                if let Some(by) = self.find_conflicting_member(&member, *replaces) {
                    return reject(MembershipError::Conflict { by });
                }
            }
            (_, None) => return reject(MembershipError::UnknownMember),
            (MemberChange::Promote | MemberChange::Remove, Some(_)) => {}
            (MemberChange::TransferLeadership, Some(_)) => return reject(MembershipError::NotVoter),
            (MemberChange::SetAddress { address }, Some(existing)) => {
                let moved = Member { address: address.clone(), ..existing.member.clone() };
                if let Some(by) = self.find_conflicting_member(&moved, existing.replaces) {
                    return reject(MembershipError::Conflict { by });
                }
            }
        }

        self.after_change(id, &request.change)
            .map_or(reject(MembershipError::LastVoter), |after| Ok(Some(after)))
    }

    /// Returns the membership after a logged change, or `None` if the change is structurally impossible.
    #[must_use]
    pub fn after_change(&self, id: BrokerId, change: &MemberChange) -> Option<Self> {
        let mut after = self.clone();
        match (change, self.get(id)) {
            (MemberChange::Add { address, certificate, replaces }, None) if id > self.highest_id_ever => {
                let member = Member { id, address: address.clone(), certificate_fingerprint: *certificate };
                after.entries.push(MemberEntry { member, role: MemberRole::Learner, replaces: *replaces });
                after.highest_id_ever = id;
            }
            (MemberChange::Promote, Some(learner)) if learner.role == MemberRole::Learner => {
                let replaces = learner.replaces;
                after.update_member(id, |learner| {
                    learner.role = MemberRole::Joining;
                    learner.replaces = None;
                });
                if let Some(replaced) = replaces {
                    after.start_removal(replaced);
                }
            }
            (MemberChange::Remove, Some(_)) => after.start_removal(id),
            (MemberChange::SetAddress { address }, Some(_)) => {
                after.update_member(id, |existing| existing.member.address.clone_from(address));
            }
            _ => return None,
        }
        let has_voter = after.voters().next().is_some();
        (has_voter && !self.is_change_in_progress()).then_some(after)
    }

    /// Returns whether the requested change is already in effect.
    fn is_already_applied(&self, request: &ChangeMemberRequest) -> bool {
        match (&request.change, self.get(request.member)) {
            (MemberChange::Add { certificate, .. }, Some(existing)) => {
                existing.member.certificate_fingerprint == *certificate
            }
            // The state machine does not know the leader, so a leadership transfer to any voter counts as applied here.
            // See `membership.rs`.
            (MemberChange::Promote | MemberChange::TransferLeadership, Some(existing)) => {
                matches!(existing.role, MemberRole::Voter | MemberRole::Joining)
            }
            (MemberChange::Remove, Some(existing)) => {
                matches!(existing.role, MemberRole::Leaving | MemberRole::Left)
            }
            (MemberChange::Remove, None) => self.has_left(request.member),
            (MemberChange::SetAddress { address }, Some(existing)) => existing.member.address == *address,
            (_, None) => false,
        }
    }

    /// Returns another member that has the same address or certificate as `member`.
    fn find_conflicting_member(&self, member: &Member, replaces: Option<BrokerId>) -> Option<BrokerId> {
        let shares = |other: &&MemberEntry| {
            let other = &other.member;
            let has_address = other.address == member.address && replaces != Some(other.id);
            other.id != member.id
                && (has_address || other.certificate_fingerprint == member.certificate_fingerprint)
        };
        self.iter().find(shares).map(|other| other.member.id)
    }

    /// Removes a learner immediately, or marks a voter as leaving at the end of the joint configuration.
    fn start_removal(&mut self, id: BrokerId) {
        self.entries.retain(|entry| entry.member.id != id || !matches!(entry.role, MemberRole::Learner));
        self.update_member(id, |voter| voter.role = MemberRole::Leaving);
    }

    fn update_member(&mut self, id: BrokerId, change: impl FnOnce(&mut MemberEntry)) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.member.id == id) {
            change(entry);
        }
    }

    /// Returns the membership after the next `LeaveJoint`: joining members become voters, leaving members have left,
    /// and members that had left are removed.
    pub fn after_leave_joint(&self) -> Self {
        let mut after = self.clone();
        after.entries.retain(|entry| entry.role != MemberRole::Left);
        for entry in &mut after.entries {
            entry.role = match entry.role {
                MemberRole::Joining => MemberRole::Voter,
                MemberRole::Leaving => MemberRole::Left,
                stays => stays,
            };
        }
        after
    }

    /// Asserts that the ids ascend from 1 up to the highest one.
    pub(crate) fn check_invariants(&self) {
        let ids = || self.entries.iter().map(|entry| entry.member.id);
        assert!(ids().is_sorted_by(|a, b| a < b), "the members are sorted by id");
        assert!(ids().all(|id| (BrokerId(1)..=self.highest_id_ever).contains(&id)), "the ids were assigned");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::initial_state::ClusterWideSettings;

    fn member(id: u64) -> Member {
        let certificate_fingerprint = [u8::try_from(id).unwrap(); 32];
        Member { id: BrokerId(id), address: format!("broker-{id}:7400"), certificate_fingerprint }
    }

    fn three_voters() -> ClusterMembership {
        ClusterMembership::initial(
            &InitialClusterConfig::new((1..=3).map(member).collect(), ClusterWideSettings::default())
                .unwrap(),
        )
    }

    fn add_request(id: u64, replaces: Option<u64>) -> ChangeMemberRequest {
        let Member { id, address, certificate_fingerprint: certificate } = member(id);
        let change = MemberChange::Add { address, certificate, replaces: replaces.map(BrokerId) };
        ChangeMemberRequest { member: id, change }
    }

    fn change_request(id: u64, change: MemberChange) -> ChangeMemberRequest {
        ChangeMemberRequest { member: BrokerId(id), change }
    }

    fn rejection_reason(rejected: Result<Option<ClusterMembership>, Rejection>) -> MembershipError {
        match rejected {
            Err(Rejection::MembershipChange { reason, .. }) => reason,
            other => panic!("{other:?}"),
        }
    }

    fn roles(members: &ClusterMembership) -> Vec<(u64, MemberRole)> {
        members.iter().map(|entry| (entry.member.id.0, entry.role)).collect()
    }

    #[test]
    fn new_member_replaces_a_voter_through_joint_consensus() {
        use MemberRole::{Joining, Learner, Leaving, Left, Voter};

        let learning = three_voters().with_change(&add_request(4, Some(2))).unwrap().unwrap();
        assert_eq!(roles(&learning), [(1, Voter), (2, Voter), (3, Voter), (4, Learner)]);
        assert!(!learning.is_joint());
        let joint = learning.with_change(&change_request(4, MemberChange::Promote)).unwrap().unwrap();
        assert_eq!(roles(&joint), [(1, Voter), (2, Leaving), (3, Voter), (4, Joining)]);
        assert_eq!(
            rejection_reason(joint.with_change(&change_request(3, MemberChange::Remove))),
            MembershipError::ChangeInProgress
        );

        let left = joint.after_leave_joint();
        assert_eq!(roles(&left), [(1, Voter), (2, Left), (3, Voter), (4, Voter)]);
        assert!(!left.is_joint() && !left.has_left(BrokerId(2)));
        assert_eq!(
            rejection_reason(left.with_change(&change_request(3, MemberChange::Remove))),
            MembershipError::ChangeInProgress
        );
        let settled = left.after_leave_joint();
        assert_eq!(roles(&settled), [(1, Voter), (3, Voter), (4, Voter)]);
        assert!(settled.has_left(BrokerId(2)) && !settled.has_left(BrokerId(5)));
    }

    #[test]
    fn repeating_a_membership_change_is_a_no_op() {
        let mut members = three_voters();
        let steps = [
            add_request(4, None),
            change_request(4, MemberChange::Promote),
            change_request(1, MemberChange::Remove),
            change_request(2, MemberChange::SetAddress { address: "elsewhere:7400".into() }),
        ];

        for step in steps {
            let after = members.with_change(&step).unwrap().expect("it changes something");
            assert_eq!(after.with_change(&step), Ok(None), "{step:?}, before it is finalized");
            assert_eq!(
                after.after_leave_joint().with_change(&step),
                Ok(None),
                "{step:?}, before the leaving member is removed"
            );
            members = after.after_leave_joint().after_leave_joint();
            assert_eq!(members.with_change(&step), Ok(None), "{step:?}");
        }
    }

    #[test]
    fn invalid_membership_changes_are_rejected() {
        let members = three_voters();
        assert_eq!(
            rejection_reason(members.with_change(&change_request(9, MemberChange::Promote))),
            MembershipError::UnknownMember
        );
        assert_eq!(
            rejection_reason(members.with_change(&change_request(9, MemberChange::Remove))),
            MembershipError::UnknownMember
        );

        let stranger = ChangeMemberRequest { member: BrokerId(3), ..add_request(4, None) };
        assert_eq!(
            rejection_reason(members.with_change(&stranger)),
            MembershipError::Conflict { by: BrokerId(3) }
        );

        let moved = change_request(3, MemberChange::SetAddress { address: member(1).address });
        assert_eq!(
            rejection_reason(members.with_change(&moved)),
            MembershipError::Conflict { by: BrokerId(1) }
        );

        let without = |members: &ClusterMembership, id| {
            members
                .with_change(&change_request(id, MemberChange::Remove))
                .unwrap()
                .unwrap()
                .after_leave_joint()
                .after_leave_joint()
        };
        let two = without(&members, 3);
        assert_eq!(
            rejection_reason(two.with_change(&add_request(3, None))),
            MembershipError::IdAlreadyUsed { newest: BrokerId(3) }
        );

        let one = without(&two, 2);
        assert_eq!(
            rejection_reason(one.with_change(&change_request(1, MemberChange::Remove))),
            MembershipError::LastVoter
        );
    }
}

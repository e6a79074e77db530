//! The members of the cluster, as a part of the state.
//!
//! A member has a *seat*. The seats give raft its configuration, and every broker derives the same one from them:
//!
//! ```text
//!              Add            Promote             Settle
//!   (nobody) ───────► Learner ───────► Joining ───────────► Voter
//!                        │                                    │ Remove, or Promote of the one that replaces it
//!                        │ Remove    Settle         Settle    ▼
//!   (for ever gone) ◄────┴────────── Left ◄────────────── Leaving
//! ```
//!
//! While somebody is joining or leaving, the configuration is *joint*: a majority of the old voters and a majority of
//! the new ones have to agree. The leader ends that by an entry of its own (`membership.rs`). Learners count for no
//! majority, so they come and go without a joint configuration.
//!
//! A broker that restarts may have forgotten that the joint configuration has ended. Then it needs the votes of the old
//! voters. So a voter that has left still answers, as a learner. It goes when a majority has the leader's next entry on
//! disk, which proves that the joint configuration has ended (`surely_committed` in `replica/storage.rs`).
//!
//! The ids of members rise, and none is used twice. So `newest` is enough to tell a broker that was removed from one
//! that this broker has not heard of yet.

use sequor_protocol::limits::MEMBERS_MAX;
use sequor_protocol::{BrokerId, ChangeMember, MemberChange, Objection, Refusal, Seat};
use serde::{Deserialize, Serialize};

use super::genesis::{Genesis, Member};
use crate::tally::Tally;

/// A member, and its part in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seated {
    /// The broker.
    pub member: Member,
    /// Its part.
    pub seat: Seat,
    /// The member that leaves when this one becomes a voter.
    pub replaces: Option<BrokerId>,
}

/// The members of the cluster.
///
/// Invariants:
/// 1. Members ascend by id. No id is 0, and none is above `newest`.
/// 2. At least one member is a voter or about to be one.
/// 3. No two members share an address or a certificate. A member may have the address of the one that it replaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    list: Vec<Seated>,
    newest: BrokerId,
}

impl Members {
    /// The members before the first entry. All of them vote.
    #[must_use]
    pub fn first(genesis: &Genesis) -> Self {
        let seated = |member: &Member| Seated { member: member.clone(), seat: Seat::Voter, replaces: None };
        let list: Vec<_> = genesis.members().iter().map(seated).collect();
        let newest = list.last().map_or(BrokerId(0), |last| last.member.id);
        Self { list, newest }
    }

    /// All members, ascending by id.
    pub fn iter(&self) -> impl Iterator<Item = &Seated> {
        self.list.iter()
    }

    /// The member with this id, if there is one.
    #[must_use]
    pub fn get(&self, id: BrokerId) -> Option<&Seated> {
        self.list.iter().find(|seated| seated.member.id == id)
    }

    /// The highest id that any broker of this cluster ever had.
    #[must_use]
    pub fn newest(&self) -> BrokerId {
        self.newest
    }

    /// Whether a broker was a member once, and is none any more. It never will be again.
    #[must_use]
    pub fn has_left(&self, id: BrokerId) -> bool {
        id <= self.newest && self.get(id).is_none()
    }

    /// Those who vote, or will when the joint configuration ends.
    pub fn voters(&self) -> impl Iterator<Item = BrokerId> {
        self.seated(&[Seat::Voter, Seat::Joining])
    }

    /// Whether the configuration is joint.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.seated(&[Seat::Joining, Seat::Leaving]).next().is_some()
    }

    /// Whether the leader still has to end a change.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.seated(&[Seat::Joining, Seat::Leaving, Seat::Left]).next().is_some()
    }

    /// The members that have one of these seats.
    pub fn seated(&self, seats: &[Seat]) -> impl Iterator<Item = BrokerId> {
        self.iter().filter(|seated| seats.contains(&seated.seat)).map(|seated| seated.member.id)
    }

    /// The hash of the members.
    pub(crate) fn tally(&self) -> Tally {
        Tally::of_bytes(&super::genesis::section(self))
    }

    /// The members after a change. `None` if they are so already.
    ///
    /// # Errors
    /// What speaks against the change.
    pub fn after(&self, asked: &ChangeMember) -> Result<Option<Self>, Refusal> {
        let id = asked.member;
        let refuse = |why| Err(Refusal::Member { member: id, why });
        if self.has_done(asked) {
            return Ok(None);
        }
        if self.is_changing() {
            return refuse(Objection::Changing);
        }
        let mut after = self.clone();
        match (&asked.change, self.get(id)) {
            (MemberChange::Add { .. }, Some(_)) => return refuse(Objection::Taken { by: id }),
            (MemberChange::Add { address, certificate, replaces }, None) => {
                if id <= self.newest {
                    return refuse(Objection::Used { newest: self.newest });
                }
                if self.list.len() >= MEMBERS_MAX {
                    return refuse(Objection::Full { limit: MEMBERS_MAX as u64 });
                }
                if let Some(replaces) = replaces.filter(|replaces| self.get(*replaces).is_none()) {
                    return Err(Refusal::Member { member: replaces, why: Objection::Unknown });
                }
                let member = Member { id, address: address.clone(), certificate: *certificate };
                if let Some(by) = self.shares_with(&member, *replaces) {
                    return refuse(Objection::Taken { by });
                }
                after.list.push(Seated { member, seat: Seat::Learner, replaces: *replaces });
                after.newest = id;
            }
            (_, None) => return refuse(Objection::Unknown),
            (MemberChange::Promote, Some(learner)) => {
                let replaces = learner.replaces;
                after.seat_mut(id, |learner| (learner.seat, learner.replaces) = (Seat::Joining, None));
                if let Some(replaced) = replaces {
                    after.dismiss(replaced);
                }
            }
            (MemberChange::Remove, Some(_)) => after.dismiss(id),
            (MemberChange::Lead, Some(_)) => return refuse(Objection::NoVoter),
            (MemberChange::Move { address }, Some(known)) => {
                let moved = Member { address: address.clone(), ..known.member.clone() };
                if let Some(by) = self.shares_with(&moved, known.replaces) {
                    return refuse(Objection::Taken { by });
                }
                after.seat_mut(id, |known| known.member = moved);
            }
        }
        if after.voters().next().is_none() {
            return refuse(Objection::LastVoter);
        }
        Ok(Some(after))
    }

    /// Whether the members are already as a change would make them.
    fn has_done(&self, asked: &ChangeMember) -> bool {
        match (&asked.change, self.get(asked.member)) {
            (MemberChange::Add { certificate, .. }, Some(known)) => known.member.certificate == *certificate,
            // Who leads is no part of the state: see `membership.rs`.
            (MemberChange::Promote | MemberChange::Lead, Some(known)) => {
                matches!(known.seat, Seat::Voter | Seat::Joining)
            }
            (MemberChange::Remove, Some(known)) => matches!(known.seat, Seat::Leaving | Seat::Left),
            (MemberChange::Remove, None) => self.has_left(asked.member),
            (MemberChange::Move { address }, Some(known)) => known.member.address == *address,
            (_, None) => false,
        }
    }

    /// Another member with the address or the certificate of this one.
    fn shares_with(&self, member: &Member, replaces: Option<BrokerId>) -> Option<BrokerId> {
        let shares = |other: &&Seated| {
            let other = &other.member;
            let has_address = other.address == member.address && replaces != Some(other.id);
            other.id != member.id && (has_address || other.certificate == member.certificate)
        };
        self.iter().find(shares).map(|other| other.member.id)
    }

    /// Lets a learner go at once, and a voter at the end of a joint configuration.
    fn dismiss(&mut self, id: BrokerId) {
        self.list.retain(|seated| seated.member.id != id || !matches!(seated.seat, Seat::Learner));
        self.seat_mut(id, |voter| voter.seat = Seat::Leaving);
    }

    fn seat_mut(&mut self, id: BrokerId, change: impl FnOnce(&mut Seated)) {
        if let Some(seated) = self.list.iter_mut().find(|seated| seated.member.id == id) {
            change(seated);
        }
    }

    /// The members after the next `SettleMembers`.
    pub fn settled(&self) -> Self {
        let mut after = self.clone();
        after.list.retain(|seated| seated.seat != Seat::Left);
        for seated in &mut after.list {
            seated.seat = match seated.seat {
                Seat::Joining => Seat::Voter,
                Seat::Leaving => Seat::Left,
                stays => stays,
            };
        }
        after
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::genesis::Settings;

    fn member(id: u64) -> Member {
        let certificate = [u8::try_from(id).unwrap(); 32];
        Member { id: BrokerId(id), address: format!("broker-{id}:7400"), certificate }
    }

    fn three() -> Members {
        Members::first(&Genesis::new((1..=3).map(member).collect(), Settings::default()).unwrap())
    }

    fn add(id: u64, replaces: Option<u64>) -> ChangeMember {
        let Member { id, address, certificate } = member(id);
        let change = MemberChange::Add { address, certificate, replaces: replaces.map(BrokerId) };
        ChangeMember { member: id, change }
    }

    fn change(id: u64, change: MemberChange) -> ChangeMember {
        ChangeMember { member: BrokerId(id), change }
    }

    fn why(refused: Result<Option<Members>, Refusal>) -> Objection {
        match refused {
            Err(Refusal::Member { why, .. }) => why,
            other => panic!("{other:?}"),
        }
    }

    fn seats(members: &Members) -> Vec<(u64, Seat)> {
        members.iter().map(|seated| (seated.member.id.0, seated.seat)).collect()
    }

    #[test]
    fn a_newcomer_learns_joins_and_votes_in_the_place_of_another() {
        use Seat::{Joining, Learner, Leaving, Left, Voter};
        let learning = three().after(&add(4, Some(2))).unwrap().unwrap();
        assert_eq!(seats(&learning), [(1, Voter), (2, Voter), (3, Voter), (4, Learner)]);
        assert!(!learning.is_joint());
        let joint = learning.after(&change(4, MemberChange::Promote)).unwrap().unwrap();
        assert_eq!(seats(&joint), [(1, Voter), (2, Leaving), (3, Voter), (4, Joining)]);
        assert_eq!(why(joint.after(&change(3, MemberChange::Remove))), Objection::Changing);
        let left = joint.settled();
        assert_eq!(seats(&left), [(1, Voter), (2, Left), (3, Voter), (4, Voter)]);
        assert!(!left.is_joint() && !left.has_left(BrokerId(2)));
        assert_eq!(why(left.after(&change(3, MemberChange::Remove))), Objection::Changing);
        let settled = left.settled();
        assert_eq!(seats(&settled), [(1, Voter), (3, Voter), (4, Voter)]);
        assert!(settled.has_left(BrokerId(2)) && !settled.has_left(BrokerId(5)));
    }

    #[test]
    fn what_is_asked_again_changes_nothing() {
        let mut members = three();
        let steps = [
            add(4, None),
            change(4, MemberChange::Promote),
            change(1, MemberChange::Remove),
            change(2, MemberChange::Move { address: "elsewhere:7400".into() }),
        ];
        for step in steps {
            let after = members.after(&step).unwrap().expect("it changes something");
            assert_eq!(after.after(&step), Ok(None), "{step:?}, before it is settled");
            assert_eq!(after.settled().after(&step), Ok(None), "{step:?}, before who leaves is gone");
            members = after.settled().settled();
            assert_eq!(members.after(&step), Ok(None), "{step:?}");
        }
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let members = three();
        assert_eq!(why(members.after(&change(9, MemberChange::Promote))), Objection::Unknown);
        assert_eq!(why(members.after(&change(9, MemberChange::Remove))), Objection::Unknown);
        let stranger = ChangeMember { member: BrokerId(3), ..add(4, None) };
        assert_eq!(why(members.after(&stranger)), Objection::Taken { by: BrokerId(3) });
        let moved = change(3, MemberChange::Move { address: member(1).address });
        assert_eq!(why(members.after(&moved)), Objection::Taken { by: BrokerId(1) });
        let without = |members: &Members, id| {
            members.after(&change(id, MemberChange::Remove)).unwrap().unwrap().settled().settled()
        };
        let two = without(&members, 3);
        assert_eq!(why(two.after(&add(3, None))), Objection::Used { newest: BrokerId(3) });
        let one = without(&two, 2);
        assert_eq!(why(one.after(&change(1, MemberChange::Remove))), Objection::LastVoter);
    }
}

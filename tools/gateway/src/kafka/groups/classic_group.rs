//! A group in the classic protocol: all members join, and one of them computes the assignments.
//!
//! ```text
//!   Stable ── a member joins or leaves ──► Joining ── all have joined ──► Syncing ── the leader assigns ──► Stable
//! ```
//!
//! A request that has to wait returns `Pending`, and is repeated when the group changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    task::Poll,
};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::member::{Caller, Contact, Join, Joined, MEMBERS_MAX, MemberSession, MemberSummary};
use crate::kafka::wire::consumer_protocol::{PROTOCOL_TYPE, decode_assignment, decode_subscription};

type Result<T> = std::result::Result<T, ResponseError>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Phase {
    Joining,
    Syncing,
    #[default]
    Stable,
}

#[derive(Debug, Serialize, Deserialize)]
struct Member {
    session: MemberSession,
    protocols: Vec<(String, Bytes)>,
    assignment: Bytes,
    /// The partitions in `assignment`, if the member is a consumer.
    owned: BTreeSet<String>,
    /// Whether the member has not learned its id yet, because its first `JoinGroup` has had no response.
    is_new: bool,
    /// Whether the member waits for the end of the current phase.
    #[serde(skip)]
    is_waiting: bool,
}

impl Member {
    /// Returns whether the first `JoinGroup` of a dynamic member was interrupted. Its client joins with another id.
    fn is_abandoned(&self) -> bool {
        self.is_new
            && self.session.instance_id.is_none()
            && (!self.is_waiting || self.session.is_disconnected())
    }

    fn protocol_metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata)
    }

    /// Returns what the assignment depends on, without the details that change with each restart.
    fn topics_by_protocol(&self) -> Vec<(&String, Option<BTreeSet<String>>)> {
        self.protocols.iter().map(|(name, it)| (name, decode_subscription(it).map(|it| it.topics))).collect()
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ClassicGroup {
    phase: Phase,
    pub(super) generation: i32,
    pub(super) protocol_type: String,
    pub(super) protocol: String,
    leader: String,
    members: BTreeMap<String, Member>,
    /// When the current phase started, or when this coordinator first saw it.
    #[serde(skip)]
    phase_started: Option<Instant>,
    /// Whether the state has to be stored.
    #[serde(skip)]
    pub(super) has_changed: bool,
}

impl ClassicGroup {
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns whether the members wait for the leader's assignment.
    pub(super) fn is_syncing(&self) -> bool {
        self.phase == Phase::Syncing
    }

    /// Returns Kafka's name of the group's state.
    pub(super) fn state_name(&self) -> &'static str {
        match self.phase {
            _ if self.is_empty() => "Empty",
            Phase::Joining => "PreparingRebalance",
            Phase::Syncing => "CompletingRebalance",
            Phase::Stable => "Stable",
        }
    }

    pub(super) fn members(&self) -> Vec<MemberSummary> {
        let summarize = |(id, member): (&String, &Member)| MemberSummary {
            id: id.clone(),
            session: member.session.clone(),
            metadata: member.protocol_metadata(&self.protocol).cloned().unwrap_or_default(),
            assignment: member.assignment.clone(),
            owned_partitions: member.owned.clone(),
        };
        self.members.iter().map(summarize).collect()
    }

    pub(super) fn contacts_mut(&mut self) -> Vec<(&String, &mut Contact)> {
        self.members.iter_mut().map(|(id, member)| (id, &mut member.session.last_contact)).collect()
    }

    pub(super) fn join(&mut self, join: &Join) -> Poll<Result<Joined>> {
        let id = &join.member_id;
        let instance_id = join.session.instance_id.as_deref();
        let now = join.session.last_contact.at;
        if !join.is_new_member {
            self.validate_member_identity(id, instance_id)?;
        }

        // A new static member replaces the one with its instance id.
        let previous_id = self.static_member_id(instance_id).unwrap_or(id).clone();
        let others =
            || self.members.iter().filter(|(other, _)| **other != previous_id).map(|(_, member)| member);
        let is_common =
            |(name, _): &(String, Bytes)| others().all(|other| other.protocol_metadata(name).is_some());
        if !join.protocols.iter().any(is_common)
            || others().count() > 0 && join.protocol_type != self.protocol_type
        {
            return Poll::Ready(Err(ResponseError::InconsistentGroupProtocol));
        }
        if others().count() >= MEMBERS_MAX {
            return Poll::Ready(Err(ResponseError::GroupMaxSizeReached));
        }

        // Only the leader watches for new partitions, and it misses those that were added while it was down.
        let replaces_leader = join.is_new_member && previous_id == self.leader;
        let has_missed_partitions = replaces_leader && self.has_unassigned_partitions(join);
        let previous = self.members.remove(&previous_id);
        let (assignment, owned) =
            previous.as_ref().map(|it| (it.assignment.clone(), it.owned.clone())).unwrap_or_default();
        let session = join.session.clone();
        let protocols = join.protocols.clone();
        let is_new = previous.as_ref().is_none_or(|previous| previous.is_new);
        let member = Member { session, protocols, assignment, owned, is_new, is_waiting: false };
        let keeps_generation = previous.is_some_and(|previous| match self.phase {
            Phase::Stable if join.is_new_member => {
                previous.topics_by_protocol() == member.topics_by_protocol() && !has_missed_partitions
            }
            Phase::Stable if *id == self.leader => false,
            _ => !join.is_new_member && previous.protocols == member.protocols,
        });
        self.members.insert(id.clone(), member);
        self.protocol_type.clone_from(&join.protocol_type);
        if keeps_generation && join.is_new_member {
            // Without KIP-814, the response names the old leader, so that the new one computes no assignment.
            let mut joined = self.join_result(id);
            if replaces_leader {
                self.leader.clone_from(id);
                if join.can_skip_assignment {
                    joined = Joined { skip_assignment: true, ..self.join_result(id) };
                }
            }
            self.has_changed = true;
            return Poll::Ready(Ok(joined));
        }

        if !keeps_generation {
            self.start_rebalance(now);
        }
        if self.phase == Phase::Joining {
            self.members.entry(id.clone()).and_modify(|member| member.is_waiting = true);
            self.complete_join_if_ready(now);
        }
        if self.phase == Phase::Joining { Poll::Pending } else { Poll::Ready(Ok(self.join_result(id))) }
    }

    /// Returns the caller's assignment. `assignments` are those that the caller has computed, if it is the leader.
    pub(super) fn sync(
        &mut self,
        caller: Caller<'_>,
        assignments: &BTreeMap<String, Bytes>,
        contact: Contact,
    ) -> Poll<Result<Bytes>> {
        let now = contact.at;
        self.heartbeat(caller, contact)?;
        if self.phase == Phase::Syncing && caller.member_id == self.leader {
            for (id, member) in &mut self.members {
                member.assignment = assignments.get(id).cloned().unwrap_or_default();
                let owned =
                    decode_assignment(&member.assignment).filter(|_| self.protocol_type == PROTOCOL_TYPE);
                member.owned = owned.unwrap_or_default();
            }
            self.enter_phase(Phase::Stable, now);
        }

        let member = self.members.get_mut(caller.member_id).expect("the caller is a member");
        member.is_waiting = self.phase == Phase::Syncing;
        if member.is_waiting { Poll::Pending } else { Poll::Ready(Ok(member.assignment.clone())) }
    }

    pub(super) fn heartbeat(&mut self, caller: Caller<'_>, contact: Contact) -> Result<()> {
        self.member_in_generation(caller)?.session.last_contact = contact;
        if self.phase == Phase::Joining { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    /// Removes a member. An administrator names a static member by its instance id alone.
    pub(super) fn leave(&mut self, member_id: &str, instance_id: Option<&str>, now: Instant) -> Result<()> {
        let by_instance = self.static_member_id(instance_id).filter(|_| member_id.is_empty());
        let id = by_instance.map_or(member_id, String::as_str).to_owned();
        self.validate_member_identity(&id, instance_id)?;
        self.remove_members(now, |other, _| other == id);
        Ok(())
    }

    /// Checks that the caller may commit an offset of a partition outside a transaction.
    pub(super) fn validate_offset_commit(
        &mut self,
        caller: Caller<'_>,
        partition: &str,
        now: Instant,
    ) -> Result<()> {
        if self.phase == Phase::Syncing {
            self.member_in_generation(caller)?.session.last_contact.at = now;
            return Err(ResponseError::RebalanceInProgress);
        }
        self.validate_owner(caller, partition, now)
    }

    /// Checks that the caller is a member, and that no other member has taken the partition from it.
    pub(super) fn validate_owner(&mut self, caller: Caller<'_>, partition: &str, now: Instant) -> Result<()> {
        let member = self.member_in_generation(caller)?;
        member.session.last_contact.at = now;
        if !member.owned.contains(partition)
            && self.members.values().any(|other| other.owned.contains(partition))
        {
            return Err(ResponseError::IllegalGeneration);
        }
        Ok(())
    }

    /// Removes the members that are gone, and those that hold up a rebalance for longer than its timeout.
    pub(super) fn expire_members(&mut self, now: Instant) -> Vec<String> {
        let timeout = self.members.values().map(|it| it.session.rebalance_timeout).max().unwrap_or_default();
        let is_overdue = now.saturating_duration_since(*self.phase_started.get_or_insert(now)) > timeout;
        let is_overdue = is_overdue && self.phase != Phase::Stable;
        self.remove_members(now, |_, it| {
            it.session.has_expired(now, it.is_waiting) || it.is_abandoned() || is_overdue && !it.is_waiting
        })
    }

    /// Returns the ids of the removed members.
    fn remove_members(&mut self, now: Instant, is_gone: impl Fn(&str, &Member) -> bool) -> Vec<String> {
        let removed: Vec<_> =
            self.members.extract_if(.., |id, it| is_gone(id, it)).map(|(id, _)| id).collect();
        if !removed.is_empty() {
            self.has_changed = true;
            self.start_rebalance(now);
            self.complete_join_if_ready(now);
        }
        removed
    }

    pub(super) fn sessions(&self) -> Vec<(&String, &MemberSession)> {
        self.members.iter().map(|(id, member)| (id, &member.session)).collect()
    }

    fn has_unassigned_partitions(&self, join: &Join) -> bool {
        let owned: BTreeSet<_> = self.members.values().flat_map(|member| &member.owned).collect();
        self.protocol_type == PROTOCOL_TYPE
            && join.subscribed_partitions.iter().flat_map(BTreeMap::keys).any(|it| !owned.contains(it))
    }

    fn static_member_id(&self, instance_id: Option<&str>) -> Option<&String> {
        let instance_id = instance_id?;
        self.members
            .iter()
            .find(|(_, it)| it.session.instance_id.as_deref() == Some(instance_id))
            .map(|(id, _)| id)
    }

    fn validate_member_identity(&self, member_id: &str, instance_id: Option<&str>) -> Result<()> {
        match self.static_member_id(instance_id) {
            Some(current) if current != member_id => Err(ResponseError::FencedInstanceId),
            None if instance_id.is_some() => Err(ResponseError::UnknownMemberId),
            _ if self.members.contains_key(member_id) => Ok(()),
            _ => Err(ResponseError::UnknownMemberId),
        }
    }

    fn member_in_generation(&mut self, caller: Caller<'_>) -> Result<&mut Member> {
        self.validate_member_identity(caller.member_id, caller.instance_id)?;
        let member = self.members.get_mut(caller.member_id).filter(|_| caller.generation == self.generation);
        member.ok_or(ResponseError::IllegalGeneration)
    }

    fn start_rebalance(&mut self, now: Instant) {
        if self.phase != Phase::Joining {
            self.enter_phase(Phase::Joining, now);
        }
    }

    fn complete_join_if_ready(&mut self, now: Instant) {
        if !self.members.values().all(|member| member.is_waiting) {
            return;
        }
        let Some((id, leader)) = self.members.get_key_value(&self.leader).or(self.members.first_key_value())
        else {
            return self.enter_phase(Phase::Stable, now);
        };

        let is_common =
            |name: &&String| self.members.values().all(|member| member.protocol_metadata(name).is_some());
        let protocol = leader.protocols.iter().map(|(name, _)| name).find(is_common);
        self.protocol =
            protocol.expect("a member joins only with a protocol that all others support").clone();
        self.leader = id.clone();
        self.generation += 1;
        self.enter_phase(Phase::Syncing, now);
    }

    fn enter_phase(&mut self, phase: Phase, now: Instant) {
        self.phase = phase;
        self.phase_started = Some(now);
        self.has_changed = true;
        for member in self.members.values_mut().filter(|member| member.is_waiting) {
            member.is_waiting = false;
            member.is_new = false;
            member.session.last_contact.at = now;
        }
    }

    fn join_result(&self, member_id: &str) -> Joined {
        let members = if member_id == self.leader { self.members() } else { Vec::new() };
        Joined {
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader_member_id: self.leader.clone(),
            member_metadata: members
                .into_iter()
                .map(|it| (it.id, it.session.instance_id, it.metadata))
                .collect(),
            skip_assignment: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sequor_client::protocol::partition::topic_name;

    use super::*;
    use crate::kafka::{
        connection::Liveness, groups::member::test_members::*, wire::consumer_protocol::encode_assignment,
    };

    const MOMENT: Duration = Duration::from_secs(1);

    fn joined_generation(joined: Poll<Result<Joined>>) -> Poll<i32> {
        joined.map(|joined| joined.unwrap().generation)
    }

    /// Lets the leader `a` assign the topic `orders` to `owner`.
    fn assign_orders_topic(group: &mut ClassicGroup, owner: &str, contact: Contact) {
        let assignments = [(owner.to_owned(), encode_assignment(["orders".to_owned()].iter()))].into();
        assert!(group.sync(caller("a", group.generation), &assignments, contact).is_ready());
    }

    /// Returns a stable group whose only member is `a`.
    fn single_member_group(first: &MemberSession) -> ClassicGroup {
        let mut group = ClassicGroup::default();
        assert_eq!(joined_generation(group.join(&join_request("a", first.clone()))), Poll::Ready(1));
        assign_orders_topic(&mut group, "a", first.last_contact.clone());
        group
    }

    #[test]
    fn a_topic_changes_hands_after_all_members_have_joined_again() {
        let mut group = single_member_group(&session(None, None));
        let now = Instant::now();
        let rejoin = |id| Join { is_new_member: false, ..join_request(id, session(None, None)) };
        assert!(group.join(&join_request("b", session(None, None))).is_pending());
        assert_eq!(
            group.heartbeat(caller("a", 1), Contact::default()),
            Err(ResponseError::RebalanceInProgress)
        );
        assert_eq!(group.validate_offset_commit(caller("a", 1), "orders", now), Ok(()));
        assert_eq!(joined_generation(group.join(&rejoin("a"))), Poll::Ready(2));
        assert_eq!(joined_generation(group.join(&rejoin("b"))), Poll::Ready(2));
        assert!(group.sync(caller("b", 2), &BTreeMap::new(), Contact::default()).is_pending());

        assign_orders_topic(&mut group, "b", Contact::default());
        for generation in [1, 2] {
            let commit = group.validate_offset_commit(caller("a", generation), "orders", now);
            assert_eq!(commit, Err(ResponseError::IllegalGeneration));
        }
        assert_eq!(group.validate_offset_commit(caller("b", 2), "orders", now), Ok(()));
    }

    #[test]
    fn a_disconnected_member_stays_for_its_session_timeout_also_at_a_new_coordinator() {
        let disconnected = single_member_group(&session(None, Some(Liveness::channel().1)));
        let loaded = postcard::from_bytes(&postcard::to_stdvec(&disconnected).unwrap()).unwrap();
        for mut group in [disconnected, loaded] {
            group.expire_members(Instant::now() + SESSION_TIMEOUT - MOMENT);
            assert_eq!(group.state_name(), "Stable");
            group.expire_members(Instant::now() + SESSION_TIMEOUT + MOMENT);
            assert_eq!(group.state_name(), "Empty");
        }
    }

    #[test]
    fn a_member_is_removed_if_a_disconnect_or_a_new_coordinator_interrupts_its_first_join() {
        let (open, connection) = Liveness::channel();
        let mut group = single_member_group(&session(None, None));
        assert!(group.join(&join_request("b", session(None, Some(connection)))).is_pending());
        group.expire_members(Instant::now());
        assert_eq!(group.members().len(), 2);

        let loaded = postcard::from_bytes(&postcard::to_stdvec(&group).unwrap()).unwrap();
        drop(open);
        for mut group in [group, loaded] {
            group.expire_members(Instant::now());
            assert_eq!(group.members().len(), 1);
        }
    }

    #[test]
    fn a_static_member_restarts_without_a_rebalance_and_fences_its_predecessor() {
        let mut group = single_member_group(&session(Some("pod"), Some(Liveness::channel().1)));
        group.expire_members(Instant::now() + SESSION_TIMEOUT - MOMENT);
        assert_eq!(
            joined_generation(group.join(&join_request("b", session(Some("pod"), None)))),
            Poll::Ready(1)
        );
        assert!(group.members()[0].owned_partitions.contains("orders"));
        let old = Caller { instance_id: Some("pod"), ..caller("a", 1) };
        assert_eq!(group.heartbeat(old, Contact::default()), Err(ResponseError::FencedInstanceId));
        group.expire_members(Instant::now() + SESSION_TIMEOUT + MOMENT);
        assert!(group.is_empty());
    }

    #[test]
    fn a_restarted_static_leader_learns_that_it_leads_if_it_can_skip_the_assignment() {
        for (can_skip_assignment, leader, members) in [(true, "b", 1), (false, "a", 0)] {
            let mut group = single_member_group(&session(Some("pod"), None));
            let restart = Join { can_skip_assignment, ..join_request("b", session(Some("pod"), None)) };
            let Poll::Ready(Ok(joined)) = group.join(&restart) else { panic!("the restart must not wait") };
            assert_eq!(joined.skip_assignment, can_skip_assignment);
            assert_eq!(joined.leader_member_id, leader);
            assert_eq!(joined.member_metadata.len(), members);
            assert_eq!(group.state_name(), "Stable");
        }
    }

    #[test]
    fn a_restart_of_the_static_leader_rebalances_if_a_partition_has_no_owner() {
        for (partitions, generation) in [(1, 1), (2, 2)] {
            let mut group = single_member_group(&session(Some("pod"), None));
            let subscribed = (0..partitions).map(|index| (topic_name("orders", index), 1));
            let restart = Join {
                subscribed_partitions: Some(subscribed.collect()),
                ..join_request("b", session(Some("pod"), None))
            };
            assert_eq!(joined_generation(group.join(&restart)), Poll::Ready(generation));
        }
    }

    #[test]
    fn a_member_that_does_not_join_again_is_removed_after_the_rebalance_timeout() {
        let mut group = single_member_group(&session(None, None));
        assert!(group.join(&join_request("b", session(None, None))).is_pending());
        group.expire_members(Instant::now() + REBALANCE_TIMEOUT - MOMENT);
        assert_eq!(group.state_name(), "PreparingRebalance");
        group.expire_members(Instant::now() + REBALANCE_TIMEOUT + MOMENT);
        assert_eq!((group.state_name(), &*group.leader), ("CompletingRebalance", "b"));
    }

    #[test]
    fn a_member_without_a_common_protocol_is_rejected() {
        let mut group = single_member_group(&session(None, None));
        let other = Join {
            protocols: vec![("sticky".into(), Bytes::new())],
            ..join_request("b", session(None, None))
        };
        assert_eq!(group.join(&other), Poll::Ready(Err(ResponseError::InconsistentGroupProtocol)));
        assert_eq!(group.state_name(), "Stable");
    }
}

//! A group in the protocol of KIP-848: the coordinator computes the assignments, and each member converges on its own.
//! The group can also have members that use the classic protocol, so that users can migrate by a rolling restart.
//!
//! ```text
//!   subscribed ── assignor ──► target ── no other member owns it ──► assigned ⊆ owned, until the member gives it up
//! ```
//!
//! Invariant: a partition is in the `owned` of at most one member.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{
        TopicName,
        consumer_group_describe_response::{self as described, DescribedGroup},
    },
};
use sequor_client::protocol::partition::{split_name, topic_name};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    assignor,
    classic_group::ClassicGroup,
    member::{Caller, Contact, Join, Joined, MEMBERS_MAX, MemberSession, MemberSummary},
};
use crate::kafka::{
    topics::is_kafka_topic,
    wire::consumer_protocol::{
        PROTOCOL_TYPE, decode_subscription, encode_assignment, encode_subscription, group_by_topic,
    },
};

type Result<T> = std::result::Result<T, ResponseError>;

/// The epochs with which a member joins, leaves, and leaves for a restart as a static member.
pub(super) const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;
const STATIC_LEAVE_EPOCH: i32 = -2;
/// How often a member's subscription is matched against the topics, to find those that were created or deleted.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(3);
/// In a group with more members than this, the interval grows, so that an idle group causes a constant load.
const RESOLVES_PER_INTERVAL_MAX: usize = 4;

/// Partitions by name, with Kafka's ids of their topics. The members of a converted classic group start with 0.
pub(super) type Partitions = BTreeMap<String, u128>;

/// Returns the id, the name and the partition indexes of each topic.
pub(super) fn group_by_topic_id(
    partitions: &Partitions,
) -> impl Iterator<Item = (Uuid, TopicName, Vec<i32>)> {
    group_by_topic(partitions.keys()).into_iter().map(|(topic, indexes)| {
        (Uuid::from_u128(partitions[&topic_name(&topic, indexes[0].cast_unsigned())]), topic, indexes)
    })
}

/// The topics that a member wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subscription {
    pub(super) names: Vec<String>,
    /// A regular expression for whole names, or empty.
    pub(super) pattern: String,
    /// Whether the member asks for the `range` assignor.
    pub(super) wants_ranges: bool,
}

impl Subscription {
    pub(super) fn for_topics(names: BTreeSet<String>) -> Self {
        Self { names: Vec::from_iter(names), ..Self::default() }
    }
}

/// A `ConsumerGroupHeartbeat` request.
#[derive(Clone, Debug)]
pub(super) struct Heartbeat {
    pub(super) member_id: String,
    pub(super) member_epoch: i32,
    /// Only `last_contact` counts, unless the member joins.
    pub(super) session: MemberSession,
    /// The subscription with the partitions that it selects, if it was resolved for this request.
    pub(super) subscription: Option<(Subscription, Partitions)>,
    /// The topic ids and numbers of the partitions that the member owns, if they have changed.
    pub(super) owned_partitions: Option<BTreeSet<(u128, u32)>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Member {
    session: MemberSession,
    is_classic: bool,
    epoch: i32,
    /// The member still uses this epoch if it has missed a response.
    previous_epoch: i32,
    subscription: Subscription,
    subscribed: Partitions,
    target: BTreeSet<String>,
    assigned: Partitions,
    owned: Partitions,
    /// The epoch since which the member owns each partition. A new coordinator assumes the epoch that it finds.
    #[serde(skip)]
    owned_since: BTreeMap<String, i32>,
    #[serde(skip)]
    resolved_at: Option<Instant>,
    /// Since when the member owns a partition that is not in its target.
    #[serde(skip)]
    revoking_since: Option<Instant>,
}

impl Member {
    fn new(session: MemberSession, is_classic: bool) -> Self {
        Self {
            session,
            is_classic,
            epoch: JOIN_EPOCH,
            previous_epoch: JOIN_EPOCH,
            subscription: Subscription::default(),
            subscribed: Partitions::default(),
            target: BTreeSet::new(),
            assigned: Partitions::default(),
            owned: Partitions::default(),
            owned_since: BTreeMap::new(),
            resolved_at: None,
            revoking_since: None,
        }
    }

    fn describe(&self, id: &str) -> described::Member {
        let assignment = |partitions: &Partitions| {
            let topics = group_by_topic_id(partitions).map(|(id, name, indexes)| {
                described::TopicPartitions::default()
                    .with_topic_id(id)
                    .with_topic_name(name)
                    .with_partitions(indexes)
            });
            described::Assignment::default().with_topic_partitions(topics.collect())
        };
        let mut target = self.subscribed.clone();
        target.retain(|partition, _| self.target.contains(partition));
        let Subscription { names, pattern, .. } = self.subscription.clone();
        described::Member::default()
            .with_member_id(id.to_owned().into())
            .with_member_epoch(self.epoch)
            .with_member_type((!self.is_classic).into())
            .with_instance_id(self.session.instance_id.clone().map(Into::into))
            .with_client_id(self.session.client_id.clone().into())
            .with_client_host(self.session.host.clone().into())
            .with_subscribed_topic_names(names.into_iter().map(|name| TopicName(name.into())).collect())
            .with_subscribed_topic_regex((!pattern.is_empty()).then(|| pattern.into()))
            .with_assignment(assignment(&self.assigned))
            .with_target_assignment(assignment(&target))
    }

    /// Returns the error for a request of this member that is from an earlier epoch.
    fn stale_epoch_error(&self) -> ResponseError {
        if self.is_classic { ResponseError::IllegalGeneration } else { ResponseError::StaleMemberEpoch }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ConsumerGroup {
    /// The highest epoch of any member so far.
    pub(super) epoch: i32,
    members: BTreeMap<String, Member>,
    /// Whether the state has to be stored.
    #[serde(skip)]
    pub(super) has_changed: bool,
}

fn partitions_without_ids(partitions: BTreeSet<String>) -> Partitions {
    partitions.into_iter().map(|partition| (partition, 0)).collect()
}

impl ConsumerGroup {
    /// Converts a classic group, whose members keep their partitions. Returns `None` unless they are plain consumers.
    pub(super) fn from_classic(classic: &ClassicGroup) -> Option<Self> {
        let convert = |it: MemberSummary| {
            let subscription =
                decode_subscription(&it.metadata).filter(|_| classic.protocol_type == PROTOCOL_TYPE)?;
            let epoch = classic.generation;
            let owned = partitions_without_ids(it.owned_partitions.clone());
            // The member's next request resolves its subscription.
            let subscribed = owned.clone();
            let assigned = owned.clone();
            Some((
                it.id,
                Member {
                    epoch,
                    subscribed,
                    subscription: Subscription::for_topics(subscription.topics),
                    target: it.owned_partitions,
                    assigned,
                    owned,
                    ..Member::new(it.session, true)
                },
            ))
        };
        let members = classic.members().into_iter().map(convert).collect::<Option<_>>()?;
        Some(Self { epoch: classic.generation, members, has_changed: true })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns Kafka's name for the state of the group.
    pub(super) fn state_name(&self) -> &'static str {
        let has_converged = |member: &Member| member.owned.keys().eq(&member.target);
        if self.members.values().all(has_converged) { "Stable" } else { "Reconciling" }
    }

    /// A member that asks for `range` may rely on it, and one that asks for `uniform` cannot.
    fn uses_range_assignor(&self) -> bool {
        self.members.values().any(|member| member.subscription.wants_ranges)
    }

    pub(super) fn assignor_name(&self) -> &'static str {
        if self.uses_range_assignor() { "range" } else { "uniform" }
    }

    /// Returns the response to `ConsumerGroupDescribe`, without the group's id.
    pub(super) fn describe(&self) -> DescribedGroup {
        DescribedGroup::default()
            .with_group_state(self.state_name().into())
            .with_group_epoch(self.epoch)
            .with_assignment_epoch(self.epoch)
            .with_assignor_name(self.assignor_name().into())
            .with_members(self.members.iter().map(|(id, member)| member.describe(id)).collect())
    }

    pub(super) fn members(&self) -> Vec<MemberSummary> {
        let summarize = |(id, member): (&String, &Member)| MemberSummary {
            id: id.clone(),
            session: member.session.clone(),
            metadata: encode_subscription(member.subscribed.keys().filter(|name| is_kafka_topic(name))),
            assignment: encode_assignment(member.assigned.keys()),
            owned_partitions: member.owned.keys().cloned().collect(),
        };
        self.members.iter().map(summarize).collect()
    }

    pub(super) fn contacts_mut(&mut self) -> Vec<(&String, &mut Contact)> {
        self.members.iter_mut().map(|(id, member)| (id, &mut member.session.last_contact)).collect()
    }

    /// Returns a member's subscription, and whether it is time to resolve it again.
    pub(super) fn subscription_and_staleness(
        &self,
        member_id: &str,
        now: Instant,
    ) -> Option<(Subscription, bool)> {
        let member = self.members.get(member_id)?;
        let interval = RESOLVE_INTERVAL * self.members.len().div_ceil(RESOLVES_PER_INTERVAL_MAX) as u32;
        Some((member.subscription.clone(), member.resolved_at.is_none_or(|at| now > at + interval)))
    }

    /// Returns the member's epoch and its assignment.
    pub(super) fn heartbeat(&mut self, request: Heartbeat) -> Result<(i32, Partitions)> {
        let Heartbeat { member_id: id, member_epoch, session, subscription, owned_partitions } = request;
        let contact = session.last_contact.clone();
        if member_epoch == JOIN_EPOCH {
            self.add_member(&id, &session, false)?;
        }

        let member = self.members.get_mut(&id).ok_or(ResponseError::UnknownMemberId)?;
        if member_epoch == STATIC_LEAVE_EPOCH && member.session.instance_id.is_some() {
            member.epoch = member_epoch;
            self.has_changed = true;
            return Ok((member_epoch, Partitions::new()));
        }

        if [LEAVE_EPOCH, STATIC_LEAVE_EPOCH].contains(&member_epoch) {
            self.remove_members(|other, _| other == id);
            return Ok((member_epoch, Partitions::new()));
        }
        if member.epoch == STATIC_LEAVE_EPOCH
            || ![member.epoch, member.previous_epoch].contains(&member_epoch)
        {
            return Err(ResponseError::FencedMemberEpoch);
        }

        if let Some(reported) = owned_partitions {
            let before = member.owned.len();
            member.owned.retain(|partition, id| {
                reported.contains(&(*id, split_name(partition).1)) || member.assigned.contains_key(partition)
            });
            self.has_changed |= member.owned.len() < before;
        }

        let now = contact.at;
        member.session.last_contact = contact;
        if let Some((subscription, partitions)) = subscription {
            self.set_subscription(&id, subscription, partitions, now);
        }

        let member = self.reconcile_assignment(&id);
        Ok((member.epoch, member.assigned.clone()))
    }

    /// Handles `JoinGroup`. The member reports what it still owns, and never has to wait for the others.
    pub(super) fn join_classic(&mut self, join: &Join) -> Result<Joined> {
        let preferred = join.protocols.first().filter(|_| join.protocol_type == PROTOCOL_TYPE);
        let (protocol, subscription) = preferred
            .and_then(|(name, metadata)| Some((name.clone(), decode_subscription(metadata)?)))
            .ok_or(ResponseError::InconsistentGroupProtocol)?;
        // The group was converted while the member waited.
        let partitions = join.subscribed_partitions.clone().ok_or(ResponseError::RebalanceInProgress)?;
        if join.is_new_member {
            self.add_member(&join.member_id, &join.session, true)?;
        }

        let member = self.members.get_mut(&join.member_id).ok_or(ResponseError::UnknownMemberId)?;
        member.session = join.session.clone();
        member.owned.retain(|partition, _| subscription.owned_partitions.contains(partition));
        member.assigned.retain(|partition, _| subscription.owned_partitions.contains(partition));
        self.has_changed = true;
        self.set_subscription(
            &join.member_id,
            Subscription::for_topics(subscription.topics),
            partitions,
            join.session.last_contact.at,
        );
        Ok(Joined {
            generation: self.reconcile_assignment(&join.member_id).epoch,
            protocol,
            ..Joined::default()
        })
    }

    pub(super) fn sync_classic(&mut self, caller: Caller<'_>, contact: Contact) -> Result<Bytes> {
        Ok(encode_assignment(self.touch_classic_member(caller, contact)?.assigned.keys()))
    }

    /// Handles `Heartbeat`. The member is told to join again whenever its assignment has to change.
    pub(super) fn heartbeat_classic(&mut self, caller: Caller<'_>, contact: Contact) -> Result<()> {
        self.touch_classic_member(caller, contact)?;
        if self
            .available_target_partitions(caller.member_id)
            .keys()
            .eq(self.members[caller.member_id].owned.keys())
        {
            Ok(())
        } else {
            Err(ResponseError::RebalanceInProgress)
        }
    }

    /// Removes a member. An administrator names a static member by its instance id alone.
    pub(super) fn leave(&mut self, member_id: &str, instance_id: Option<&str>) -> Result<()> {
        let has_instance_id =
            |it: &Member| instance_id.is_some() && it.session.instance_id.as_deref() == instance_id;
        let removed =
            self.remove_members(|id, it| id == member_id || member_id.is_empty() && has_instance_id(it));
        if removed.is_empty() { Err(ResponseError::UnknownMemberId) } else { Ok(()) }
    }

    /// Checks that the caller may commit an offset of a partition: one that it has owned since the epoch of the request
    /// (KIP-1251), or in its current epoch one that no member owns.
    pub(super) fn validate_offset_commit(&self, caller: Caller<'_>, partition: &str) -> Result<()> {
        let member = self.members.get(caller.member_id).ok_or(ResponseError::UnknownMemberId)?;
        let is_allowed = if member.owned.contains_key(partition) {
            (*member.owned_since.get(partition).unwrap_or(&member.epoch)..=member.epoch)
                .contains(&caller.generation)
        } else {
            caller.generation == member.epoch
                && !self.members.values().any(|it| it.owned.contains_key(partition))
        };
        is_allowed.then_some(()).ok_or(member.stale_epoch_error())
    }

    /// Returns whether a member still owns this partition of an earlier topic with the same name. It has to give that
    /// up first, and the offset that it commits then would skip the start of the new topic.
    pub(super) fn owns_deleted_partition(
        &self,
        member_id: &str,
        partition: &str,
        current_topic_id: u128,
    ) -> bool {
        let owned = self.members.get(member_id).and_then(|member| member.owned.get(partition));
        owned.is_some_and(|id| ![0, current_topic_id].contains(id))
    }

    /// Removes the members that are gone, and those that keep a revoked partition for longer than their rebalance
    /// timeout.
    pub(super) fn expire_members(&mut self, now: Instant) -> Vec<String> {
        for member in self.members.values_mut() {
            let is_revoking = member.owned.keys().any(|partition| !member.target.contains(partition));
            member.revoking_since = is_revoking.then(|| member.revoking_since.unwrap_or(now));
        }
        self.remove_members(|_, it| {
            it.session.has_expired(now, false)
                || it.revoking_since.is_some_and(|at| now > at + it.session.rebalance_timeout)
        })
    }

    pub(super) fn sessions(&self) -> Vec<(&String, &MemberSession)> {
        self.members.iter().map(|(id, member)| (id, &member.session)).collect()
    }

    /// Adds a member. It inherits the target of a previous member with its id, or with its instance id.
    fn add_member(&mut self, id: &str, session: &MemberSession, is_classic: bool) -> Result<()> {
        let is_previous = |(other, it): &(&String, &Member)| {
            *other == id || session.instance_id.is_some() && it.session.instance_id == session.instance_id
        };
        let previous: Vec<_> = self.members.iter().filter(is_previous).collect();
        let is_running = |(other, it): &(&String, &Member)| {
            *other != id && it.epoch != STATIC_LEAVE_EPOCH && !it.session.is_disconnected()
        };
        if !is_classic && previous.iter().any(is_running) {
            return Err(ResponseError::UnreleasedInstanceId);
        }
        if self.members.len() - previous.len() >= MEMBERS_MAX {
            return Err(ResponseError::GroupMaxSizeReached);
        }

        let mut member = Member::new(session.clone(), is_classic);
        for other in previous.into_iter().map(|(other, _)| other.clone()).collect::<Vec<_>>() {
            let replaced = self.members.remove(&other).expect("it is a member");
            member.subscribed.extend(replaced.subscribed);
            member.target.extend(replaced.target);
        }

        self.members.insert(id.to_owned(), member);
        self.has_changed = true;
        Ok(())
    }

    fn touch_classic_member(&mut self, caller: Caller<'_>, contact: Contact) -> Result<&Member> {
        let member = self.members.get_mut(caller.member_id).ok_or(ResponseError::UnknownMemberId)?;
        member.session.last_contact = contact;
        if caller.generation == member.epoch { Ok(member) } else { Err(ResponseError::IllegalGeneration) }
    }

    /// Records a member's subscription, and the partitions that it selects at this time.
    pub(super) fn set_subscription(
        &mut self,
        id: &str,
        subscription: Subscription,
        partitions: Partitions,
        now: Instant,
    ) {
        let Some(member) = self.members.get_mut(id) else { return };
        member.resolved_at = Some(now);
        if (&member.subscription, &member.subscribed) != (&subscription, &partitions) {
            member.subscription = subscription;
            member.subscribed.clone_from(&partitions);
            // The other members learn of added partitions at once. This member would otherwise get all of them.
            for (name, id) in partitions {
                for other in self.members.values_mut() {
                    if other.subscribed.get(split_name(&name).0) == Some(&id)
                        && !other.subscribed.contains_key(&name)
                    {
                        other.subscribed.insert(name.clone(), id);
                    }
                }
            }
            self.update_target_assignments();
        }
    }

    /// Returns the ids of the removed members.
    fn remove_members(&mut self, is_gone: impl Fn(&str, &Member) -> bool) -> Vec<String> {
        let removed: Vec<_> =
            self.members.extract_if(.., |id, it| is_gone(id, it)).map(|(id, _)| id).collect();
        if !removed.is_empty() {
            self.update_target_assignments();
        }
        removed
    }

    fn update_target_assignments(&mut self) {
        let current: Vec<_> =
            self.members.values().map(|it| (it.subscribed.keys().collect(), &it.target)).collect();
        let assign =
            if self.uses_range_assignor() { assignor::assign_ranges } else { assignor::assign_uniformly };
        for (target, member) in assign(&current).into_iter().zip(self.members.values_mut()) {
            member.target = target;
        }
        self.has_changed = true;
    }

    /// Returns the part of a member's target that no other member owns.
    fn available_target_partitions(&self, id: &str) -> Partitions {
        let member = &self.members[id];
        let is_free = |partition: &String, topic_id: u128| {
            if member.owned.contains_key(partition) {
                !self.owns_deleted_partition(id, partition, topic_id)
            } else {
                !self.members.values().any(|other| other.owned.contains_key(partition))
            }
        };
        let available = member
            .subscribed
            .iter()
            .filter(|(partition, id)| member.target.contains(*partition) && is_free(partition, **id));
        available.map(|(partition, id)| (partition.clone(), *id)).collect()
    }

    /// Moves a member's assignment towards its target, in a new epoch.
    fn reconcile_assignment(&mut self, id: &str) -> &Member {
        let available = self.available_target_partitions(id);
        let member = self.members.get_mut(id).expect("the caller is a member");
        if member.assigned != available || member.epoch == JOIN_EPOCH {
            self.epoch += 1;
            let gained = available.keys().map(|partition| (partition.clone(), self.epoch));
            let kept = member
                .owned
                .keys()
                .map(|it| (it.clone(), *member.owned_since.get(it).unwrap_or(&member.epoch)));
            member.owned_since = gained.chain(kept).collect();
            member.previous_epoch = member.epoch;
            member.epoch = self.epoch;
            member.owned.extend(available.clone());
            member.assigned = available;
            self.has_changed = true;
        }
        member
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::groups::member::test_members::*;

    /// A member that subscribes to the topics `a` and `orders`, whose ids are 1 and 2.
    struct Consumer(Heartbeat);

    impl Consumer {
        fn new(id: &str, instance_id: Option<&str>) -> Self {
            let topics = [("a".to_owned(), 1), ("orders".to_owned(), 2)].into();
            let session = session(instance_id, None);
            let subscription = Some((Subscription::default(), topics));
            Self(Heartbeat {
                member_id: id.into(),
                member_epoch: JOIN_EPOCH,
                session,
                subscription,
                owned_partitions: None,
            })
        }

        /// Sends a heartbeat, and returns the ids of the assigned topics. The next heartbeat reports those as owned.
        fn heartbeat(&mut self, group: &mut ConsumerGroup) -> Result<Vec<u128>> {
            let (epoch, assigned) = group.heartbeat(self.0.clone())?;
            self.0.member_epoch = epoch;
            self.0.owned_partitions = Some(assigned.values().map(|id| (*id, 0)).collect());
            Ok(assigned.into_values().collect())
        }
    }

    #[test]
    fn a_topic_moves_only_after_its_owner_has_given_it_up() {
        let mut group = ConsumerGroup::default();
        let mut old = Consumer::new("x", None);
        let mut new = Consumer::new("y", None);
        assert_eq!(old.heartbeat(&mut group), Ok(vec![1, 2]));
        assert_eq!(new.heartbeat(&mut group), Ok(vec![]));
        assert_eq!(old.heartbeat(&mut group), Ok(vec![2]));
        assert_eq!(new.heartbeat(&mut group), Ok(vec![]));
        assert_eq!(group.validate_offset_commit(caller("x", 1), "a"), Ok(()));
        assert_eq!(old.heartbeat(&mut group), Ok(vec![2]));
        assert_eq!(new.heartbeat(&mut group), Ok(vec![1]));
        assert_eq!(
            group.validate_offset_commit(caller("x", old.0.member_epoch), "a"),
            Err(ResponseError::StaleMemberEpoch)
        );
        assert_eq!(group.state_name(), "Stable");
    }

    #[test]
    fn a_commit_from_before_another_member_had_the_topic_is_rejected() {
        let mut group = ConsumerGroup::default();
        let mut old = Consumer::new("x", None);
        let mut new = Consumer::new("y", None);
        for _ in 0..3 {
            old.heartbeat(&mut group).unwrap();
            new.heartbeat(&mut group).unwrap();
        }
        group.leave("y", None).unwrap();
        assert_eq!(old.heartbeat(&mut group), Ok(vec![1, 2]));

        assert_eq!(group.validate_offset_commit(caller("x", 1), "a"), Err(ResponseError::StaleMemberEpoch));
        assert_eq!(group.validate_offset_commit(caller("x", 1), "orders"), Ok(()));
    }

    #[test]
    fn a_member_that_keeps_a_revoked_topic_is_removed_after_its_rebalance_timeout() {
        let mut group = ConsumerGroup::default();
        let mut old = Consumer::new("x", None);
        let mut new = Consumer::new("y", None);
        old.heartbeat(&mut group).unwrap();
        new.heartbeat(&mut group).unwrap();
        group.expire_members(Instant::now());
        group.expire_members(Instant::now() + REBALANCE_TIMEOUT + Duration::from_secs(1));
        assert_eq!(new.heartbeat(&mut group), Ok(vec![1, 2]));
        assert_eq!(old.heartbeat(&mut group), Err(ResponseError::UnknownMemberId));
    }

    #[test]
    fn a_recreated_topic_is_assigned_only_after_the_old_one_was_given_up() {
        let mut group = ConsumerGroup::default();
        let mut member = Consumer::new("x", None);
        assert_eq!(member.heartbeat(&mut group), Ok(vec![1, 2]));
        member.0.subscription.as_mut().unwrap().1.insert("a".into(), 3);
        assert_eq!(member.heartbeat(&mut group), Ok(vec![2]));
        assert!(group.owns_deleted_partition("x", "a", 3));
        assert_eq!(member.heartbeat(&mut group), Ok(vec![3, 2]));
        assert!(!group.owns_deleted_partition("x", "a", 3));
    }

    #[test]
    fn a_static_member_is_replaced_only_after_it_has_left() {
        let mut group = ConsumerGroup::default();
        let mut old = Consumer::new("x", Some("pod"));
        let mut new = Consumer::new("y", Some("pod"));
        old.heartbeat(&mut group).unwrap();
        assert_eq!(new.heartbeat(&mut group), Err(ResponseError::UnreleasedInstanceId));
        old.0.member_epoch = STATIC_LEAVE_EPOCH;
        old.heartbeat(&mut group).unwrap();
        assert_eq!(new.heartbeat(&mut group), Ok(vec![1, 2]));
    }

    #[test]
    fn a_classic_member_keeps_its_topic_when_its_group_is_converted() {
        let mut classic = ClassicGroup::default();
        assert!(classic.join(&join_request("old", session(None, None))).is_ready());
        let assignments = [("old".to_owned(), encode_assignment(["orders".to_owned()].iter()))].into();
        assert!(classic.sync(caller("old", 1), &assignments, Contact::default()).is_ready());

        let mut group = ConsumerGroup::from_classic(&classic).unwrap();
        let mut new = Consumer::new("new", None);
        assert_eq!(new.heartbeat(&mut group), Ok(vec![1]));
        assert_eq!(group.heartbeat_classic(caller("old", 1), Contact::default()), Ok(()));
        group.leave("old", None).unwrap();
        assert_eq!(new.heartbeat(&mut group), Ok(vec![1, 2]));
    }
}

//! A group in either protocol. An empty group is classic. It is converted when a member with the protocol of KIP-848
//! joins, and stays converted until it is empty again.

use std::{collections::BTreeMap, mem::take, task::Poll};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use sequor_client::{
    protocol::encoding::decode_exact,
    stored::{DecodeErrorKind, StoredType, StoredValue},
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    classic_group::ClassicGroup,
    consumer_group::{ConsumerGroup, Heartbeat, JOIN_EPOCH, Partitions, Subscription},
    member::{Caller, Contact, Join, Joined, MemberSession, MemberSummary},
};
use crate::kafka::{stored::GROUP_MEMBERS, wire::consumer_protocol::PROTOCOL_TYPE};

type Result<T> = std::result::Result<T, ResponseError>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Group {
    Classic(ClassicGroup),
    Consumer(ConsumerGroup),
}

/// A group as `DescribeGroups` reports it.
#[derive(Debug)]
pub(super) struct GroupSummary {
    pub(super) state: &'static str,
    pub(super) protocol_type: String,
    pub(super) protocol: String,
    pub(super) members: Vec<MemberSummary>,
}

pub(in crate::kafka) const GROUP_TYPE: StoredType = StoredType::new::<Group>(GROUP_MEMBERS);

/// Members repeat the same long lists of partitions, so a group is compressed to fit into one value.
impl StoredValue for Group {
    const FORMAT: u8 = 1;

    fn encode(&self) -> Bytes {
        let fields = postcard::to_stdvec(self).expect("a group is serializable");
        [vec![Self::FORMAT], lz4_flex::block::compress_prepend_size(&fields)].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, DecodeErrorKind> {
        let (&format, compressed) = bytes.split_first().ok_or(DecodeErrorKind::Malformed)?;
        if format != Self::FORMAT {
            return Err(DecodeErrorKind::UnknownFormat(format));
        }

        // LZ4 cannot expand its input more than 255 times.
        let fields = lz4_flex::block::uncompressed_size(compressed)
            .and_then(|(length, block)| lz4_flex::block::decompress(block, length.min(255 * block.len())));
        fields.ok().and_then(|fields| decode_exact(&fields).ok()).ok_or(DecodeErrorKind::Malformed)
    }
}

impl Default for Group {
    fn default() -> Self {
        Self::Classic(ClassicGroup::default())
    }
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Classic(group) => group.is_empty(),
            Self::Consumer(group) => group.is_empty(),
        }
    }

    /// Returns the group if it has members and uses the protocol of KIP-848.
    pub(super) fn as_consumer_group(&mut self) -> Option<&mut ConsumerGroup> {
        match self {
            Self::Consumer(group) if !group.is_empty() => Some(group),
            _ => None,
        }
    }

    /// Returns whether the state has changed since the last call, and has to be stored.
    pub(super) fn take_dirty_flag(&mut self) -> bool {
        let has_changed = match self {
            Self::Classic(group) => take(&mut group.has_changed),
            Self::Consumer(group) => take(&mut group.has_changed),
        };
        if self.is_empty() {
            *self = Self::default();
        }
        has_changed
    }

    pub(super) fn summary(&self) -> GroupSummary {
        let (state, protocol_type, protocol, members) = match self {
            _ if self.is_empty() => ("Empty", PROTOCOL_TYPE, "", Vec::new()),
            Self::Classic(group) => {
                (group.state_name(), &*group.protocol_type, &*group.protocol, group.members())
            }
            Self::Consumer(group) => {
                (group.state_name(), PROTOCOL_TYPE, group.assignor_name(), group.members())
            }
        };
        GroupSummary { state, protocol_type: protocol_type.into(), protocol: protocol.into(), members }
    }

    /// Returns the id and the last contact of each member. Contacts are not stored.
    pub(super) fn contacts_mut(&mut self) -> Vec<(&String, &mut Contact)> {
        match self {
            Self::Classic(group) => group.contacts_mut(),
            Self::Consumer(group) => group.contacts_mut(),
        }
    }

    /// Returns the id and the session of each member.
    pub(super) fn sessions(&self) -> Vec<(&String, &MemberSession)> {
        match self {
            Self::Classic(group) => group.sessions(),
            Self::Consumer(group) => group.sessions(),
        }
    }

    /// Returns the generation of a classic group, or else the highest epoch of a member.
    pub(super) fn generation(&self) -> i32 {
        match self {
            Self::Classic(group) => group.generation,
            Self::Consumer(group) => group.epoch,
        }
    }

    /// Removes the members that have timed out, and returns their ids.
    pub(super) fn expire_members(&mut self, now: Instant) -> Vec<String> {
        match self {
            Self::Classic(group) => group.expire_members(now),
            Self::Consumer(group) => group.expire_members(now),
        }
    }

    pub(super) fn join(&mut self, join: &Join) -> Poll<Result<Joined>> {
        match self {
            Self::Classic(group) => group.join(join),
            Self::Consumer(group) if group.is_empty() => {
                *self = Self::default();
                self.join(join)
            }
            Self::Consumer(group) => Poll::Ready(group.join_classic(join)),
        }
    }

    pub(super) fn sync(
        &mut self,
        caller: Caller<'_>,
        assignments: &BTreeMap<String, Bytes>,
        contact: Contact,
    ) -> Poll<Result<Bytes>> {
        match self {
            Self::Classic(group) => group.sync(caller, assignments, contact),
            Self::Consumer(group) => Poll::Ready(group.sync_classic(caller, contact)),
        }
    }

    pub(super) fn heartbeat(&mut self, caller: Caller<'_>, contact: Contact) -> Result<()> {
        match self {
            Self::Classic(group) => group.heartbeat(caller, contact),
            Self::Consumer(group) => group.heartbeat_classic(caller, contact),
        }
    }

    pub(super) fn leave(&mut self, member_id: &str, instance_id: Option<&str>, now: Instant) -> Result<()> {
        match self {
            Self::Classic(group) => group.leave(member_id, instance_id, now),
            Self::Consumer(group) => group.leave(member_id, instance_id),
        }
    }

    /// See [`ConsumerGroup::subscription_and_staleness`].
    pub(super) fn subscription_and_staleness(
        &self,
        member_id: &str,
        now: Instant,
    ) -> Option<(Subscription, bool)> {
        match self {
            Self::Classic(_) => None,
            Self::Consumer(group) => group.subscription_and_staleness(member_id, now),
        }
    }

    /// See [`ConsumerGroup::heartbeat`].
    pub(super) fn consumer_heartbeat(&mut self, request: Heartbeat) -> Result<(i32, Partitions)> {
        match self {
            Self::Classic(group) if request.member_epoch == JOIN_EPOCH => {
                *self =
                    Self::Consumer(ConsumerGroup::from_classic(group).ok_or(ResponseError::GroupIdNotFound)?);
                self.consumer_heartbeat(request)
            }
            Self::Classic(_) => Err(ResponseError::UnknownMemberId),
            Self::Consumer(group) => group.heartbeat(request),
        }
    }

    /// Checks that the caller may commit an offset of a partition. Any client may if the group is empty.
    pub(super) fn validate_offset_commit(
        &mut self,
        caller: Caller<'_>,
        partition: &str,
        now: Instant,
    ) -> Result<()> {
        match self {
            _ if self.is_empty() && caller.generation < 0 => Ok(()),
            Self::Classic(group) => group.validate_offset_commit(caller, partition, now),
            Self::Consumer(group) => group.validate_offset_commit(caller, partition),
        }
    }

    /// Checks that a transaction may commit an offset of a partition. As in Kafka, it need not name a member, and may
    /// commit during a rebalance. `handover.rs` ends it before another member gets the partition.
    pub(super) fn validate_transactional_commit(
        &mut self,
        caller: Caller<'_>,
        partition: &str,
        now: Instant,
    ) -> Result<()> {
        let validated = match self {
            _ if caller.member_id.is_empty() && caller.generation < 0 => Ok(()),
            Self::Classic(group) => group.validate_owner(caller, partition, now),
            Self::Consumer(group) => group.validate_offset_commit(caller, partition),
        };
        validated.map_err(|code| {
            if code == ResponseError::StaleMemberEpoch { ResponseError::IllegalGeneration } else { code }
        })
    }
}

/// Adds a group of each protocol to the golden samples.
#[cfg(test)]
pub(in crate::kafka) fn add_golden_samples(
    samples: sequor_client::stored::GoldenSamples,
) -> sequor_client::stored::GoldenSamples {
    use super::member::test_members::{join_request, session};

    let mut classic = Group::default();
    let _pending = classic.join(&join_request("a", session(Some("pod"), None)));

    let mut consumer = Group::default();
    let subscription = Some((Subscription::default(), [("orders".to_owned(), 2)].into()));
    let session = session(None, None);
    consumer
        .consumer_heartbeat(Heartbeat {
            member_id: "a".into(),
            member_epoch: JOIN_EPOCH,
            session,
            subscription,
            owned_partitions: None,
        })
        .unwrap();

    samples
        .with_description("Group::Classic with one static member", &classic)
        .with_description("Group::Consumer with one member that has the topic orders", &consumer)
}

//! The id of a Kafka group, and the keys that belong to it.
//!
//! For each partition, a Kafka group is one of sequor's consumer groups, named `kafka/GROUP/TOPIC#N`.
//! So the brokers compute its lag, and `consumer list`, `top` and the metrics show it.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use sequor_client::{
    KeyRange,
    protocol::{
        AclRule,
        partition::{split_name, stored_name},
    },
    stored::{KeyKind, groups::STATE, kinds},
};
use serde::{Deserialize, Serialize};

use crate::kafka::{
    error::{KafkaError, Result},
    object_name::{self, PREFIX},
    stored::{GROUP_LAST_ACTIVE, GROUP_MEMBERS, PENDING_OFFSETS},
    transactions::transactional_id::TransactionalId,
};

/// Maximum length of an encoded name in bytes, so that it fits into a key together with a partition.
const NAME_BYTES_MAX: usize = 3500;

/// A Kafka group. It holds `kafka/` and the encoded name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(in crate::kafka) struct GroupId(String);

impl GroupId {
    /// # Errors
    /// Returns `InvalidGroupId` if the name is empty or too long.
    pub(in crate::kafka) fn new(name: &str) -> Result<Self> {
        object_name::encode(name, NAME_BYTES_MAX).map(Self).ok_or_else(|| {
            let text = format!("a group id must have 1 to {NAME_BYTES_MAX} bytes after percent-encoding");
            KafkaError::new(ResponseError::InvalidGroupId, text)
        })
    }

    /// Splits the name of one of sequor's consumer groups into the Kafka group and the partition.
    pub(super) fn split_group_and_partition(name: &str) -> Option<(Self, &str)> {
        let (encoded, partition) = name.strip_prefix(PREFIX)?.split_once('/')?;
        Some((Self(format!("{PREFIX}{encoded}")), stored_name(partition)))
    }

    /// Returns the group to which the key of a committed offset belongs.
    pub(super) fn from_offset_key(key: &[u8]) -> Option<Self> {
        Some(Self::split_group_and_partition(kinds::GROUP_OFFSET.parse(key)?.0)?.0)
    }

    /// Returns the group of a key of this kind, which concerns all its partitions.
    pub(super) fn from_key(kind: KeyKind, key: &[u8]) -> Option<Self> {
        let (name, _) = kind.parse(key)?;
        Some(Self(name.to_owned())).filter(|_| name.strip_prefix(PREFIX).is_some_and(|it| !it.contains('/')))
    }

    /// Returns the keys of this kind of all Kafka groups.
    pub(in crate::kafka) fn keys_of_all_groups(kind: KeyKind) -> KeyRange {
        kind.range_for_name_prefix(PREFIX)
    }

    /// Returns the name as Kafka clients know it.
    pub(super) fn kafka_name(&self) -> String {
        object_name::decode(&self.0)
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the rule that allows using the group.
    pub(in crate::kafka) fn required_acl_rule(&self) -> AclRule {
        AclRule::for_objects(kinds::GROUP_OFFSET.namespace(), self.as_str())
    }

    /// Returns the name of sequor's consumer group for a partition.
    pub(super) fn native_group_name(&self, partition: &str) -> String {
        let (topic, number) = split_name(partition);
        format!("{}/{topic}#{number}", self.0)
    }

    /// Returns the group's keys of this kind for all partitions.
    pub(super) fn keys_of_all_partitions(&self, kind: KeyKind) -> KeyRange {
        kind.range_for_name_prefix(&format!("{}/", self.0))
    }

    pub(super) fn members_key(&self) -> Bytes {
        GROUP_MEMBERS.key(&self.0)
    }

    pub(super) fn last_active_key(&self) -> Bytes {
        GROUP_LAST_ACTIVE.key(&self.0)
    }

    pub(in crate::kafka) fn pending_offsets_key(&self, transaction: &TransactionalId) -> Bytes {
        PENDING_OFFSETS.key_with_suffix(&self.0, transaction.as_str())
    }

    pub(super) fn committed_offset_key(&self, partition: &str) -> Bytes {
        kinds::GROUP_OFFSET.key(&self.native_group_name(partition))
    }

    pub(super) fn offset_metadata_key(&self, partition: &str) -> Bytes {
        STATE.key_with_suffix(&self.native_group_name(partition), "metadata")
    }

    pub(super) fn partition_owner_key(&self, partition: &str) -> Bytes {
        kinds::GROUP_MEMBER.key(&self.native_group_name(partition))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_a_group_that_stays_apart_from_its_partitions() {
        for name in ["billing", "a/b", "*", "line\nend", "\0members", "50%", "größe"] {
            let id = GroupId::new(name).unwrap();
            assert_eq!(id.kafka_name(), name);
            assert_eq!(
                GroupId::split_group_and_partition(&id.native_group_name("account/42")),
                Some((id.clone(), "account/42"))
            );
            assert_eq!(GroupId::from_key(GROUP_MEMBERS, &id.members_key()), Some(id.clone()));
            assert_eq!(id.required_acl_rule().to_string().parse(), Ok(id.required_acl_rule()));
        }
    }
}

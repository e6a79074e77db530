//! A transactional id, and the keys that belong to it.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use sequor_client::{
    Compare, CompareOp, TransactionId, TransactionInfo, TransactionOwner, protocol::AclRule,
};

use crate::kafka::{
    error::{KafkaError, Result},
    object_name,
    stored::{ADDED_PARTITIONS, TRANSACTION_STATE},
};

/// Maximum length of an encoded id in bytes, so that it fits into a key together with a group.
const ID_BYTES_MAX: usize = 512;

/// A producer's `transactional.id`. It holds `kafka/` and the encoded id.
#[derive(Clone, Debug)]
pub(in crate::kafka) struct TransactionalId(String);

impl TransactionalId {
    /// # Errors
    /// Returns `InvalidRequest` if the id is empty or too long.
    pub(in crate::kafka) fn new(id: &str) -> Result<Self> {
        object_name::encode(id, ID_BYTES_MAX).map(Self).ok_or_else(|| {
            let text =
                format!("a transactional id must have 1 to {ID_BYTES_MAX} bytes after percent-encoding");
            KafkaError::new_logged(ResponseError::InvalidRequest, text)
        })
    }

    /// The reverse of [`TransactionalId::as_str`].
    pub(in crate::kafka) fn from_object_name(name: &str) -> Option<Self> {
        name.starts_with(object_name::PREFIX).then(|| Self(name.to_owned()))
    }

    pub(super) fn from_state_key(key: &[u8]) -> Option<Self> {
        Self::from_object_name(TRANSACTION_STATE.parse(key)?.0)
    }

    /// Returns `None` for the owner of a native transaction.
    pub(super) fn from_owner(owner: &TransactionOwner) -> Option<Self> {
        let TransactionOwner::Key(key) = owner else { return None };
        Self::from_state_key(key)
    }

    pub(in crate::kafka) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the id as Kafka clients know it.
    pub(super) fn kafka_name(&self) -> String {
        object_name::decode(&self.0)
    }

    /// Returns the rule that allows using the id.
    pub(super) fn required_acl_rule(&self) -> AclRule {
        AclRule::for_objects(TRANSACTION_STATE.namespace(), &self.0)
    }

    pub(super) fn state_key(&self) -> Bytes {
        TRANSACTION_STATE.key(&self.0)
    }

    pub(super) fn partitions_key(&self) -> Bytes {
        ADDED_PARTITIONS.key(&self.0)
    }

    pub(in crate::kafka) fn owner(&self) -> TransactionOwner {
        TransactionOwner::Key(self.state_key())
    }

    /// Returns the condition that the id still has this staged transaction, or still has none.
    pub(super) fn same_transaction_compare(&self, staged: Option<&TransactionInfo>) -> Compare {
        Compare::Staged(self.owner(), CompareOp::Equal, staged.map_or(TransactionId(0), |it| it.id))
    }
}

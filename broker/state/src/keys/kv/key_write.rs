//! The writes to keys that a log entry records.

use bytes::Bytes;
use sequor_protocol::{KeyRange, ProducerId, Revision, limits::BULK_DELETION_KEYS, stored::kinds};
use serde::{Deserialize, Serialize};

use super::history_limits::is_progress_key;

/// A write to keys by a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyWrite {
    /// Sets the value of a key.
    Put {
        /// The key.
        key: Bytes,
        /// Length of the value in bytes.
        bytes: u32,
        /// The revision that created the key.
        created: Revision,
        /// Number of writes to the key since its creation, including this one.
        version: u64,
        /// The lease whose expiry deletes the key.
        lease: Option<ProducerId>,
    },
    /// Deletes a key or a range of keys.
    Delete {
        /// The keys to delete.
        keys: KeyRange,
        /// Number of these keys that existed.
        count: u64,
    },
}

impl KeyWrite {
    /// Returns the length of the written value in bytes, or 0 for a deletion.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        match self {
            Self::Put { bytes, .. } => *bytes as usize,
            Self::Delete { .. } => 0,
        }
    }

    /// Returns the number of keys that are changed individually. A bulk deletion counts as one.
    pub(crate) fn changed_key_count(&self) -> usize {
        match self {
            Self::Put { .. } => 1,
            Self::Delete { count, .. } => {
                usize::try_from(*count).ok().filter(|count| *count <= BULK_DELETION_KEYS).unwrap_or(1)
            }
        }
    }

    pub(crate) fn puts_progress_key(&self) -> bool {
        matches!(self, Self::Put { key, .. } if is_progress_key(key))
    }

    pub(super) fn changes_acl(&self) -> bool {
        match self {
            Self::Put { key, .. } | Self::Delete { keys: KeyRange::One(key), .. } => {
                kinds::ACL_RULE.contains(key)
            }
            Self::Delete { keys, .. } => kinds::ACL_RULE.all_keys().intersection(keys).is_some(),
        }
    }
}

//! An entry in the queue of a lock.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{DecodeError, DecodeErrorKind, StoredValue};
use crate::KeyValue;

/// The value of a key in a lock's queue. The key is attached to a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLockEntry {
    /// Whether the client holds the lock. Otherwise it waits.
    pub is_held: bool,
    /// The client's description of itself.
    pub value: Bytes,
}

impl StoredValue for StoredLockEntry {
    const FORMAT: u8 = 1;

    fn decode(item: &KeyValue) -> Result<Self, DecodeError> {
        let entry = Self::from_bytes(item.value.as_deref().unwrap_or_default());
        let entry = entry.and_then(|entry| item.lease.map(|_| entry).ok_or(DecodeErrorKind::MissingLease));
        entry.map_err(|kind| DecodeError { key: item.key.clone(), kind })
    }
}

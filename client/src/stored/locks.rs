//! The keys and values of locks and fences.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{KeyKind, Namespace, StoredValue};
use crate::protocol::{FenceScope, Token};

/// A [`RejectedWriteReport`]. The name is the stale fencing token, in 16 hexadecimal digits.
pub(crate) const REJECTED_WRITE: KeyKind = Namespace::FENCE.kind("rejected-write");
/// The empty key that is written with each removal of a fence.
pub(crate) const FENCE_REMOVAL: KeyKind = Namespace::FENCE.kind("removal");

/// The value of a key in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredLockEntry {
    pub(crate) is_held: bool,
    /// The client's description of itself.
    pub(crate) value: Bytes,
}

impl StoredValue for StoredLockEntry {
    const FORMAT: u8 = 1;
}

/// The report of a write that a fence has rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RejectedWriteReport {
    pub(crate) scope: FenceScope,
    /// The fencing token that the write needed.
    pub(crate) needed: Token,
    pub(crate) at_ms: i64,
}

impl StoredValue for RejectedWriteReport {
    const FORMAT: u8 = 1;
}

//! The keys and values of locks and fences.

use serde::{Deserialize, Serialize};

use super::{KeyKind, Namespace, StoredValue};
pub(crate) use crate::protocol::stored::StoredLockEntry;
use crate::protocol::{FenceScope, Token};

/// A [`RejectedWriteReport`]. The name is the fenced scope, and the suffix is the stale fencing token in 16 hexadecimal
/// digits.
pub(crate) const REJECTED_WRITE: KeyKind = Namespace::FENCE.kind("rejected-write");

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

//! The keys and values of consumer groups that only clients read.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{KeyKind, Namespace, StoredValue, kinds};
use crate::protocol::Offset;

/// An [`ApplicationState`].
pub const STATE: KeyKind = Namespace::GROUP.kind("state");
/// A [`DeadLetterOverflow`]. The suffix is the record's offset.
pub(crate) const DEAD_LETTER_OVERFLOW: KeyKind = Namespace::GROUP.kind("dead-letter-overflow");
/// Marks a dead letter as queued for retry. The suffix is the record's offset.
pub(crate) const DEAD_LETTER_RETRY: KeyKind = Namespace::GROUP.kind("dead-letter-retry");

/// The kinds of keys that are deleted with their group.
pub const OWNED_KINDS: [KeyKind; 6] = [
    kinds::GROUP_OFFSET,
    kinds::GROUP_BACKLOG,
    STATE,
    kinds::DEAD_LETTER,
    DEAD_LETTER_OVERFLOW,
    DEAD_LETTER_RETRY,
];

/// The bytes that an application commits together with a group's offset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplicationState(pub Bytes);

impl StoredValue for ApplicationState {
    const FORMAT: u8 = 1;
}

/// The value of a dead letter's main key.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredDeadLetter {
    pub(crate) reason: String,
    pub(crate) at_ms: i64,
    pub(crate) producer: String,
    /// The record's topic, topic offset and log offset.
    pub(crate) topic: Option<(String, Offset, Offset)>,
    /// The record encoded as a single-record batch, or the start of that batch.
    pub(crate) batch: Bytes,
    /// Whether the overflow key holds the rest of the batch.
    pub(crate) has_overflow: bool,
}

impl StoredValue for StoredDeadLetter {
    const FORMAT: u8 = 1;
}

/// The rest of a dead letter's batch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeadLetterOverflow(pub(crate) Bytes);

impl StoredValue for DeadLetterOverflow {
    const FORMAT: u8 = 1;
}

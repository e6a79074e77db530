//! The keys and values of consumer groups.

use super::{KeyKind, kinds};
#[doc(inline)]
pub use crate::protocol::stored::{ApplicationState, kinds::GROUP_STATE as STATE};
pub(crate) use crate::protocol::stored::{
    DeadLetterOverflow, StoredDeadLetter,
    kinds::{DEAD_LETTER_OVERFLOW, DEAD_LETTER_RETRY},
};

/// The kinds of keys that are deleted with their group.
pub const OWNED_KINDS: [KeyKind; 6] = [
    kinds::GROUP_OFFSET,
    kinds::GROUP_BACKLOG,
    STATE,
    kinds::DEAD_LETTER,
    DEAD_LETTER_OVERFLOW,
    DEAD_LETTER_RETRY,
];

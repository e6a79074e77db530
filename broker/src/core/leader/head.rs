//! The head state is the applied state plus the entries that this leader has proposed in its term and not yet
//! applied. It exists only while this broker leads and has applied an entry of its own term.

use std::collections::VecDeque;

use sequor_state::{keys::kv::Kv, machine::Machine};
use sequor_wal::{Index, Term};

use super::backoff::Backoffs;

/// What only a leader has.
#[derive(Debug)]
pub(in crate::core) struct Leader {
    pub(in crate::core) term: Term,
    /// None until it has applied an entry of its term: it may not know all that is committed.
    pub(in crate::core) head: Option<Head>,
    pub(super) backoffs: Backoffs,
    /// A client waits until the pending bulk deletions are finished.
    pub(super) is_deletion_blocked: bool,
}

impl Leader {
    pub(super) fn new(term: Term) -> Self {
        Self { term, head: None, backoffs: Backoffs::default(), is_deletion_blocked: false }
    }
}

/// The state against which the leader decides requests.
#[derive(Debug)]
pub(in crate::core) struct Head {
    /// Index of the last entry that this state includes.
    pub(in crate::core) index: Index,
    pub(in crate::core) machine: Machine,
    /// For each proposed entry that is not yet applied: its index, and the keys after it.
    pub(in crate::core) keys: VecDeque<(Index, Kv)>,
}

//! The state that only a leader has.
//!
//! The *speculative state* is the applied state plus the entries that this leader has proposed in its term and not yet
//! applied. It exists only once the leader has applied an entry of its own term.

use std::collections::VecDeque;

use sequor_state::{keys::kv::KvView, state_machine::StateMachine};
use sequor_wal::{Index, Term};

use super::{
    commit_window::CommitWindow, retry_after_panic::PanicBackoffs, tracked_deadlines::TrackedDeadlines,
};

/// The state that a broker has only while it is the leader.
#[derive(Debug)]
pub(in crate::core) struct LeaderState {
    pub(in crate::core) term: Term,
    /// The leader's speculative state. `None` until the leader has applied an entry of its own term, because before
    /// that it may not know all committed entries.
    pub(in crate::core) speculative: Option<SpeculativeState>,
    pub(in crate::core) deadlines: TrackedDeadlines,
    pub(super) window: CommitWindow,
    pub(super) backoffs: PanicBackoffs,
    /// Whether a request was rejected because too many bulk deletions are pending. The leader then proposes no-op
    /// entries until they have finished.
    pub(super) must_finish_bulk_deletions: bool,
}

impl LeaderState {
    pub(super) fn new(term: Term) -> Self {
        Self {
            term,
            speculative: None,
            deadlines: TrackedDeadlines::new(),
            window: CommitWindow::default(),
            backoffs: PanicBackoffs::default(),
            must_finish_bulk_deletions: false,
        }
    }
}

/// The state against which the leader evaluates requests: the applied state plus its proposed entries.
#[derive(Debug)]
pub(in crate::core) struct SpeculativeState {
    /// Index of the last entry that this state includes.
    pub(in crate::core) index: Index,
    pub(in crate::core) machine: StateMachine,
    /// The index at which `machine` was last cloned from the applied state.
    pub(in crate::core) cloned_at: Index,
    /// For each proposed entry that is not applied yet: its index, and the key-value view after it.
    pub(in crate::core) kv_views: VecDeque<(Index, KvView)>,
}

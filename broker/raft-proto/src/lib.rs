//! A drop-in replacement for the `raft-proto` crate, with plain structs instead of code generated from protobuf.
//!
//! Sequor has its own codec for these messages (`core/replica/peer_protocol.rs` in the broker), so the build needs
//! neither protobuf, its code generator, nor a `protoc` binary that runs only on some platforms. The workspace
//! substitutes this crate with `[patch.crates-io]`. Names and modules match the original as far as `raft` and the
//! broker use them, so the broker compiles with either.

mod encoded_size;
pub mod eraftpb;

use std::{borrow::Cow, collections::BTreeSet};

use eraftpb::{ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};

/// The types that `raft` re-exports to its users.
pub mod prelude {
    pub use crate::eraftpb::*;
}

/// Creates a membership change for a single node.
#[must_use]
pub fn new_conf_change_single(node_id: u64, change_type: ConfChangeType) -> ConfChangeSingle {
    ConfChangeSingle { change_type, node_id }
}

/// Returns whether both configurations have the same members in the same roles, in any order.
#[must_use]
pub fn conf_state_eq(one: &ConfState, other: &ConfState) -> bool {
    let roles = |state: &ConfState| {
        [&state.voters, &state.learners, &state.voters_outgoing, &state.learners_next]
            .map(|ids| ids.iter().copied().collect::<BTreeSet<_>>())
    };
    one.auto_leave == other.auto_leave && roles(one) == roles(other)
}

/// A membership change in either the v1 format (one node) or the v2 format (any number of nodes).
pub trait ConfChangeI {
    /// Converts the change to the v2 format.
    fn into_v2(self) -> ConfChangeV2;

    /// Returns the change in the v2 format, without consuming it.
    fn as_v2(&self) -> Cow<'_, ConfChangeV2>;

    /// Returns the change if it is in the v1 format.
    fn as_v1(&self) -> Option<&ConfChange>;
}

impl ConfChangeI for ConfChange {
    fn into_v2(self) -> ConfChangeV2 {
        let changes = vec![new_conf_change_single(self.node_id, self.change_type)];
        ConfChangeV2 { changes, context: self.context, ..ConfChangeV2::default() }
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Owned(self.clone().into_v2())
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        Some(self)
    }
}

impl ConfChangeI for ConfChangeV2 {
    fn into_v2(self) -> ConfChangeV2 {
        self
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Borrowed(self)
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        None
    }
}

impl ConfChangeV2 {
    /// Returns `Some(auto_leave)` if the change uses joint consensus, and `None` otherwise.
    ///
    /// A change of a single node does not use joint consensus unless `transition` requests it.
    #[must_use]
    pub fn enter_joint(&self) -> Option<bool> {
        match self.transition {
            ConfChangeTransition::Auto => (self.changes.len() > 1).then_some(true),
            ConfChangeTransition::Implicit => Some(true),
            ConfChangeTransition::Explicit => Some(false),
        }
    }

    /// Returns whether the change only leaves a joint configuration.
    #[must_use]
    pub fn leave_joint(&self) -> bool {
        self.transition == ConfChangeTransition::Auto && self.changes.is_empty()
    }
}

//! The messages of the `raft` crate as plain structs, in the place of the crate that generates them from protobuf.
//!
//! Sequor has its own codec for them (`core/replica/peer.rs` of the broker), so nobody needs protobuf, its code
//! generator, or a `protoc` that runs only on some machines. The workspace puts this crate in by `[patch.crates-io]`.
//! Names and modules are those of the original, as far as `raft` and the broker use them: the broker compiles with
//! either.

pub mod eraftpb;
mod sizes;

use std::borrow::Cow;
use std::collections::BTreeSet;

use eraftpb::{ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};

/// What `raft` hands on to its users.
pub mod prelude {
    pub use crate::eraftpb::*;
}

/// One step of a change of the members.
#[must_use]
pub fn new_conf_change_single(node_id: u64, change_type: ConfChangeType) -> ConfChangeSingle {
    ConfChangeSingle { change_type, node_id }
}

/// Whether both have the same members in the same roles, in whatever order.
#[must_use]
pub fn conf_state_eq(one: &ConfState, other: &ConfState) -> bool {
    let roles = |state: &ConfState| {
        [&state.voters, &state.learners, &state.voters_outgoing, &state.learners_next]
            .map(|ids| ids.iter().copied().collect::<BTreeSet<_>>())
    };
    one.auto_leave == other.auto_leave && roles(one) == roles(other)
}

/// A change of the members, in the old form (one step) or the new one (many).
pub trait ConfChangeI {
    /// This change in the new form.
    fn into_v2(self) -> ConfChangeV2;

    /// The same, without taking it.
    fn as_v2(&self) -> Cow<'_, ConfChangeV2>;

    /// This change, if it has the old form.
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
    /// Whether the change goes through a joint configuration, and if so, whether raft leaves that by itself.
    ///
    /// A single step needs none, unless somebody asks for it.
    #[must_use]
    pub fn enter_joint(&self) -> Option<bool> {
        match self.transition {
            ConfChangeTransition::Auto => (self.changes.len() > 1).then_some(true),
            ConfChangeTransition::Implicit => Some(true),
            ConfChangeTransition::Explicit => Some(false),
        }
    }

    /// Whether the change only ends a joint configuration.
    #[must_use]
    pub fn leave_joint(&self) -> bool {
        self.transition == ConfChangeTransition::Auto && self.changes.is_empty()
    }
}

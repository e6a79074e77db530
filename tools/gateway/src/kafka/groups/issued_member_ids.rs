//! The member ids that a connection has received with `MEMBER_ID_REQUIRED`, and not used yet (KIP-394).
//!
//! A client that repeats its first `JoinGroup` without an id would leave a member behind, for which the group waits. So
//! the client gets its id first. One that reconnects before it joins gets `UNKNOWN_MEMBER_ID`, and starts again.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// Maximum number of unused ids of a connection. Beyond it, the oldest is forgotten.
const IDS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(in crate::kafka) struct IssuedMemberIds(Mutex<VecDeque<String>>);

impl IssuedMemberIds {
    fn lock(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn insert(&self, id: String) {
        let mut ids = self.lock();
        ids.push_front(id);
        ids.truncate(IDS_MAX);
    }

    /// Returns whether the id was issued. An id joins only once, so a member that was removed stays unknown.
    pub(super) fn take(&self, id: &str) -> bool {
        let mut ids = self.lock();
        ids.iter().position(|issued| issued == id).and_then(|position| ids.remove(position)).is_some()
    }
}

//! How the stored bytes of a topic are attributed to the principals that have written them.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::{
    cluster::ownership::{PrincipalId, UsageByOwner},
    state_hash::StateHash,
};

/// Maximum number of principals to which the bytes of one topic are attributed.
const WRITERS_MAX: usize = 16;

/// The bytes of a topic by writer. The amount is exact for a topic with one writer. Otherwise a removal of records
/// lowers the amounts of all writers in proportion.
///
/// Invariant: no amount is zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WriterBytes(SmallVec<[(PrincipalId, u64); 1]>);

impl WriterBytes {
    /// Adds the bytes of an append. If the list is full, a new writer replaces the smallest one, whose bytes then count
    /// for no principal.
    pub(super) fn add(&mut self, writer: PrincipalId, added: u64) {
        if let Some((_, bytes)) = self.0.iter_mut().find(|(known, _)| *known == writer) {
            *bytes += added;
        } else if self.0.len() < WRITERS_MAX {
            self.0.push((writer, added));
        } else if let Some(smallest) = self.0.iter_mut().min_by_key(|(_, bytes)| *bytes) {
            *smallest = (writer, added);
        }
    }

    /// Lowers the amounts, so that their sum is at most the size of the topic.
    pub(super) fn shrink_to(&mut self, stored_bytes: u64) {
        let sum: u64 = self.0.iter().map(|(_, bytes)| bytes).sum();
        if sum > stored_bytes {
            self.0.retain(|(_, bytes)| {
                *bytes = (u128::from(*bytes) * u128::from(stored_bytes) / u128::from(sum)) as u64;
                *bytes > 0
            });
        }
    }

    /// Replaces the amounts `before` by these in `usage`.
    pub(super) fn update_usage(&self, before: &Self, usage: &mut UsageByOwner) {
        for &(writer, bytes) in self.0.iter().filter(|it| !before.0.contains(it)) {
            usage.add(writer, bytes);
        }
        for &(writer, bytes) in before.0.iter().filter(|it| !self.0.contains(it)) {
            usage.subtract(writer, bytes);
        }
    }

    pub(super) fn state_hash(&self) -> StateHash {
        self.0.iter().map(|(writer, bytes)| StateHash::of_numbers([writer.0, *bytes])).sum()
    }
}

//! Locates the key history in the log. The change of a revision is in the entry that made it (the *original*), or in a
//! *copy* that a relocation wrote.
//!
//! ```text
//!   revisions   1 … compacted … oldest | copy | copy | copy | originals … newest
//! ```
//!
//! A relocation copies revisions in ascending order, so the readable revisions with a copy come first. The copies can
//! be in any order in the log, because they are relocated again when they get old. The sparse index by revision finds
//! the originals. A copy omits the changes of progress keys that are compacted, so a busy id sequence costs it little.

use std::ops::Range;

use sequor_protocol::Revision;
use sequor_state::{
    keys::kv::KvView,
    ops::{EntryEffect, KeyChanges, RelocateChanges},
};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::sparse_index::{ByteCounter, SparseIndex};

/// Where a search for the change of a revision continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::core) enum ChangeLocation {
    /// The entry `index` has the copies from this change up to, but not including, `end_revision`. It may omit some.
    Copy { index: Index, end_revision: Revision },
    /// This entry or a later one made the change.
    Original(Index),
}

impl ChangeLocation {
    pub(in crate::core) fn entry_index(self) -> Index {
        let (Self::Copy { index, .. } | Self::Original(index)) = self;
        index
    }

    /// Iterates over the changes that the search finds in an effect of this entry.
    pub(in crate::core) fn key_changes_in(
        self,
        effect: &EntryEffect,
    ) -> impl Iterator<Item = KeyChanges<'_>> {
        let copies = match (self, effect) {
            (Self::Copy { .. }, EntryEffect::RelocateChanges(copy)) => Some(copy.op.changes()),
            _ => None,
        };
        let original = effect.key_changes().filter(|_| matches!(self, Self::Original(_)));
        copies.into_iter().flatten().chain(original)
    }
}

/// Consecutive revisions whose newest copy is in one entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct CopiedRevisions {
    revisions: Range<u64>,
    copy_entry_index: Index,
    size_bytes: u64,
}

impl CopiedRevisions {
    /// Returns the part within `bounds`, with a proportional share of the size. Returns `None` if it is empty.
    fn part_within(&self, bounds: Range<u64>) -> Option<Self> {
        let Range { start, end } = self.revisions;
        let revisions = start.max(bounds.start)..end.min(bounds.end);
        let count = revisions.end.checked_sub(revisions.start).filter(|count| *count > 0)?;
        Some(Self {
            revisions,
            size_bytes: self.size_bytes.saturating_mul(count).div_ceil(end - start),
            ..*self
        })
    }
}

/// The locations of the relocated changes, and the sizes of all changes.
///
/// Invariant: the ranges in `relocated_copies` ascend, do not overlap, and have gaps only at compacted revisions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ChangeIndex {
    relocated_copies: Vec<CopiedRevisions>,
    /// No readable change without a copy is in an entry before this index, even if its mark is. Never decreases.
    min_unrelocated_index: Index,
    original_change_bytes: ByteCounter,
    /// The changes that only set progress keys, which `original_change_bytes` excludes.
    progress_change_bytes: ByteCounter,
}

impl ChangeIndex {
    /// Records that the entry at `index` has made changes of `bytes` bytes, of which `progress_bytes` only set progress
    /// keys.
    pub(super) fn record_new_change_bytes(&mut self, index: Index, bytes: usize, progress_bytes: usize) {
        self.original_change_bytes.record(index, bytes - progress_bytes);
        self.progress_change_bytes.record(index, progress_bytes);
    }

    /// Records a copy of `bytes` bytes in the entry at `copy_entry_index`. It replaces earlier copies of its revisions.
    pub(super) fn record_relocation(
        &mut self,
        copy_entry_index: Index,
        copy: &RelocateChanges,
        bytes: usize,
    ) {
        self.min_unrelocated_index = self.min_unrelocated_index.max(copy.relocated_before_index);
        if copy.revision_count == 0 {
            return;
        }

        let start = copy.prev_revision.0 + 1;
        let end = start + copy.revision_count;
        let overlapping = self.relocated_copy_position(start)
            ..self.relocated_copies.partition_point(|it| it.revisions.start < end);
        let replaced = &self.relocated_copies[overlapping.clone()];
        let parts = [
            replaced.first().and_then(|it| it.part_within(0..start)),
            Some(CopiedRevisions { revisions: start..end, copy_entry_index, size_bytes: bytes as u64 }),
            replaced.last().and_then(|it| it.part_within(end..u64::MAX)),
        ];
        self.relocated_copies.splice(overlapping, parts.into_iter().flatten());
    }

    /// Discards what refers to entries before `index`, the new start of the log.
    pub(super) fn trim_before(&mut self, index: Index) {
        self.relocated_copies.retain(|copy| copy.copy_entry_index >= index);
        self.original_change_bytes.trim_before(index);
        self.progress_change_bytes.trim_before(index);
        self.min_unrelocated_index = self.min_unrelocated_index.max(index);
    }

    /// Prepares for the entry at `index`, which follows the state with the view `kv`.
    pub(super) fn advance_min_unrelocated_index(&mut self, kv: &KvView, index: Index) {
        if self.first_unrelocated_revision(kv.oldest_revision().plus(1)) > kv.revision() {
            self.min_unrelocated_index = index;
        }
    }

    /// Returns the entry with the newest copy of a revision, if it has one.
    pub(super) fn newest_copy(&self, revision: Revision) -> Option<ChangeLocation> {
        self.relocated_copies_from(revision).next().filter(|copy| copy.revisions.start <= revision.0).map(
            |copy| ChangeLocation::Copy {
                index: copy.copy_entry_index,
                end_revision: Revision(copy.revisions.end),
            },
        )
    }

    /// Returns the first revision from `from` on that has no copy at or after the entry `index`.
    pub(super) fn first_revision_stored_before(&self, from: Revision, index: Index) -> Revision {
        let old_copy = self.relocated_copies_from(from).find(|copy| copy.copy_entry_index < index);
        old_copy.map_or_else(
            || self.first_unrelocated_revision(from),
            |copy| from.max(Revision(copy.revisions.start)),
        )
    }

    /// Returns a lower bound on the entries with the readable changes, if there are any. `originals` is the sparse
    /// index by revision.
    pub(super) fn first_needed_entry_index(&self, kv: &KvView, originals: &SparseIndex) -> Option<Index> {
        let copies =
            self.relocated_copies_from(kv.oldest_revision().plus(1)).map(|copy| copy.copy_entry_index);
        copies.chain(self.first_unrelocated_index(kv, originals)).min()
    }

    /// Iterates over the approximate sizes in bytes of the readable changes, each with its entry.
    pub(super) fn live_change_bytes_by_entry(
        &self,
        kv: &KvView,
        originals: &SparseIndex,
    ) -> impl Iterator<Item = (Index, u64)> {
        let first = kv.oldest_revision().plus(1);
        let copies =
            self.relocated_copies_from(first).filter_map(move |copy| copy.part_within(first.0..u64::MAX));
        let first_original = self.first_unrelocated_index(kv, originals).unwrap_or(Index::MAX);
        let first_progress =
            first_original.max(originals.index_lower_bound(kv.oldest_progress_revision().0 + 1));
        let counters =
            [(&self.original_change_bytes, first_original), (&self.progress_change_bytes, first_progress)];
        let unrelocated = counters.into_iter().flat_map(|(counter, first_index)| {
            counter.bytes_by_marked_entry().filter(move |(index, _)| *index >= first_index)
        });
        copies.map(|copy| (copy.copy_entry_index, copy.size_bytes)).chain(unrelocated)
    }

    fn first_unrelocated_index(&self, kv: &KvView, originals: &SparseIndex) -> Option<Index> {
        let first = self.first_unrelocated_revision(kv.oldest_revision().plus(1));
        (first <= kv.revision()).then(|| originals.index_lower_bound(first.0).max(self.min_unrelocated_index))
    }

    fn first_unrelocated_revision(&self, from: Revision) -> Revision {
        self.relocated_copies.last().map_or(from, |copy| from.max(Revision(copy.revisions.end)))
    }

    fn relocated_copies_from(&self, revision: Revision) -> impl Iterator<Item = &CopiedRevisions> {
        self.relocated_copies[self.relocated_copy_position(revision.0)..].iter()
    }

    fn relocated_copy_position(&self, revision: u64) -> usize {
        self.relocated_copies.partition_point(|copy| copy.revisions.end <= revision)
    }

    /// Asserts that the copies ascend, and omit only compacted revisions.
    pub(super) fn check_invariants(&self, kv: &KvView, applied_index: Index) {
        self.original_change_bytes.check_invariants(applied_index);
        self.progress_change_bytes.check_invariants(applied_index);
        let mut end = 0;
        for copy @ CopiedRevisions { revisions, .. } in &self.relocated_copies {
            assert!(end <= revisions.start && !revisions.is_empty(), "{copy:?} is out of order");
            assert!(revisions.start <= end.max(kv.oldest_revision().0 + 1), "a gap precedes {copy:?}");
            assert!(copy.copy_entry_index <= applied_index, "{copy:?} is not applied");
            end = revisions.end;
        }
        assert!(end <= kv.revision().0 + 1, "only applied changes are relocated");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn revision_is_found_in_its_newest_copy(copies in prop::collection::vec((0..30_usize, 0..9_usize), 0..20)) {
            let mut changes = ChangeIndex::default();
            let mut model = [None; 40];
            for (index, (prev, count)) in (1..).zip(copies) {
                let copy = RelocateChanges { prev_revision: Revision(prev as u64), revision_count: count as u64,
                    ..Default::default() };
                changes.record_relocation(index, &copy, 100);
                model[prev + 1..][..count].fill(Some(index));
            }
            let found = (0..40).map(|revision| changes.newest_copy(Revision(revision)));
            prop_assert!(found.map(|copy| copy.map(ChangeLocation::entry_index)).eq(model));
        }
    }
}

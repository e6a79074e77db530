//! A sparse index from offsets or revisions to the Raft indexes of the entries that contain them.
//!
//! Offsets have no gaps, but an entry may contain many batches or none. Indexing every record would use memory without
//! bound, so a broker keeps one *mark* per 64 KiB of log. A reader starts at the last mark at or before its offset and
//! scans the log from there, which covers at most the distance between two marks.
//!
//! The first record and the first revision in each ten minutes of log time also get a mark, so everything between two
//! adjacent marks has about the same age.
//!
//! ```text
//!   entries   | marked, any size | … under 64 KiB, with records … | … without records … | marked | …
//! ```
//!
//! A broker builds the marks as it applies the log. Checkpoints store them, and a replay rebuilds the rest.

use sequor_injected_bugs::inject_bug;
use sequor_state::state_machine::StateMachine;
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::{
    change_index::ChangeIndex, placement_index::PlacementIndex, term_history::TermHistory,
    time_index::TimeIndex,
};

/// Bytes of log between two marks of the sparse index.
pub(in crate::core) const BYTES_PER_MARK: usize = 64 << 10;
/// Interval of log time, in milliseconds, after which the sparse index gets a new mark. The records between two
/// adjacent marks all fall into one such interval.
pub(super) const MS_PER_MARK: u64 = 600_000;

/// All of a broker's indexes into its log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::core) struct LogIndexes {
    pub(in crate::core) offset_index: SparseIndex,
    pub(in crate::core) revision_index: SparseIndex,
    pub(super) times: TimeIndex,
    /// A checkpoint stores this in a section of its own, with `min_record_index`.
    #[serde(skip)]
    pub(super) changes: ChangeIndex,
    /// No record of the window got its offset in an entry before this index, even if its mark is. Never decreases.
    #[serde(skip)]
    pub(super) min_record_index: Index,
    /// A checkpoint stores this in a section of its own.
    #[serde(skip)]
    pub(super) placements: PlacementIndex,
    /// A checkpoint stores this in a section of its own.
    #[serde(skip)]
    pub(super) terms: TermHistory,
}

impl LogIndexes {
    /// Discards the marks before `index`, the new start of the log.
    pub(super) fn trim_before(&mut self, index: Index, state: &StateMachine) {
        self.offset_index.trim_before(index);
        self.revision_index.trim_before(index);
        self.times.trim_before(index, state.first_offset());
        self.changes.trim_before(index);
        self.placements.trim_before(index);
        self.min_record_index = self.min_record_index.max(index);
    }

    /// Prepares for the entry at `index`, which follows `state`. If that state needs no entry for its records or its
    /// changes, then no later state needs one before `index`, wherever the last mark is.
    pub(super) fn advance_min_indexes(&mut self, state: &StateMachine, index: Index) {
        if state.window_start().offset == state.end_offset() {
            self.min_record_index = index;
        }
        self.changes.advance_min_unrelocated_index(state.kv(), index);
    }

    /// Returns a lower bound on the indexes of the entries with the records of the window, if it has any.
    pub(super) fn first_record_index(&self, state: &StateMachine) -> Option<Index> {
        let first = Some(state.window_start().offset).filter(|first| *first < state.end_offset())?;
        let appended = self.offset_index.index_lower_bound(first.0).max(self.min_record_index);
        inject_bug!(CommittedBatchesNotRetained, return Some(appended));
        Some(self.placements.first_staged_index(first).map_or(appended, |staged| staged.min(appended)))
    }

    /// Asserts that each index is ordered, and ends within the applied state.
    pub(super) fn check_invariants(&self, state: &StateMachine, applied_index: Index) {
        self.offset_index.check_invariants(state.end_offset().0, applied_index);
        self.revision_index.check_invariants(state.kv().revision().0 + 1, applied_index);
        self.times.check_invariants(state.end_offset(), applied_index);
        self.changes.check_invariants(state.kv(), applied_index);
        self.placements.check_invariants(state.end_offset(), applied_index);
    }
}

/// A sparse index into the log. Each mark pairs the first offset (or revision) of an entry with the entry's Raft index.
///
/// Invariant: both values increase from mark to mark.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::core) struct SparseIndex {
    marks: Vec<(u64, Index)>,
    bytes_since_mark: usize,
}

impl SparseIndex {
    /// Records an entry of `bytes` bytes at `index`, whose first offset or revision is `first`.
    pub(in crate::core) fn record_entry(&mut self, first: u64, index: Index, bytes: usize) {
        self.bytes_since_mark += bytes;
        if self.marks.is_empty() || self.bytes_since_mark >= BYTES_PER_MARK {
            debug_assert!(self.marks.last().is_none_or(|&(o, i)| o < first && i < index));
            self.marks.push((first, index));
            self.bytes_since_mark = 0;
        }
    }

    /// Records an entry of `bytes` bytes that contains no offset or revision.
    pub(in crate::core) fn count_unindexed_entry(&mut self, bytes: usize) {
        self.bytes_since_mark += bytes;
    }

    /// Forces a mark for the next recorded entry, however close the last mark is.
    pub(in crate::core) fn force_next_mark(&mut self) {
        self.bytes_since_mark = BYTES_PER_MARK;
    }

    /// Discards the marks before `index`, the new start of the log.
    pub(in crate::core) fn trim_before(&mut self, index: Index) {
        let gone = self.marks.partition_point(|&(_, at)| at < index);
        self.marks.drain(..gone);
    }

    /// Returns the offset or revision of the first mark at or after `index`.
    pub(in crate::core) fn next_marked_number(&self, index: Index) -> Option<u64> {
        self.marks.get(self.marks.partition_point(|&(_, at)| at < index)).map(|&(first, _)| first)
    }

    /// Returns the Raft index of the first mark at or after `index`.
    pub(in crate::core) fn next_marked_index(&self, index: Index) -> Option<Index> {
        self.marks.get(self.marks.partition_point(|&(_, at)| at < index)).map(|&(_, at)| at)
    }

    /// Returns the last mark at or before `index`. The offsets or revisions up to the next mark are in the marked entry
    /// and the [`BYTES_PER_MARK`] bytes that follow it.
    pub(in crate::core) fn mark_at_or_before(&self, index: Index) -> Option<(u64, Index)> {
        let after = self.marks.partition_point(|&(_, at)| at <= index);
        after.checked_sub(1).map(|at| self.marks[at])
    }

    /// Returns the Raft index of the middle mark strictly between two indexes, for a binary search. Returns `None` if
    /// there is no such mark.
    pub(in crate::core) fn middle_mark_between(&self, after: Index, before: Index) -> Option<Index> {
        let begin = self.marks.partition_point(|&(_, at)| at <= after);
        let end = self.marks.partition_point(|&(_, at)| at < before);
        (begin < end).then(|| self.marks[begin.midpoint(end)].1)
    }

    /// Returns a lower bound on the Raft index of the entry that contains this offset or revision.
    #[must_use]
    pub(in crate::core) fn index_lower_bound(&self, number: u64) -> Index {
        let after = self.marks.partition_point(|&(first, _)| first <= number);
        after.checked_sub(1).map_or(1, |at| self.marks[at].1)
    }

    /// Asserts that the marks ascend, and are below the number `end` and at most at `applied_index`.
    fn check_invariants(&self, end: u64, applied_index: Index) {
        let marks = self.marks.iter().copied().chain([(end, applied_index + 1)]);
        assert!(marks.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1), "the marks ascend up to {end}: {self:?}");
    }
}

/// Counts the bytes of one kind of data in the log, such as the changes of keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::core) struct ByteCounter {
    total_bytes: u64,
    /// The total before each marked entry.
    running_totals: SparseIndex,
}

impl ByteCounter {
    /// Records that the entry at `index` has this many bytes of the data.
    pub(super) fn record(&mut self, index: Index, bytes: usize) {
        if bytes > 0 {
            self.running_totals.record_entry(self.total_bytes, index, bytes);
            self.total_bytes += bytes as u64;
        }
    }

    /// Discards the marks before `index`, the new start of the log.
    pub(super) fn trim_before(&mut self, index: Index) {
        self.running_totals.trim_before(index);
    }

    /// Iterates over the marked entries, each with the bytes from there to the next mark.
    pub(super) fn bytes_by_marked_entry(&self) -> impl Iterator<Item = (Index, u64)> {
        let later_totals =
            self.running_totals.marks.iter().skip(1).map(|(total, _)| *total).chain([self.total_bytes]);
        self.running_totals
            .marks
            .iter()
            .zip(later_totals)
            .map(|((before, index), after)| (*index, after - before))
    }

    /// Asserts that the running totals ascend up to the total.
    pub(super) fn check_invariants(&self, applied_index: Index) {
        self.running_totals.check_invariants(self.total_bytes, applied_index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_returns_an_index_at_or_shortly_before_the_record() {
        let mut positions = SparseIndex::default();
        assert_eq!(positions.index_lower_bound(7), 1, "an empty index starts the scan at entry 1");
        for entry in 0..100 {
            positions.record_entry(entry * 10, entry + 3, 10_000);
        }

        for offset in 0..1000 {
            let index = positions.index_lower_bound(offset);
            let holder = offset / 10 + 3;
            assert!(
                index <= holder && holder - index <= 7,
                "offset {offset} is in entry {holder}, but the scan starts at {index}"
            );
        }
    }

    #[test]
    fn entry_after_a_long_run_without_records_gets_its_own_mark() {
        let mut positions = SparseIndex::default();
        positions.record_entry(0, 1, 100);
        positions.count_unindexed_entry(BYTES_PER_MARK);
        positions.record_entry(1, 900, 100);
        assert_eq!((positions.index_lower_bound(0), positions.index_lower_bound(1)), (1, 900));
        assert_eq!(
            (positions.mark_at_or_before(899), positions.mark_at_or_before(900)),
            (Some((0, 1)), Some((1, 900)))
        );
    }
}

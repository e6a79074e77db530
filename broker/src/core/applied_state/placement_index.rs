//! A sparse index from offsets to the oldest staged batches that the commits after them refer to.
//!
//! The records of a staged transaction are in entries before their commit. The log must keep those entries until the
//! commit has left the window.

use sequor_protocol::Offset;
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::sparse_index::BYTES_PER_MARK;

/// No record from the previous mark up to `end_offset` was staged before the entry `first_index`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Mark {
    end_offset: Offset,
    first_index: Index,
}

/// The marks of the committed staged transactions. Commits that are close together share a mark.
///
/// Invariant: both fields increase from mark to mark.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::core) struct PlacementIndex {
    marks: Vec<Mark>,
    bytes_since_mark: usize,
}

impl PlacementIndex {
    /// Records a placement whose records end at `end_offset`, and start in the entry `first_index`. `first_offset` is
    /// the first offset of the window.
    pub(super) fn record_placement(&mut self, end_offset: Offset, first_index: Index, first_offset: Offset) {
        let older = self.marks.partition_point(|mark| mark.first_index < first_index);
        let replaces_marks = older < self.marks.len();
        self.marks.truncate(older);

        // A trimmed mark must not be extended, because the log may have lost its entry.
        let is_close = !replaces_marks && self.bytes_since_mark < BYTES_PER_MARK;
        match self.marks.last_mut().filter(|last| is_close && last.end_offset > first_offset) {
            Some(last) => last.end_offset = end_offset,
            None => {
                self.marks.push(Mark { end_offset, first_index });
                self.bytes_since_mark = 0;
            }
        }
    }

    /// Records that the log has grown by an entry of this size.
    pub(super) fn count_entry(&mut self, bytes: usize) {
        self.bytes_since_mark = self.bytes_since_mark.saturating_add(bytes).min(BYTES_PER_MARK);
    }

    /// Forces a mark for the next placement, however close the last mark is.
    pub(super) fn force_next_mark(&mut self) {
        self.bytes_since_mark = BYTES_PER_MARK;
    }

    /// Returns a lower bound for the entries with the staged batches of the records from `offset` on, if there are any.
    pub(super) fn first_staged_index(&self, offset: Offset) -> Option<Index> {
        self.marks
            .get(self.marks.partition_point(|mark| mark.end_offset <= offset))
            .map(|mark| mark.first_index)
    }

    /// Returns an offset from which no record was staged before the entry `index`.
    pub(super) fn end_offset_staged_before(&self, index: Index) -> Offset {
        let earlier = &self.marks[..self.marks.partition_point(|mark| mark.first_index < index)];
        earlier.last().map(|mark| mark.end_offset).unwrap_or_default()
    }

    /// Discards the marks before `index`, the new start of the log.
    pub(super) fn trim_before(&mut self, index: Index) {
        self.marks.drain(..self.marks.partition_point(|mark| mark.first_index < index));
    }

    /// Asserts that the marks ascend, and end within the applied state.
    pub(super) fn check_invariants(&self, end_offset: Offset, applied_index: Index) {
        let ascends = |a: &Mark, b: &Mark| a.end_offset < b.end_offset && a.first_index < b.first_index;
        let is_applied = |mark: &Mark| mark.first_index <= applied_index && mark.end_offset <= end_offset;
        assert!(self.marks.is_sorted_by(ascends) && self.marks.iter().all(is_applied), "invalid {self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_indexes(
        placements: &[(u64, Index)],
        entry_bytes: usize,
        offsets: [u64; 4],
    ) -> [Option<Index>; 4] {
        let mut index = PlacementIndex::default();
        for &(end, first_index) in placements {
            index.record_placement(Offset(end), first_index, Offset(0));
            index.count_entry(entry_bytes);
        }
        offsets.map(|offset| index.first_staged_index(Offset(offset)))
    }

    #[test]
    fn long_transaction_keeps_its_entries_beyond_the_commits_before_it() {
        let placements = [(10, 2), (20, 30), (30, 40), (40, 5), (50, 60)];
        let found = first_indexes(&placements, BYTES_PER_MARK, [9, 10, 40, 50]);
        assert_eq!(found, [Some(2), Some(5), Some(60), None]);
    }

    #[test]
    fn close_commits_share_a_mark() {
        let placements = [(10, 2), (20, 4), (30, 6), (40, 8)];
        let found = first_indexes(&placements, BYTES_PER_MARK / 2, [0, 19, 20, 39]);
        assert_eq!(found, [Some(2), Some(2), Some(6), Some(6)]);
    }

    #[test]
    fn trimmed_mark_is_not_extended() {
        let mut index = PlacementIndex::default();
        index.record_placement(Offset(10), 2, Offset(0));
        index.record_placement(Offset(20), 7, Offset(10));
        assert_eq!(index.first_staged_index(Offset(10)), Some(7));
    }
}

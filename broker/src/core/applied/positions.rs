//! Finds the entry that holds a record, or a change of the key-value view: from offsets and revisions to Raft
//! indexes.
//!
//! Offsets have no gaps, but an entry may hold many batches or none. To keep the index of every record would cost
//! memory for ever. So a broker keeps only marks, one for each 64 KiB of log. A reader starts at the last
//! mark that is not behind its offset, and goes through the log from there. That is never more than the distance
//! between two marks.
//!
//! The first record in each ten minutes of log time has a mark, too. So all records of a mark are about equally old.
//!
//! ```text
//!   entries   | marked, of any size | … less than 64 KiB, with numbers … | … none with numbers … | marked | …
//! ```
//!
//! A broker builds the marks while it applies the log. A replay builds them again, and a checkpoint holds them.

use sequor_wal::Index;
use serde::{Deserialize, Serialize};

/// Size of the log between two marks. Bytes.
pub(in crate::core) const BYTES_PER_MARK: usize = 64 << 10;
/// All records of a mark lie between two multiples of this log time. Milliseconds.
pub(super) const MS_PER_MARK: u64 = 600_000;

/// The marks. Each says that the entry at an index begins with an offset, or with a revision.
///
/// Invariant: both numbers rise from mark to mark.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::core) struct Positions {
    marks: Vec<(u64, Index)>,
    bytes_since: usize,
}

impl Positions {
    /// Notes that the entry at `index` begins with the number `first`, and has this size in bytes.
    pub(in crate::core) fn note(&mut self, first: u64, index: Index, bytes: usize) {
        self.bytes_since += bytes;
        if self.marks.is_empty() || self.bytes_since >= BYTES_PER_MARK {
            debug_assert!(self.marks.last().is_none_or(|&(o, i)| o < first && i < index));
            self.marks.push((first, index));
            self.bytes_since = 0;
        }
    }

    /// Notes an entry of this size, in bytes, that holds no numbers.
    pub(in crate::core) fn pass(&mut self, bytes: usize) {
        self.bytes_since += bytes;
    }

    /// Lets the next entry with numbers have a mark, however near the last one is.
    pub(in crate::core) fn mark_next(&mut self) {
        self.bytes_since = BYTES_PER_MARK;
    }

    /// Forgets the marks before the entry with which the log now begins.
    pub(in crate::core) fn begin_at(&mut self, index: Index) {
        let gone = self.marks.partition_point(|&(_, at)| at < index);
        self.marks.drain(..gone);
    }

    /// The number of the first mark at or after an index.
    pub(in crate::core) fn first_from(&self, index: Index) -> Option<u64> {
        self.marks.get(self.marks.partition_point(|&(_, at)| at < index)).map(|&(first, _)| first)
    }

    /// The index of the first mark at or after an index.
    pub(in crate::core) fn first_entry_from(&self, index: Index) -> Option<Index> {
        self.marks.get(self.marks.partition_point(|&(_, at)| at < index)).map(|&(_, at)| at)
    }

    /// The last mark at or before an index. The numbers up to the next mark lie in the marked entry and in the
    /// [`BYTES_PER_MARK`] behind it.
    pub(in crate::core) fn mark_before(&self, index: Index) -> Option<(u64, Index)> {
        let after = self.marks.partition_point(|&(_, at)| at <= index);
        after.checked_sub(1).map(|at| self.marks[at])
    }

    /// An index to go on with in a binary search between two others: that of the middle one of all marks between them.
    /// `None` if no mark lies there.
    pub(in crate::core) fn mark_between(&self, after: Index, before: Index) -> Option<Index> {
        let begin = self.marks.partition_point(|&(_, at)| at <= after);
        let end = self.marks.partition_point(|&(_, at)| at < before);
        (begin < end).then(|| self.marks[begin.midpoint(end)].1)
    }

    /// An index at or before that of the entry with this number.
    #[must_use]
    pub(in crate::core) fn at_or_before(&self, number: u64) -> Index {
        let after = self.marks.partition_point(|&(first, _)| first <= number);
        after.checked_sub(1).map_or(1, |at| self.marks[at].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_starts_at_or_before_its_record() {
        let mut positions = Positions::default();
        assert_eq!(positions.at_or_before(7), 1, "an empty log is walked from its start");
        for entry in 0..100 {
            positions.note(entry * 10, entry + 3, 10_000);
        }
        for offset in 0..1000 {
            let index = positions.at_or_before(offset);
            let holder = offset / 10 + 3;
            assert!(
                index <= holder && holder - index <= 7,
                "offset {offset} lies at {holder}, walk from {index}"
            );
        }
    }

    #[test]
    fn what_follows_a_long_stretch_without_numbers_has_a_mark_of_its_own() {
        let mut positions = Positions::default();
        positions.note(0, 1, 100);
        positions.pass(BYTES_PER_MARK);
        positions.note(1, 900, 100);
        assert_eq!((positions.at_or_before(0), positions.at_or_before(1)), (1, 900));
        assert_eq!((positions.mark_before(899), positions.mark_before(900)), (Some((0, 1)), Some((1, 900))));
    }
}

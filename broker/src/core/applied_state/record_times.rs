//! A sparse index from log time to the entries that append or remove records. Retention by age uses it, so it needs no
//! disk reads.

use sequor_protocol::Offset;
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::sparse_index::MS_PER_MARK;

/// The first entry that appends or removes records in one interval of [`MS_PER_MARK`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct TimeMark {
    /// The log time at which the interval ends, in milliseconds.
    interval_end_ms: u64,
    index: Index,
    /// The end offset of the log before the entry.
    start_offset: Offset,
}

/// One mark for each interval of log time in which records were appended or removed.
///
/// Invariant: the marks ascend in all fields, and each such entry in the log is at or after the first mark.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::core) struct RecordTimes {
    marks: Vec<TimeMark>,
    last_record_change_index: Index,
}

impl RecordTimes {
    /// Records that the entry at `index` appends or removes records. `start_offset` is the log's end offset before it.
    pub(super) fn record_entry(&mut self, log_time_ms: u64, index: Index, start_offset: Offset) {
        self.last_record_change_index = index;
        if self.marks.last().is_none_or(|mark| mark.interval_end_ms <= log_time_ms) {
            self.marks.push(TimeMark {
                interval_end_ms: (log_time_ms + 1).next_multiple_of(MS_PER_MARK),
                index,
                start_offset,
            });
        }
    }

    /// Returns the index of the last entry that appended or removed records, or 0.
    pub(super) fn last_record_change_index(&self) -> Index {
        self.last_record_change_index
    }

    /// Returns the offset of the first record that may have been appended at or after this log time, if there is one.
    pub(super) fn first_offset_since(&self, log_time_ms: u64) -> Option<Offset> {
        self.marks
            .get(self.marks.partition_point(|mark| mark.interval_end_ms <= log_time_ms))
            .map(|mark| mark.start_offset)
    }

    /// Returns the end of the last marked interval that starts at or before the entry `index`, or else of the first.
    pub(super) fn approximate_log_time_ms(&self, index: Index) -> Option<u64> {
        self.marks.get(self.mark_position_of(index)).map(|mark| mark.interval_end_ms)
    }

    /// Discards the marks that only cover entries before `index`, the new start of the log.
    pub(super) fn trim_before(&mut self, index: Index) {
        self.marks.drain(..self.mark_position_of(index));
    }

    fn mark_position_of(&self, index: Index) -> usize {
        self.marks.partition_point(|mark| mark.index <= index).saturating_sub(1)
    }

    /// Asserts that the marks ascend, and end within the applied state.
    pub(super) fn check_invariants(&self, end_offset: Offset, applied_index: Index) {
        let ascends = |a: &TimeMark, b: &TimeMark| {
            a.interval_end_ms < b.interval_end_ms && a.index < b.index && a.start_offset <= b.start_offset
        };
        let is_applied = |mark: &TimeMark| mark.index <= applied_index && mark.start_offset <= end_offset;
        assert!(self.marks.is_sorted_by(ascends) && self.marks.iter().all(is_applied), "invalid {self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_at_the_start_of_a_trimmed_log_keep_their_time() {
        let mut times = RecordTimes::default();
        for (index, time_ms) in [(1, 0), (5, MS_PER_MARK), (6, MS_PER_MARK + 1), (9, 7 * MS_PER_MARK)] {
            times.record_entry(time_ms, index, Offset(10 * index));
        }
        times.trim_before(6);
        assert_eq!(times.approximate_log_time_ms(6), Some(2 * MS_PER_MARK));
        let first_since =
            [2 * MS_PER_MARK - 1, 2 * MS_PER_MARK, 8 * MS_PER_MARK].map(|at| times.first_offset_since(at));
        assert_eq!(first_since, [Some(Offset(50)), Some(Offset(90)), None]);
    }
}

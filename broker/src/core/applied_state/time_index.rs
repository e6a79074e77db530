//! A coarse index from time to entries and offsets. It needs no disk reads, and also covers the records whose original
//! entries are reclaimed.

use sequor_protocol::Offset;
use sequor_state::state_machine::StateMachine;
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::sparse_index::MS_PER_MARK;

/// The first entry in one interval of [`MS_PER_MARK`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct TimeMark {
    /// The log time at which the interval ends, in milliseconds.
    interval_end_ms: u64,
    index: Index,
    /// The end offset of the log before the entry.
    start_offset: Offset,
    /// The latest wall-clock time of the interval's records, in milliseconds since the Unix epoch.
    last_written_at_ms: Option<u64>,
}

/// One mark for each interval of log time that has entries in the log, or that may have retained records.
///
/// Invariant: the marks ascend in log time, index and offset.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::core) struct TimeIndex {
    marks: Vec<TimeMark>,
}

impl TimeIndex {
    /// Records the entry that `state` has just applied. `start_offset` is the log's end offset before it.
    pub(super) fn record_entry(&mut self, state: &StateMachine, start_offset: Offset) {
        let written_at_ms = (state.end_offset() > start_offset).then(|| state.entry_wall_ms());
        match self.marks.last_mut().filter(|mark| state.log_time_ms() < mark.interval_end_ms) {
            Some(mark) => mark.last_written_at_ms = mark.last_written_at_ms.max(written_at_ms),
            None => self.marks.push(TimeMark {
                interval_end_ms: (state.log_time_ms() + 1).next_multiple_of(MS_PER_MARK),
                index: state.entry_index(),
                start_offset,
                last_written_at_ms: written_at_ms,
            }),
        }
    }

    /// Returns the first entry that may have been written at or after this log time, if there is one.
    pub(super) fn first_index_since(&self, log_time_ms: u64) -> Option<Index> {
        self.marks
            .get(self.marks.partition_point(|mark| mark.interval_end_ms <= log_time_ms))
            .map(|mark| mark.index)
    }

    /// Returns a lower bound for the retained records that were written at or after this wall-clock time, if there may
    /// be any. Wall clocks can be set back, so this is no binary search.
    pub(in crate::core) fn first_offset_written_since(&self, time_ms: u64) -> Option<Offset> {
        self.marks.iter().find(|mark| mark.last_written_at_ms >= Some(time_ms)).map(|mark| mark.start_offset)
    }

    /// Returns the end of the last marked interval that starts at or before the entry `index`, or else of the first.
    pub(super) fn approximate_log_time_ms(&self, index: Index) -> Option<u64> {
        self.last_mark_where(|mark| mark.index <= index).map(|mark| mark.interval_end_ms)
    }

    /// Discards the marks that cover neither an entry from `index` on, nor a record from `first_offset` on.
    pub(super) fn trim_before(&mut self, index: Index, first_offset: Offset) {
        let of_entries = self.last_mark_where(|mark| mark.index <= index).map_or(0, |mark| mark.index);
        let of_records =
            self.last_mark_where(|mark| mark.start_offset <= first_offset).map_or(0, |mark| mark.index);
        self.marks
            .retain(|it| it.index >= of_entries || it.index >= of_records && it.last_written_at_ms.is_some());
    }

    fn last_mark_where(&self, is_early: impl Fn(&TimeMark) -> bool) -> Option<&TimeMark> {
        self.marks.get(self.marks.partition_point(is_early).saturating_sub(1))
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

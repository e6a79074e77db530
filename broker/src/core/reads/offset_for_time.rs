//! Finds the first record written at or after a point in time, and the revision at a record.
//!
//! Each entry contains the wall-clock time that the brokers agreed on when it was proposed (`wall_clock.rs`). The
//! sparse index has one mark per 64 KiB of log (`sparse_index.rs`), and each marked entry has records. A search
//! therefore does a binary search over the marks, and then scans the entries between two of them:
//!
//! ```text
//!   marks    |        |        |        |        |        |
//!          earlier                    from       to     later          the record is in between, or first at `to`
//! ```
//!
//! The entries' times need not be monotonic, because the clocks of a quorum can be set back. The search then returns
//! one of the offsets at which a record before the target time is followed by one at or after it.
//!
//! Before the window, only the coarse index of times remains (`time_index.rs`). The result can then be early.
//!
//! Old entries may be only on disk, and the core does not block on the disk (`disk_reads.rs`), so a search is
//! resumable.

use std::ops::Range;

use sequor_protocol::{LogBounds, Offset, Rejection, Response, Revision, Timeline};
use sequor_state::entry_effects::{EntryEffectIter, WALL_TIME_OFFSET, u64_at};
use sequor_wal::{Index, ReadBlockingPolicy, ReadError};

use super::ReadResult;
use crate::core::{
    HaltReason,
    applied_state::{indexed_state_machine::AppliedView, sparse_index::BYTES_PER_MARK},
};

/// The byte range of the wall-clock time in an entry with records.
const WALL_TIME_RANGE: Range<usize> = WALL_TIME_OFFSET..WALL_TIME_OFFSET + size_of::<u64>();

/// The state of a resumable search by time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::core) struct TimestampSearch {
    target_time_ms: u64,
    /// The lower bound of the search: no entry before this index contains the record.
    lower_index: Index,
    /// The upper bound of the search: an entry in the sparse index that was written at or after the target time, or
    /// `Index::MAX` if none is known.
    upper_index: Index,
}

impl TimestampSearch {
    pub(super) fn new(target_time_ms: u64) -> Self {
        Self { target_time_ms, lower_index: 0, upper_index: Index::MAX }
    }

    /// Continues the search as far as the log is in memory. The response has the end offset of the log at the target
    /// time.
    pub(super) fn resume(
        &mut self,
        applied: AppliedView<'_>,
        timeline: Timeline,
        wait: ReadBlockingPolicy,
    ) -> Result<ReadResult, HaltReason> {
        let log = applied.log();
        let positions = applied.state.offset_index();
        let bounds = applied.machine().log_bounds(timeline);
        let first = bounds.first.max(applied.machine().window_start().offset);
        let respond_at = |mut end: Offset| {
            if end <= first {
                let coarse = applied.state.times().first_offset_written_since(self.target_time_ms);
                end = coarse.unwrap_or(first).clamp(bounds.first, first);
            }
            Ok(ReadResult::Ready(Response::GetEnd(LogBounds { end, ..bounds })))
        };
        self.lower_index = self.lower_index.max(positions.index_lower_bound(first.0)).max(log.first_index());
        if self.upper_index <= self.lower_index {
            // The records up to `upper_index` were trimmed in the meantime.
            self.upper_index = Index::MAX;
        }

        while let Some(mark) = positions.middle_mark_between(self.lower_index, self.upper_index) {
            // This partial read skips the checksum. The entry at which the search ends is verified.
            match log.read_data_range(mark, WALL_TIME_RANGE, wait) {
                Ok(time) if u64_at(&time, 0) < self.target_time_ms => self.lower_index = mark,
                Ok(_) => self.upper_index = mark,
                Err(ReadError::NotInMemory { .. }) => {
                    return Ok(ReadResult::NeedsDiskRead(vec![log.prefetch_task(mark, WALL_TIME_RANGE)]));
                }
                Err(error) => return Err(error.into()),
            }
        }

        let mut index = self.lower_index;
        let mut scanned_bytes = 0;
        // All records up to the next sparse index mark are within `BYTES_PER_MARK` of the previous mark, so the scan
        // can stop there.
        while index < self.upper_index
            && index <= applied.state.applied_index()
            && scanned_bytes < BYTES_PER_MARK
        {
            let Some(data) = applied.entry_data_at(index, wait)? else {
                return Ok(ReadResult::NeedsDiskRead(vec![applied.search_prefetch_task(index)]));
            };

            // The entry at the sparse index mark itself does not count towards `BYTES_PER_MARK`.
            scanned_bytes += if index == self.lower_index { 0 } else { data.len() };
            if !data.is_empty() {
                let undecodable = |cause| HaltReason::UndecodableEntry { index, cause };
                let effects = EntryEffectIter::from_entry_data(data).map_err(undecodable)?;
                if effects.header.wall_ms >= self.target_time_ms {
                    for effect in effects {
                        let appended = effect.map_err(undecodable)?.appended_offsets();
                        if let Some(appended) = appended.filter(|appended| appended.end > first) {
                            return respond_at(appended.start.max(first));
                        }
                    }
                }
            }
            index += 1;
        }

        respond_at(
            positions.next_marked_number(self.upper_index).map_or(applied.machine().end_offset(), Offset),
        )
    }
}

impl AppliedView<'_> {
    /// Returns the end offset and revision as of the record at `offset`. The revision includes the record's own
    /// transaction.
    pub(super) fn offset_and_revision_at(
        self,
        offset: Offset,
        timeline: Timeline,
        wait: ReadBlockingPolicy,
    ) -> Result<ReadResult, HaltReason> {
        let bounds = self.machine().log_bounds(timeline);
        let first = self.machine().window_start().offset;
        let end = bounds.end;
        if offset > end || offset < first {
            let rejection = if (bounds.first..first).contains(&offset) {
                Rejection::BeforeWindow { requested: offset, first }
            } else {
                self.machine().out_of_range_rejection(None, offset)
            };
            return Ok(ReadResult::Ready(Response::Rejected(rejection)));
        }

        let respond =
            |revision| Ok(ReadResult::Ready(Response::GetEnd(LogBounds { end: offset, revision, ..bounds })));
        if offset == end {
            return respond(self.machine().kv().revision());
        }

        let positions = self.state.offset_index();
        let revisions = self.state.revision_index();
        let near = positions.index_lower_bound(offset.0).max(self.log().first_index());
        // If the sparse index has no earlier mark, the revision before `near` is unknown until the scan reaches the
        // next key change.
        let mark = revisions.mark_at_or_before(near);
        let is_untrimmed = self.log().first_index() == 1;
        let (mut revision, mut index) = match mark {
            Some((first, index)) => (Some(Revision(first - 1)), index),
            None => (is_untrimmed.then_some(Revision(1)), near),
        };
        let last = self.state.applied_index();
        let begin = index;

        let mut scanned_bytes = 0;
        let mut is_past_record = false;
        while index <= last {
            let Some((bytes, effects)) = self.effects_at(index, wait)? else {
                return Ok(ReadResult::NeedsDiskRead(vec![self.search_prefetch_task(index)]));
            };

            // The entry at the sparse index mark itself does not count towards `BYTES_PER_MARK`.
            scanned_bytes += if index == begin { 0 } else { bytes };
            for effect in effects {
                let effect = effect?;
                if let Some(change) = effect.key_changes() {
                    if is_past_record {
                        return respond(change.prev_revision);
                    }
                    revision = Some(change.prev_revision.plus(1));
                }

                if effect.appended_offsets().is_some_and(|appended| appended.end > offset) {
                    match revision {
                        Some(revision) => return respond(revision),
                        None => is_past_record = true,
                    }
                }
            }

            // All revisions up to the next sparse index mark are within `BYTES_PER_MARK` of the previous mark, so the
            // scan can skip ahead to the next mark.
            index += 1;

            if scanned_bytes > BYTES_PER_MARK {
                if is_past_record {
                    index = revisions.next_marked_index(index).unwrap_or(last + 1);
                } else {
                    index = near.max(index);
                }
            }
        }
        respond(self.machine().kv().revision())
    }
}

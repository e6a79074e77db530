//! Finds the first record that was written at or after a moment, and the revision of the keys at that record.
//!
//! Each entry holds the time of day on which the brokers agreed when it was made (`wall_clock.rs`). Offsets have
//! marks, one for each 64 KiB of log (`positions.rs`), and a mark is an entry with records. So a search looks at the
//! time of a few marks, and then goes through the entries between two of them:
//!
//! ```text
//!   marks    |        |        |        |        |        |
//!          earlier                    from       to     later          the record lies between, or is the first at `to`
//! ```
//!
//! The times need not rise: the clocks of a majority can be set back. Whatever the times are, the
//! search ends where an earlier record is followed by one that is not earlier.
//!
//! Old log is only on the disk, and the core does not wait for the disk (`cold.rs`). So a search remembers how far it
//! has come.

use std::ops::Range;

use sequor_protocol::{End, Lineage, Offset, Refusal, Response, Revision};
use sequor_state::effect::{Effect, Effects, WALL_TIME_AT, u64_at};
use sequor_wal::{Index, ReadError, Wait};

use super::Found;
use crate::core::Halt;
use crate::core::applied::positions::BYTES_PER_MARK;
use crate::core::applied::state::Applied;

/// Where an entry with records has its time.
const TIME: Range<usize> = WALL_TIME_AT..WALL_TIME_AT + size_of::<u64>();
/// Entries that a walk through the log has read ahead. Count.
const READ_AHEAD: Index = 64;

/// A search that has begun.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Search {
    time_ms: u64,
    /// No entry before this one holds the record.
    from: Index,
    /// A mark that was made at or after the moment. `Index::MAX` if none is known.
    to: Index,
}

impl Search {
    pub(super) fn new(time_ms: u64) -> Self {
        Self { time_ms, from: 0, to: Index::MAX }
    }

    /// Goes on with the search, as far as the log is in memory. The answer says where the log ended at that moment.
    pub(super) fn go_on(
        &mut self,
        applied: Applied<'_>,
        lineage: Lineage,
        wait: Wait,
    ) -> Result<Found, Halt> {
        let (log, positions, first) = (applied.log(), applied.state.positions(), applied.machine().first());
        let is = |offset| applied.end_at(offset, lineage, wait);
        self.from = self.from.max(positions.at_or_before(first.0)).max(log.first_index());
        if self.to <= self.from {
            // The records up to there were trimmed meanwhile.
            self.to = Index::MAX;
        }
        while let Some(mark) = positions.mark_between(self.from, self.to) {
            // This is not verified. The entry in which the search ends is.
            match log.part(mark, TIME, wait) {
                Ok(time) if u64_at(&time, 0) < self.time_ms => self.from = mark,
                Ok(_) => self.to = mark,
                Err(ReadError::NotInMemory { .. }) => return Ok(Found::Lacks(vec![log.fetch(mark, TIME)])),
                Err(error) => return Err(error.into()),
            }
        }
        let (mut index, mut walked) = (self.from, 0);
        // Behind the stretch that belongs to a mark, no entry has records up to the next mark.
        while index < self.to && index <= applied.state.index() && walked < BYTES_PER_MARK {
            if wait == Wait::Never
                && let Some(fetch) = applied.lacks(index)
            {
                self.from = index;
                return Ok(Found::Lacks(vec![fetch]));
            }
            let data = applied.data_at(index)?;
            // The stretch begins behind the mark.
            walked += if index == self.from { 0 } else { data.len() };
            if !data.is_empty() {
                let damaged = |cause| Halt::Entry { index, cause };
                let effects = Effects::open(data).map_err(damaged)?;
                if effects.envelope.wall_ms >= self.time_ms {
                    for effect in effects {
                        if let Effect::Append(written) = effect.map_err(damaged)?
                            && written.stamp.offset.plus(written.op.batch.count().into()) > first
                        {
                            return is(written.stamp.offset.max(first));
                        }
                    }
                }
            }
            index += 1;
        }
        is(positions.first_from(self.to).map_or(applied.machine().end(), Offset))
    }
}

impl Applied<'_> {
    /// The end of the log when the record at `offset` was written. Its transaction counts for the revision.
    pub(super) fn end_at(self, offset: Offset, lineage: Lineage, wait: Wait) -> Result<Found, Halt> {
        let (first, end) = (self.machine().first(), self.machine().end());
        if offset > end || offset < first {
            let refusal = Refusal::OffsetOutOfRange { asked: offset, first, end };
            return Ok(Found::Answer(Response::Refused(refusal)));
        }
        let is = |revision| Ok(Found::Answer(Response::End(End { first, end: offset, revision, lineage })));
        if offset == end {
            return is(self.machine().kv().revision());
        }
        let (positions, revisions) = (self.state.positions(), self.state.revisions());
        let near = positions.at_or_before(offset.0).max(self.log().first_index());
        // Without a mark, the revision before `near` is not known until the next change says it.
        let mark = revisions.mark_before(near);
        let begins = self.log().first_index() == 1;
        let (mut revision, mut index) = match mark {
            Some((first, index)) => (Some(Revision(first - 1)), index),
            None => (begins.then_some(Revision(1)), near),
        };
        let last = self.state.index();
        let (begin, mut walked, mut is_behind) = (index, 0, false);
        while index <= last {
            if wait == Wait::Never
                && let Some(first) = self.lacks(index)
            {
                let next = (index + 1..=last.min(index + READ_AHEAD)).filter_map(|index| self.lacks(index));
                return Ok(Found::Lacks([first].into_iter().chain(next).collect()));
            }
            let (bytes, effects) = self.effects_at(index)?;
            // The stretch that belongs to a mark begins behind it.
            walked += if index == begin { 0 } else { bytes };
            for effect in effects {
                let effect = effect?;
                if let Some(change) = effect.change_of_keys() {
                    if is_behind {
                        return is(change.at);
                    }
                    revision = Some(change.at.plus(1));
                }
                if let Effect::Append(done) = &effect
                    && done.stamp.offset.plus(done.op.batch.count().into()) > offset
                {
                    match revision {
                        Some(revision) => return is(revision),
                        None => is_behind = true,
                    }
                }
            }
            // Past the stretch that belongs to a mark, the entries up to the next mark hold no revisions. So the walk
            // can skip them.
            index += 1;
            if walked > BYTES_PER_MARK {
                match is_behind {
                    true => index = revisions.first_entry_from(index).unwrap_or(last + 1),
                    false => index = near.max(index),
                }
            }
        }
        is(self.machine().kv().revision())
    }
}

//! Estimates which offsets and revisions were lost when no broker has a valid copy of some entries. The estimate uses
//! the neighbouring entries.

use std::fmt;

use sequor_state::entry_effects::{EntryEffect, EntryEffectIter};
use sequor_wal::{Entry, Index};

use crate::core::CoreStartupState;

/// The offsets and revisions that were lost with a gap in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataLossEstimate {
    lost_offsets: LostRange,
    /// The key revisions that were lost.
    lost_revisions: LostRange,
}

/// The offsets or revisions from `first` up to, but not including, `end`. `end` is `None` if it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LostRange {
    first: u64,
    end: Option<u64>,
}

impl DataLossEstimate {
    /// Estimates what the entries from `first` to `last` contained. `start` is any state of this log, and `neighbours`
    /// are valid entries around the gap, in order.
    pub fn estimate<'a>(
        start: &CoreStartupState,
        first: Index,
        last: Index,
        neighbours: impl Iterator<Item = &'a Entry>,
    ) -> Self {
        let mut loss = Self::default();
        for (lost, marks) in [
            (&mut loss.lost_offsets, &start.indexes.offset_index),
            (&mut loss.lost_revisions, &start.indexes.revision_index),
        ] {
            lost.first = marks.mark_at_or_before(first).map_or(0, |(number, _)| number);
            lost.end = marks.next_marked_number(last + 1);
        }

        for entry in neighbours {
            let Ok(effects) = EntryEffectIter::from_entry_data(entry.data.clone()) else { continue };
            for effect in effects.flatten() {
                let (lost, numbers) = match &effect {
                    _ if let Some(offsets) = effect.appended_offsets() => {
                        (&mut loss.lost_offsets, offsets.start.0..offsets.end.0)
                    }
                    // The transaction was evaluated at `base_revision`, and created the next revision if it changed
                    // anything.
                    EntryEffect::Commit(done) => {
                        (&mut loss.lost_revisions, done.op.base_revision.0 + 1..done.op.base_revision.0 + 1)
                    }
                    _ => continue,
                };
                if entry.index < first {
                    lost.first = lost.first.max(numbers.end);
                } else if entry.index > last {
                    lost.end = Some(lost.end.map_or(numbers.start, |end| end.min(numbers.start)));
                }
            }
        }
        loss
    }
}

impl fmt::Display for DataLossEstimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut is_first = true;
        for (lost, what, number) in
            [(self.lost_offsets, "records", "offset"), (self.lost_revisions, "changes of keys", "revision")]
        {
            let LostRange { first, end } = lost;
            let and = if is_first { "" } else { ", and " };
            match end {
                Some(end) if end <= first => continue,
                Some(end) => write!(f, "{and}{what} from {number} {first} to {}", end - 1)?,
                None => write!(f, "{and}{what} from {number} {first} on, if there were any")?,
            }
            is_first = false;
        }
        if is_first { f.write_str("neither records nor changes of keys") } else { Ok(()) }
    }
}

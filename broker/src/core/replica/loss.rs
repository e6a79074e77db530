//! Loss: what the entries held that no broker has a good copy of any more, as far as their neighbours tell.

use std::fmt;

use sequor_state::effect::{Effect, Effects};
use sequor_wal::{Entry, Index};

use crate::core::Start;

/// What was lost with a gap in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    records: Lost,
    /// Revisions of the keys.
    changes: Lost,
}

/// Numbers from `first` up to, but not including, `end`, if that is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Lost {
    first: u64,
    end: Option<u64>,
}

impl Loss {
    /// What the entries from `first` to `last` held. `start` is any state of this log, and `held` are good entries
    /// around the gap, in order.
    pub fn of<'a>(start: &Start, first: Index, last: Index, held: impl Iterator<Item = &'a Entry>) -> Self {
        let mut loss = Self::default();
        for (lost, marks) in [(&mut loss.records, &start.positions), (&mut loss.changes, &start.revisions)] {
            lost.first = marks.mark_before(first).map_or(0, |(number, _)| number);
            lost.end = marks.first_from(last + 1);
        }
        for entry in held {
            let Ok(effects) = Effects::open(entry.data.clone()) else { continue };
            for effect in effects.flatten() {
                let (lost, numbers) = match &effect {
                    Effect::Append(done) => {
                        let offset = done.stamp.offset.0;
                        (&mut loss.records, offset..offset + u64::from(done.op.batch.count()))
                    }
                    // It was decided at a revision, and made the next one if it changed anything.
                    Effect::Commit(done) => (&mut loss.changes, done.op.at.0 + 1..done.op.at.0 + 1),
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

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut is_first = true;
        for (lost, what, number) in
            [(self.records, "records", "offset"), (self.changes, "changes of keys", "revision")]
        {
            let Lost { first, end } = lost;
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

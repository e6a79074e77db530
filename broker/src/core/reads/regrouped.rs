//! A regrouped batch: all its numbers are written, but in batches with other borders.
//!
//! A process that starts again may gather its records into other batches than it did before. The table knows their
//! numbers and where they lie. But it remembers the digests of the old batches, and they cannot tell whether the
//! content is the same. So the broker compares the records one by one with those in the log. It writes nothing either
//! way.
//!
//! The answer waits until this broker has applied everything that was proposed before. So it compares only committed
//! records.

use sequor_protocol::batch::Batch;
use sequor_protocol::{Offset, Refusal, Response, Span};
use sequor_state::append::producers::AppendVerdict;
use sequor_state::effect::{Effect, EntryError};
use sequor_wal::Index;

use crate::core::Halt;
use crate::core::applied::state::Applied;

impl Applied<'_> {
    /// The answer to the append of a regrouped batch.
    pub(super) fn compare(self, batch: &Batch) -> Result<Response, Halt> {
        let state = self.machine();
        let places = match state.judge_append(batch) {
            Ok(AppendVerdict::Regrouped { places }) => places,
            // The entries on which the first verdict rested were never committed.
            Ok(AppendVerdict::Next | AppendVerdict::Known { .. }) => {
                return Ok(Response::Refused(Refusal::Unavailable));
            }
            Err(refusal) => return Ok(Response::Refused(refusal)),
        };
        if state.has_trimmed(batch) {
            // The records are gone, so nobody can compare them. They were written.
            return Ok(Response::Refused(Refusal::AlreadyCommitted { next: batch.end_sequence() }));
        }
        let unpacked = match batch.unpacked() {
            Ok(unpacked) => unpacked,
            Err(refusal) => return Ok(Response::Refused(refusal)),
        };
        Ok(match self.first_difference(&unpacked, &places)? {
            None => Response::Appended(state.appended(places[0], true, places[1..].to_vec())),
            Some((at, offset)) => {
                let first = batch.first_sequence().plus(at);
                Response::Refused(Refusal::SequenceReused { first, offset })
            }
        })
    }

    /// The first record of `batch` that differs from the log: its position in the batch, and the offset of the other
    /// record.
    fn first_difference(self, batch: &Batch, places: &[Span]) -> Result<Option<(u64, Offset)>, Halt> {
        let mut sent = (0..).zip(batch.contents());
        let mut index = 0;
        for place in places {
            let (mut next, end) = (place.offset, place.offset.plus(place.count.into()));
            let near = self.state.positions().at_or_before(next.0);
            index = near.max(self.log().first_index()).max(index);
            while next < end {
                assert!(index <= self.state.index(), "what the applied state knows is applied");
                for effect in self.effects_at(index)?.1 {
                    let Effect::Append(written) = effect? else { continue };
                    let skipped = next.0.saturating_sub(written.stamp.offset.0);
                    if skipped >= written.op.batch.count().into() || written.stamp.offset >= end {
                        continue;
                    }
                    let batch = written.op.batch.unpacked().map_err(unreadable(index))?;
                    let contents = (written.stamp.offset.0..end.0).zip(batch.contents());
                    for (offset, content) in contents.skip(skipped as usize) {
                        let content = content.map_err(unreadable(index))?;
                        let Some((at, again)) = sent.next() else { return Ok(None) };
                        if again != Ok(content) {
                            return Ok(Some((at, Offset(offset))));
                        }
                        next = Offset(offset + 1);
                    }
                }
                // The next place may begin in the same entry.
                index += u64::from(next < end);
            }
        }
        Ok(None)
    }
}

fn unreadable(index: Index) -> impl FnOnce(Refusal) -> Halt {
    move |refusal| Halt::Entry { index, cause: EntryError::Batch(refusal) }
}

//! Deduplicates a *rebatched* retry: a batch whose records were all written before, but grouped into different batches.
//!
//! A restarted producer may batch its records differently than before. The producer table knows their sequence numbers
//! and offsets, but its digests are those of the old batches, so they cannot show whether the content is the same. The
//! broker therefore compares the records one by one with those in the log. It writes nothing in either case.
//!
//! The response waits until this broker has applied all previously proposed entries, so only committed records are
//! compared.

use sequor_protocol::{Offset, OffsetSpan, Rejection, Response, batch::Batch};
use sequor_state::{
    append::producer_table::AppendDedupResult,
    entry_effects::{EntryDecodeError, EntryEffect},
};
use sequor_wal::Index;

use crate::core::{HaltReason, applied_state::indexed_state_machine::AppliedView};

impl AppliedView<'_> {
    /// Compares a retried batch with the same records in the log, which were written in different batches. Returns the
    /// append's response.
    pub(super) fn compare_rebatched(self, batch: &Batch) -> Result<Response, HaltReason> {
        let state = self.machine();
        let spans = match state.evaluate_append(batch) {
            Ok(AppendDedupResult::Rebatched { spans }) => spans,
            // The leader classified this batch as a retry based on entries that were never committed. The client must
            // send it again.
            Ok(AppendDedupResult::Next | AppendDedupResult::Duplicate { .. }) => {
                return Ok(Response::Rejected(Rejection::Unavailable));
            }
            Err(rejection) => return Ok(Response::Rejected(rejection)),
        };
        if state.is_original_trimmed(batch) {
            // The records were written, but are trimmed and cannot be compared.
            return Ok(Response::Rejected(Rejection::AlreadyCommitted { next: batch.end_sequence() }));
        }
        let decompressed = match batch.decompressed() {
            Ok(decompressed) => decompressed,
            Err(rejection) => return Ok(Response::Rejected(rejection)),
        };
        Ok(match self.first_difference(&decompressed, &spans)? {
            None => Response::Append(state.append_response(spans[0], true, spans[1..].to_vec())),
            Some((at, offset)) => {
                let first = batch.first_sequence().plus(at);
                Response::Rejected(Rejection::SequenceReused { first, offset })
            }
        })
    }

    /// Finds the first record of `batch` that differs from the log. Returns its index in the batch and the offset of
    /// the stored record.
    fn first_difference(
        self,
        batch: &Batch,
        spans: &[OffsetSpan],
    ) -> Result<Option<(u64, Offset)>, HaltReason> {
        let mut sent = (0..).zip(batch.contents());
        let mut index = 0;
        for span in spans {
            let (mut next, end) = (span.offset, span.offset.plus(span.count.into()));
            let near = self.state.offset_index().index_lower_bound(next.0);
            index = near.max(self.log().first_index()).max(index);
            while next < end {
                assert!(
                    index <= self.state.index(),
                    "records known to the applied state are in applied entries"
                );
                for effect in self.effects_at(index)?.1 {
                    let EntryEffect::Append(written) = effect? else { continue };
                    let skipped = next.0.saturating_sub(written.assignment.offset.0);
                    if skipped >= written.op.batch.count().into() || written.assignment.offset >= end {
                        continue;
                    }
                    let stored = written.op.batch.decompressed().map_err(unreadable(index))?;
                    let contents = (written.assignment.offset.0..end.0).zip(stored.contents());
                    for (offset, content) in contents.skip(skipped as usize) {
                        let content = content.map_err(unreadable(index))?;
                        let Some((at, resent)) = sent.next() else { return Ok(None) };
                        if resent != Ok(content) || stored.topic() != batch.topic() {
                            return Ok(Some((at, Offset(offset))));
                        }
                        next = Offset(offset + 1);
                    }
                }
                // The next range of offsets may start in the same entry, so advance only if this range is incomplete.
                index += u64::from(next < end);
            }
        }
        Ok(None)
    }
}

fn unreadable(index: Index) -> impl FnOnce(Rejection) -> HaltReason {
    move |rejection| HaltReason::UndecodableEntry { index, cause: EntryDecodeError::Batch(rejection) }
}

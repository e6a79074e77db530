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
use sequor_wal::{Index, PrefetchTask, ReadBlockingPolicy};

use super::ReadResult;
use crate::core::{HaltReason, applied_state::indexed_state_machine::AppliedView};

/// The result of comparing a batch with the log.
enum Comparison {
    Equal,
    /// The first record that differs: its index in the batch, and the offset of the stored record.
    Different(u64, Offset),
    NeedsDiskRead(Vec<PrefetchTask>),
}

impl AppliedView<'_> {
    /// Compares a retried batch with the same records in the log, which were written in different batches. Returns the
    /// append's response.
    pub(super) fn compare_rebatched_retry(
        self,
        batch: &Batch,
        wait: ReadBlockingPolicy,
    ) -> Result<ReadResult, HaltReason> {
        let reject = |rejection| Ok(ReadResult::Ready(Response::Rejected(rejection)));
        let state = self.machine();
        let spans = match state.evaluate_append(batch) {
            Ok(AppendDedupResult::Rebatched { spans }) => spans,
            // The leader classified this batch as a retry based on entries that were never committed. The client must
            // send it again.
            Ok(AppendDedupResult::Next | AppendDedupResult::Duplicate { .. }) => {
                return reject(Rejection::Unavailable);
            }
            Err(rejection) => return reject(rejection),
        };

        if state.is_original_batch_trimmed(batch) {
            // The records were written, but their entries may be reclaimed.
            return reject(Rejection::AlreadyCommitted { next: batch.end_sequence() });
        }

        let decompressed = match batch.decompressed() {
            Ok(decompressed) => decompressed,
            Err(rejection) => return reject(rejection),
        };
        match self.compare_records(&decompressed, &spans, wait)? {
            Comparison::Equal => {
                let response = state.build_append_response(spans[0], true, spans[1..].to_vec());
                Ok(ReadResult::Ready(Response::Append(response)))
            }
            Comparison::Different(at, offset) => {
                reject(Rejection::SequenceReused { first: batch.first_sequence().plus(at), offset })
            }
            Comparison::NeedsDiskRead(fetches) => Ok(ReadResult::NeedsDiskRead(fetches)),
        }
    }

    /// Returns the disk reads for the entry `missing` and for all later spans, because each attempt starts again.
    fn prefetches_for_spans(self, missing: Index, spans: &[OffsetSpan]) -> Vec<PrefetchTask> {
        let starts = spans.iter().map(|span| self.state.offset_index().index_lower_bound(span.offset.0));
        let mut indexes = vec![missing];
        indexes.extend(starts.filter(|index| *index > missing && *index <= self.log().durable_index()));
        indexes.dedup();
        indexes.into_iter().map(|index| self.search_prefetch_task(index)).collect()
    }

    /// Compares the records of `batch` with those at these offsets of the log.
    fn compare_records(
        self,
        batch: &Batch,
        spans: &[OffsetSpan],
        wait: ReadBlockingPolicy,
    ) -> Result<Comparison, HaltReason> {
        let mut sent = (0..).zip(batch.encoded_records());
        let mut index = 0;
        for span in spans {
            let mut next = span.offset;
            let end = span.offset.plus(span.count.into());
            let near = self.state.offset_index().index_lower_bound(next.0);
            index = near.max(self.log().first_index()).max(index);

            while next < end {
                assert!(
                    index <= self.state.applied_index(),
                    "records known to the applied state are in applied entries"
                );

                let Some((_, effects)) = self.effects_at(index, wait)? else {
                    return Ok(Comparison::NeedsDiskRead(self.prefetches_for_spans(index, spans)));
                };

                for effect in effects {
                    let EntryEffect::Append(written) = effect? else { continue };
                    let skipped = next.0.saturating_sub(written.leader_assignment.offset.0);
                    if skipped >= written.op.batch.record_count().into()
                        || written.leader_assignment.offset >= end
                    {
                        continue;
                    }

                    let stored = written.op.batch.decompressed().map_err(unreadable_entry_error(index))?;
                    let contents = (written.leader_assignment.offset.0..end.0).zip(stored.encoded_records());
                    for (offset, content) in contents.skip(skipped as usize) {
                        let content = content.map_err(unreadable_entry_error(index))?;
                        let Some((at, resent)) = sent.next() else { return Ok(Comparison::Equal) };
                        if resent != Ok(content) || stored.topic() != batch.topic() {
                            return Ok(Comparison::Different(at, Offset(offset)));
                        }
                        next = Offset(offset + 1);
                    }
                }

                // The next range of offsets may start in the same entry, so advance only if this range is incomplete.
                index += u64::from(next < end);
            }
        }
        Ok(Comparison::Equal)
    }
}

fn unreadable_entry_error(index: Index) -> impl FnOnce(Rejection) -> HaltReason {
    move |rejection| HaltReason::UndecodableEntry { index, cause: EntryDecodeError::Batch(rejection) }
}

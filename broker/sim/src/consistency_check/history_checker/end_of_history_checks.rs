//! The checks that run at the end of a history, when every log has been read: they compare the clients' results with
//! the log.

use super::{HistoryChecker, ObservedSequenceState};
use crate::consistency_check::{
    BatchSummary, GuaranteeViolation, OffsetRange,
    append_attempts::{AppendAttemptOutcome, ContentMatch},
    reference_log::IndexedBatch,
};

impl HistoryChecker {
    pub(super) fn check_end_offsets(&mut self) {
        let (reported, id) = self.max_end_offset_and_query_id;
        if reported > self.reference_log.end_offset() {
            self.report_violation(GuaranteeViolation::EndBeyondLog {
                id,
                reported,
                end: self.reference_log.end_offset(),
            });
        }

        let Some(reference) = self.reference_broker else { return };
        let expected = self.reference_log.end_offset();
        let batches = self.reference_log.batches.len();
        let markers = self.reference_log.markers.len();
        let others: Vec<_> = std::mem::take(&mut self.log_comparison_by_broker).into_iter().collect();

        for (broker, comparison) in others {
            match comparison.end_offset {
                None => self
                    .report_malformed_history(format!("the log of broker {broker} was not read to its end")),
                Some(_) if comparison.has_diverged => {}
                Some(end) if end != expected => {
                    self.report_violation(GuaranteeViolation::EndsDiffer {
                        broker,
                        end,
                        reference,
                        expected,
                    });
                }
                Some(_)
                    if (comparison.compared_batch_count, comparison.compared_marker_count)
                        != (batches, markers) =>
                {
                    self.report_violation(GuaranteeViolation::LogsDiffer {
                        broker,
                        reference,
                        offset: expected,
                    });
                }
                Some(_) => {}
            }
        }
    }

    /// Checks every batch in the log: a client sent it, with this content, and it was not rejected.
    pub(super) fn check_logged_batches_were_sent(&mut self) {
        for at in 0..self.reference_log.batches.len() {
            let batch = self.reference_log.batches[at];
            let attempts = &self.attempts[batch.producer_id as usize];
            let mut next = batch.first_sequence;
            let mut rejected = None;
            for attempt in attempts.overlapping(batch.epoch, batch.first_sequence, batch.end_sequence()) {
                if attempt.first_sequence > next {
                    break;
                }
                if attempt.outcome == AppendAttemptOutcome::Rejected {
                    rejected.get_or_insert(attempt.first_sequence.max(batch.first_sequence));
                }
                next = next.max(attempt.end_sequence());
            }

            let content = attempts.compare_content(batch.first_sequence, batch.end_sequence(), batch.digest);
            let producer = attempts.name.clone();
            let epoch = batch.epoch;
            let offset_of = |sequence: u64| batch.offset + (sequence - batch.first_sequence);
            if next < batch.end_sequence() {
                let offset = offset_of(next);
                self.report_violation(GuaranteeViolation::Phantom {
                    producer,
                    sequence: next,
                    epoch,
                    offset,
                });
            } else if let Some(sequence) = rejected {
                let offset = offset_of(sequence);
                self.report_violation(GuaranteeViolation::RejectedButWritten {
                    producer,
                    sequence,
                    epoch,
                    offset,
                });
            } else if content == ContentMatch::Changed {
                let IndexedBatch { offset, first_sequence: first, record_count: count, digest, .. } = batch;
                let batch = Box::new(BatchSummary { offset, producer, epoch, first, count, digest });
                self.report_violation(GuaranteeViolation::Changed { run: batch });
            }
            self.stats.incomparable += u64::from(content == ContentMatch::Incomparable);
        }
    }

    /// Checks that every acknowledged record is in the log, at its acknowledged offset.
    pub(super) fn check_acked_records_in_log(&mut self) {
        for producer in 0..self.attempts.len() {
            let id = u32::try_from(producer).expect("less than four billion producers");
            for at in 0..self.attempts[producer].count() {
                let attempt = self.attempts[producer].as_slice()[at].clone();
                match attempt.outcome {
                    AppendAttemptOutcome::Unknown | AppendAttemptOutcome::Rejected => {}
                    AppendAttemptOutcome::Written(ref ranges) => {
                        self.check_sequence_offsets(id, attempt.first_sequence, ranges);
                    }
                    AppendAttemptOutcome::AlreadyWritten => {
                        self.check_sequences_written(id, attempt.first_sequence, attempt.end_sequence());
                    }
                }

                if matches!(
                    attempt.outcome,
                    AppendAttemptOutcome::Written(_) | AppendAttemptOutcome::AlreadyWritten
                ) && let Some(epoch_start) = self.reference_log.first_sequence_of_epoch(id, attempt.epoch)
                {
                    let first = attempt.first_sequence.max(epoch_start);
                    self.check_writer_epoch(id, attempt.epoch, first, attempt.end_sequence());
                }
            }
        }
    }

    /// Checks that this epoch, and no other, wrote these sequence numbers.
    ///
    /// Callers check only the acknowledged sequence numbers from the first one of the client's own epoch. Lower ones
    /// were written by an earlier epoch, and the client resends them deliberately. If this check always passes, no two
    /// clients got an acknowledgement for the same record.
    fn check_writer_epoch(&mut self, producer: u32, epoch: u64, first: u64, end: u64) {
        let mut sequence = first;
        while sequence < end {
            let Some(batch) = self.reference_log.batch_at_sequence(producer, sequence).copied() else {
                return;
            };
            if batch.epoch != epoch {
                let offset = batch.offset + (sequence - batch.first_sequence);
                let by = batch.epoch;
                let producer = self.producer_name(producer);
                return self.report_violation(GuaranteeViolation::WrongWriter {
                    producer,
                    sequence,
                    epoch,
                    by,
                    offset,
                });
            }
            sequence = batch.end_sequence();
        }
    }

    /// Checks that the sequence numbers starting at `first` are at these offsets. Reports the first one that is not.
    fn check_sequence_offsets(&mut self, producer: u32, first: u64, ranges: &[OffsetRange]) {
        let mut sequence = first;
        for range in ranges {
            let end = range.end_offset();
            if end - range.offset != u64::from(range.count) {
                let producer = self.producer_name(producer);
                let offset = range.offset;
                return self.report_violation(GuaranteeViolation::Lost { producer, sequence, offset });
            }

            let mut offset = range.offset;
            while offset < end {
                let batch = self.reference_log.batch_at_offset(offset).filter(|batch| {
                    let number = batch.first_sequence + (offset - batch.offset);
                    batch.producer_id == producer && number == sequence
                });
                let Some(batch) = batch else {
                    let found = self.reference_log.offset_of_sequence(producer, sequence);
                    let producer = self.producer_name(producer);
                    return self.report_violation(match found {
                        Some(found) => {
                            GuaranteeViolation::Misplaced { producer, sequence, reported: offset, found }
                        }
                        None => GuaranteeViolation::Lost { producer, sequence, offset },
                    });
                };

                let records = batch.end_offset().min(end) - offset;
                offset += records;
                sequence += records;
            }
        }
    }

    fn check_sequences_written(&mut self, producer: u32, first: u64, end: u64) {
        if let Some(sequence) =
            (first..end).find(|number| self.reference_log.offset_of_sequence(producer, *number).is_none())
        {
            let producer = self.producer_name(producer);
            self.report_violation(GuaranteeViolation::Missing { producer, sequence });
        }
    }

    pub(super) fn check_observed_sequence_states(&mut self) {
        for report in std::mem::take(&mut self.observed_sequence_states) {
            match report {
                ObservedSequenceState::Aborted { producer, sequence } => {
                    let offset = self.reference_log.offset_of_sequence(producer, sequence);
                    let is_used_up = self.reference_log.is_sequence_used(producer, sequence);
                    let producer = self.producer_name(producer);
                    match offset {
                        Some(offset) => {
                            self.report_violation(GuaranteeViolation::AbortedButWritten {
                                producer,
                                sequence,
                                offset,
                            });
                        }
                        None if is_used_up => {}
                        None => {
                            self.report_violation(GuaranteeViolation::AbortedButUnused {
                                producer,
                                sequence,
                            });
                        }
                    }
                }
                ObservedSequenceState::Committed { producer, sequence, offset, epoch } => {
                    match offset {
                        None => self.check_sequences_written(producer, sequence, sequence.saturating_add(1)),
                        Some(offset) => {
                            self.check_sequence_offsets(
                                producer,
                                sequence,
                                &[OffsetRange { offset, count: 1 }],
                            );
                        }
                    }
                    if let Some(epoch) = epoch {
                        self.check_writer_epoch(producer, epoch, sequence, sequence.saturating_add(1));
                    }
                }
                ObservedSequenceState::UsedUpTo { producer, next } => {
                    let last = next.checked_sub(1);
                    if let Some(sequence) =
                        last.filter(|last| !self.reference_log.is_sequence_used(producer, *last))
                    {
                        let producer = self.producer_name(producer);
                        self.report_violation(GuaranteeViolation::Missing { producer, sequence });
                    }
                }
            }
        }
    }

    pub(super) fn check_readers(&mut self) {
        for (reader, reader_state) in std::mem::take(&mut self.readers) {
            // Look only for received batches that are not in the log. Batches in the wrong order have already been
            // reported.
            let wrong = reader_state.batches.iter().find(|batch| !self.matches_log(batch));
            if let Some(IndexedBatch { offset, .. }) = wrong {
                self.report_violation(GuaranteeViolation::ReadDiffers { reader, offset: *offset });
            }
        }
    }

    /// Returns whether the log contains what the reader received: a whole batch, or the tail of one.
    fn matches_log(&self, read: &IndexedBatch) -> bool {
        self.reference_log.batch_at_offset(read.offset).is_some_and(|logged| {
            let skip = read.offset - logged.offset;
            let same = logged.producer_id == read.producer_id && logged.epoch == read.epoch;
            let fits = logged.first_sequence + skip == read.first_sequence
                && logged.end_offset() == read.end_offset();
            let sent = &self.attempts[read.producer_id as usize];
            let is_content = match skip {
                0 => logged.digest == read.digest,
                _ => {
                    sent.compare_content(read.first_sequence, read.end_sequence(), read.digest)
                        != ContentMatch::Changed
                }
            };
            same && fits && is_content
        })
    }
}

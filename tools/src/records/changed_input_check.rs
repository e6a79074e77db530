//! Checks that the input of a rerun is unchanged, using the digests of the producer's newest batches.
//!
//! The sequence number of a record is its position in the input, so a rerun with a different file would silently resume
//! in the middle of that file. The brokers keep the digests of a producer's newest batches. This module builds the same
//! batches from the input, and compares the digests. On a mismatch, the caller reads the log to find the first record
//! that differs.

use std::collections::VecDeque;

use bytes::Bytes;
use sequor_client::protocol::{
    BatchMetadata, Epoch, ProducerId, Sequence,
    batch::{Batch, BatchBuilder, Record},
    limits::BATCH_BYTES_MAX,
};

use crate::records::framing::{is_partial_line, mark_partial_line};

/// Compares input records with the batches that a producer wrote.
///
/// Invariants: `batches` are ascending and do not overlap; `records` holds the input records from the first sequence
/// number of the first batch up to, not including, `next_sequence`.
#[derive(Debug)]
pub(crate) struct ResumeInputVerifier {
    batches: VecDeque<BatchMetadata>,
    records: Vec<Record>,
    /// Sequence number of the next record that [`push`](Self::push) expects.
    next_sequence: u64,
}

/// A written batch whose digest does not match the corresponding input records.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BatchMismatch {
    /// The batch that was written.
    pub(crate) batch: BatchMetadata,
    /// The input records with the same sequence numbers.
    pub(crate) records: Vec<Record>,
}

impl ResumeInputVerifier {
    /// Creates a check against those `batches` that start at or after the sequence number `from`.
    pub(crate) fn new(batches: &[BatchMetadata], from: u64) -> Self {
        let batches = batches.iter().filter(|batch| batch.first.0 >= from).copied().collect();
        Self { batches, records: Vec::new(), next_sequence: from }
    }

    /// Adds the next input record, and compares the batch if this record completes it.
    ///
    /// # Errors
    /// Returns the mismatch if the completed batch differs. The check must not be used afterwards.
    pub(crate) fn push(&mut self, input_record: Record) -> Result<(), BatchMismatch> {
        let number = self.next_sequence;
        self.next_sequence += 1;
        let Some(batch) = self.batches.front().copied() else { return Ok(()) };
        if number < batch.first.0 {
            return Ok(());
        }
        self.records.push(input_record);
        if self.records.len() < batch.count as usize {
            return Ok(());
        }
        let records = std::mem::take(&mut self.records);
        self.batches.pop_front();
        let is_written = |records: &[Record]| digest(records) == Some(batch.digest);
        // Also try the batch with the partial-line marker of its last record toggled. Only the last line of a batch can
        // lack its newline, and it may have gained or lost it since it was written.
        let with_other_end = || {
            let mut records = records.clone();
            let last = records.pop().map(|last| match is_partial_line(&last) {
                true => Record { headers: Vec::new(), ..last },
                false => mark_partial_line(last),
            });
            records.extend(last);
            records
        };
        if is_written(&records) || is_written(&with_other_end()) {
            Ok(())
        } else {
            Err(BatchMismatch { batch, records })
        }
    }
}

impl BatchMismatch {
    /// Returns the sequence number of the first input record that differs from `written`, the records of the batch.
    pub(crate) fn first_difference(&self, written: &[Record]) -> u64 {
        let equal = self
            .records
            .iter()
            .zip(written)
            .take_while(|(input_record, record)| is_same_record(input_record, record))
            .count();
        self.batch.first.0 + equal as u64
    }
}

/// Returns whether an input record equals a written record, ignoring a missing newline.
pub(crate) fn is_same_record(input_record: &Record, written: &Record) -> bool {
    let has_own_headers = written.headers.len() > usize::from(is_partial_line(written));
    (&input_record.key, &input_record.value) == (&written.key, &written.value) && !has_own_headers
}

/// Returns the digest of a batch of these records, or `None` if they do not fit into one batch.
fn digest(records: &[Record]) -> Option<[u8; 16]> {
    let mut builder = BatchBuilder::with_limits(records.len(), BATCH_BYTES_MAX);
    records.iter().try_for_each(|input_record| builder.push(input_record)).ok()?;
    let bytes: Bytes = builder.seal(ProducerId(0), Epoch(0), Sequence(0));
    Batch::parse_trusted(bytes).ok().map(|batch| batch.digest())
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{Epoch, Offset};

    use super::*;

    fn input(words: &[&str]) -> Vec<Record> {
        words.iter().map(|word| Record::new(word.to_string())).collect()
    }

    /// Returns the metadata of a batch of these lines that starts at the sequence number `first`.
    fn batch_metadata(first: u64, lines: &[Record]) -> BatchMetadata {
        BatchMetadata {
            first: Sequence(first),
            count: u32::try_from(lines.len()).unwrap(),
            offset: Offset(1000 + first),
            epoch: Epoch(1),
            digest: digest(lines).unwrap(),
        }
    }

    /// Returns the lines as they are stored in the log.
    fn written(lines: &[Record]) -> Vec<Record> {
        lines.iter().map(|line| line.clone().with_timestamp(77)).collect()
    }

    /// Checks `lines` against `batches`, and returns the first mismatch, if any.
    fn compare(batches: &[BatchMetadata], from: u64, lines: &[Record]) -> Option<BatchMismatch> {
        let mut input_check = ResumeInputVerifier::new(batches, from);
        lines[from as usize..].iter().find_map(|line| input_check.push(line.clone()).err())
    }

    #[test]
    fn the_same_input_passes_from_any_point() {
        let lines = input(&["a", "b", "c", "d", "e", "f"]);
        let batches = [batch_metadata(1, &lines[1..3]), batch_metadata(3, &lines[3..6])];
        for from in [0, 1, 2, 3, 5] {
            assert_eq!(compare(&batches, from, &lines), None, "from {from}");
        }
    }

    #[test]
    fn the_first_line_that_differs_is_found() {
        let was = input(&["a", "b", "c", "d", "e", "f"]);
        let batches = [batch_metadata(1, &was[1..3]), batch_metadata(3, &was[3..6])];
        let is = input(&["x", "b", "c", "d", "E", "F"]);
        let mismatch = compare(&batches, 0, &is).expect("line 4 differs");
        assert_eq!(mismatch.batch, batches[1], "line 0 is older than the retained batches");
        assert_eq!(mismatch.first_difference(&written(&was[3..6])), 4);
    }

    #[test]
    fn a_newline_that_was_added_later_is_no_difference() {
        let mut was = input(&["a", "b"]);
        was[1] = was[1].clone().with_header("line-end", "none");
        assert_eq!(compare(&[batch_metadata(0, &was)], 0, &input(&["a", "b"])), None);
        let is = input(&["a", "bc"]);
        let mismatch = compare(&[batch_metadata(0, &was)], 0, &is).expect("the last line has grown");
        assert_eq!(mismatch.first_difference(&written(&was)), 1);
    }

    #[test]
    fn lines_too_large_for_one_batch_are_a_mismatch() {
        let was = input(&["a", "b"]);
        let long = "x".repeat(BATCH_BYTES_MAX / 2);
        let mismatch = compare(&[batch_metadata(0, &was)], 0, &input(&[&long, &long]));
        assert_eq!(mismatch.expect("both differ").first_difference(&written(&was)), 0);
    }

    #[test]
    fn a_key_is_compared_too() {
        let was = input(&["a", "b"]);
        let mut is = was.clone();
        is[1].key = Some(Bytes::new());
        let mismatch = compare(&[batch_metadata(0, &was)], 0, &is).expect("an empty key is not none");
        assert_eq!(mismatch.first_difference(&written(&was)), 1);
    }
}

//! Checks that the input of a rerun is unchanged, using the digests of the producer's newest batches.
//!
//! The sequence number of a record is its position in the input, so a rerun with a different input would silently
//! resume in the middle of that input. The brokers keep the digests of a producer's newest batches, also after a trim.
//! This module builds the same batches from the input, and compares the digests.

use std::{collections::VecDeque, ops::Range};

use crate::protocol::{
    BatchMetadata, Epoch, ProducerId, ProducerInfo, Sequence,
    batch::{Batch, BatchBuilder, Record},
    limits::BATCH_BYTES_MAX,
};

/// Compares the input of a rerun with the newest batches that its producer wrote. Timestamps are not compared.
///
/// [`Client::append_once`](crate::Client::append_once) uses it. Use it directly if a program reads its input
/// asynchronously, and uses the position of each record in the input as its sequence number.
#[derive(Debug)]
pub struct ResumeVerifier {
    /// The batches that remain to be compared. They are ascending and do not overlap.
    unverified_batches: VecDeque<BatchMetadata>,
    /// The input records from the start of the first batch up to, not including, `next_sequence`.
    input_records: Vec<Record>,
    /// Sequence number of the next record that [`push_and_verify`](Self::push_and_verify) expects.
    next_sequence: Sequence,
}

/// A written batch whose digest does not match the corresponding input records.
#[derive(Debug, PartialEq, Eq)]
pub struct BatchMismatch {
    /// The batch that was written.
    pub batch: BatchMetadata,
    /// The input records with the same sequence numbers.
    pub records: Vec<Record>,
}

impl ResumeVerifier {
    /// Creates a verifier for the input records from the sequence number `from` on.
    ///
    /// # Errors
    ///
    /// Returns a range of sequence numbers that the producer has aborted, or has used for its last transactions. The
    /// input records at those positions were not written and never can be, so the input cannot be resumed.
    pub fn new(producer: &ProducerInfo, from: Sequence) -> Result<Self, Range<Sequence>> {
        match sequences_without_records(producer) {
            Some(range) => Err(range),
            None => Ok(Self::from_batches(&producer.batches, from)),
        }
    }

    fn from_batches(unverified_batches: &[BatchMetadata], from: Sequence) -> Self {
        let unverified_batches =
            unverified_batches.iter().filter(|batch| batch.first >= from).copied().collect();
        Self { unverified_batches, input_records: Vec::new(), next_sequence: from }
    }

    /// Adds the next input record, and compares the batch if this record completes it.
    ///
    /// # Errors
    ///
    /// Returns the mismatch if the completed batch differs. The next call continues with the following batch.
    pub fn push_and_verify(&mut self, input_record: Record) -> Result<(), BatchMismatch> {
        let sequence = self.next_sequence;
        self.next_sequence = sequence.plus(1);
        let Some(&batch) = self.unverified_batches.front().filter(|batch| batch.first <= sequence) else {
            return Ok(());
        };

        self.input_records.push(input_record);
        if self.input_records.len() < batch.count as usize {
            return Ok(());
        }

        let records = std::mem::take(&mut self.input_records);
        self.unverified_batches.pop_front();
        if digest(&records) == Some(batch.digest) { Ok(()) } else { Err(BatchMismatch { batch, records }) }
    }
}

impl BatchMismatch {
    /// Returns whether the batch consists of `records`. Use it to try another encoding of the same input.
    #[must_use]
    pub fn batch_equals(&self, records: &[Record]) -> bool {
        digest(records) == Some(self.batch.digest)
    }
}

/// Returns sequence numbers of a producer that may have no records: aborted, staged or unknown ones, or those of
/// transactions after its last batch. A writer that counts its input by sequence numbers would skip these positions.
fn sequences_without_records(producer: &ProducerInfo) -> Option<Range<Sequence>> {
    if let Some(&(first, end)) = producer.aborted.first().or(producer.in_doubt.as_ref()) {
        return Some(first..end);
    }
    let batches_end =
        producer.batches.last().map_or(Sequence(0), |batch| batch.first.plus(batch.count.into()));
    // The brokers forget the batches of a retired producer.
    (batches_end < producer.next && !producer.retired).then_some(batches_end..producer.next)
}

/// Returns the digest of a batch of these records, or `None` if they do not form a batch.
fn digest(records: &[Record]) -> Option<[u8; 16]> {
    let mut builder = BatchBuilder::with_limits(records.len(), BATCH_BYTES_MAX);
    // The digest excludes the timestamps, but records whose timestamps are far apart do not fit in one batch.
    records.iter().try_for_each(|record| builder.push(&record.clone().with_timestamp(0))).ok()?;
    let bytes = (!builder.is_empty()).then(|| builder.seal(ProducerId(0), Epoch(0), Sequence(0)))?;
    Batch::parse_trusted(bytes).ok().map(|batch| batch.digest())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Offset;

    fn records_from_words(words: &[&str]) -> Vec<Record> {
        words.iter().map(|word| Record::new(word.to_string())).collect()
    }

    /// Returns the metadata of a batch of these records that starts at the sequence number `first`.
    fn batch_metadata(first: u64, records: &[Record]) -> BatchMetadata {
        BatchMetadata {
            outcome: crate::SequenceOutcome::Committed { offset: None, epoch: None },
            first: Sequence(first),
            count: u32::try_from(records.len()).unwrap(),
            offset: Offset(1000 + first),
            epoch: Epoch(1),
            digest: digest(records).unwrap(),
        }
    }

    /// Checks `records` against `batches`, and returns the first mismatch, if any.
    fn first_mismatch(batches: &[BatchMetadata], from: u64, records: &[Record]) -> Option<BatchMismatch> {
        let mut verifier = ResumeVerifier::from_batches(batches, Sequence(from));
        records[from as usize..].iter().find_map(|record| verifier.push_and_verify(record.clone()).err())
    }

    #[test]
    fn the_same_input_passes_from_any_point() {
        let records = records_from_words(&["a", "b", "c", "d", "e", "f"]);
        let batches = [batch_metadata(1, &records[1..3]), batch_metadata(3, &records[3..6])];
        for from in [0, 1, 2, 3, 5] {
            assert_eq!(first_mismatch(&batches, from, &records), None, "from {from}");
        }
    }

    #[test]
    fn the_first_batch_that_differs_is_found() {
        let was = records_from_words(&["a", "b", "c", "d", "e", "f"]);
        let batches = [batch_metadata(1, &was[1..3]), batch_metadata(3, &was[3..6])];
        let mismatch =
            first_mismatch(&batches, 0, &records_from_words(&["x", "b", "c", "d", "E", "F"])).unwrap();
        assert_eq!(mismatch.batch, batches[1], "record 0 is older than the retained batches");
        assert!(mismatch.batch_equals(&was[3..6]) && !mismatch.batch_equals(&[]));
    }

    #[test]
    fn records_too_large_for_one_batch_are_a_mismatch() {
        let long = "x".repeat(BATCH_BYTES_MAX / 2);
        assert!(
            first_mismatch(
                &[batch_metadata(0, &records_from_words(&["a", "b"]))],
                0,
                &records_from_words(&[&long, &long])
            )
            .is_some()
        );
    }

    #[test]
    fn an_empty_key_differs_from_no_key() {
        let was = records_from_words(&["a"]);
        assert!(first_mismatch(&[batch_metadata(0, &was)], 0, &[was[0].clone().with_key("")]).is_some());
    }
}

//! Compares input records with written records, ignoring whether the last line of a run had its newline.
//!
//! The library's `ResumeVerifier` finds a batch that differs from the input. The caller then reads that batch from the
//! log to find the first record that differs.

use sequor_client::{BatchMismatch, Record};

use crate::records::framing::{is_partial_line, mark_partial_line};

/// Returns whether the input differs from the batch only in the partial-line marker of its last record. Only the last
/// line of a batch can lack its newline, and it may have gained or lost it since it was written.
pub(crate) fn differs_only_in_line_end(mismatch: &BatchMismatch) -> bool {
    let mut records = mismatch.records.clone();
    let last = records.pop().map(|last| {
        if is_partial_line(&last) { Record { headers: Vec::new(), ..last } } else { mark_partial_line(last) }
    });
    records.extend(last);
    mismatch.batch_equals(&records)
}

/// Returns the index of the first input record that differs from `written`.
pub(crate) fn first_mismatch_index(input_records: &[Record], written: &[Record]) -> usize {
    input_records.iter().zip(written).take_while(|(input, record)| eq_ignoring_newline(input, record)).count()
}

/// Returns whether an input record equals a written record, ignoring a missing newline.
pub(crate) fn eq_ignoring_newline(input_record: &Record, written: &Record) -> bool {
    let has_own_headers = written.headers.len() > usize::from(is_partial_line(written));
    (&input_record.topic, &input_record.key, &input_record.value)
        == (&written.topic, &written.key, &written.value)
        && !has_own_headers
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{
        BatchMetadata, Epoch, Offset, ProducerId, Sequence,
        batch::{Batch, BatchBuilder},
        limits::BATCH_BYTES_MAX,
    };

    use super::*;

    #[test]
    fn a_newline_that_was_added_later_is_no_difference() {
        let written = [Record::new("a"), mark_partial_line(Record::new("b"))];
        let mut builder = BatchBuilder::with_limits(2, BATCH_BYTES_MAX);
        written.iter().try_for_each(|record| builder.push(record)).unwrap();

        let digest =
            Batch::parse_trusted(builder.seal(ProducerId(0), Epoch(0), Sequence(0))).unwrap().digest();
        let batch = BatchMetadata {
            first: Sequence(0),
            count: 2,
            offset: Offset(0),
            epoch: Epoch(1),
            digest,
            outcome: sequor_client::SequenceOutcome::Committed { offset: None, epoch: None },
        };
        for (last_line, is_same, difference) in [("b", true, 2), ("bc", false, 1)] {
            let mismatch = BatchMismatch { batch, records: vec![Record::new("a"), Record::new(last_line)] };
            assert_eq!(differs_only_in_line_end(&mismatch), is_same, "{last_line}");
            assert_eq!(first_mismatch_index(&mismatch.records, &written), difference, "{last_line}");
        }
    }
}

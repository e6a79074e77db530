//! The content of the records that clients write. It depends only on the producer's name and the sequence number, so
//! the checkers need no copy of it.
//!
//! Producers whose names start with [`IDENTICAL_RECORDS_PREFIX`] write identical records, like heartbeats. For them,
//! only the epoch shows which client wrote a record.

use std::fmt;

use bytes::Bytes;
use sequor_client::{Header, Record};
use sequor_protocol::{Offset, Sequence, batch::Batch};

use super::topic_workload::TOPICS;
use crate::{
    checks::invariants::InvariantViolation,
    consistency_check::{BatchSummary, RecordDigest},
};

/// Prefix for the names of producers whose records are all the same.
pub(crate) const IDENTICAL_RECORDS_PREFIX: &str = "tick";
/// Prefix for the names of producers whose records are large.
pub(crate) const BULK_RECORDS_PREFIX: &str = "bulk";
/// The additional padding of a large record, in bytes.
const BULK_PADDING_BYTES: usize = 16 << 10;
/// Number of consecutive records that either all have a topic, or all have none. It allows for the largest batch.
const TOPIC_BLOCK_RECORDS: u64 = 256;
/// Number of consecutive records that have the same topic.
const TOPIC_RUN_RECORDS: u64 = 32;

/// Returns the record of a producer at a sequence number. Some records have a key. Some of those have no value, and
/// some have a header.
pub(crate) fn record(producer: &str, sequence: Sequence) -> Record {
    let topic = topic(producer, sequence).map(Into::into);
    let sequence = content_seed(producer, sequence);
    let value =
        || (format!("{producer}/{sequence}/") + &".".repeat(value_padding_len(producer, sequence))).into();
    Record {
        timestamp: timestamp(sequence),
        key: has_key(sequence).then(|| Bytes::copy_from_slice(&key(sequence))),
        headers: has_header(sequence).then(header).into_iter().collect(),
        value: has_value(sequence).then(value),
        topic,
    }
}

/// Returns the topic of a record. Half of the records have one, but no large record does.
fn topic(producer: &str, Sequence(sequence): Sequence) -> Option<&'static str> {
    let salt = u64::from(crc32fast::hash(producer.as_bytes()));
    let has_topic = (salt + sequence / TOPIC_BLOCK_RECORDS).is_multiple_of(2);
    let (name, _) = TOPICS[(salt + sequence / TOPIC_RUN_RECORDS) as usize % TOPICS.len()];
    (has_topic && !producer.starts_with(BULK_RECORDS_PREFIX)).then_some(name)
}

/// Returns the number from which a record's content is derived: its sequence number, or a constant if the producer
/// writes identical records.
fn content_seed(producer: &str, sequence: Sequence) -> Sequence {
    if producer.starts_with(IDENTICAL_RECORDS_PREFIX) { Sequence(0) } else { sequence }
}

fn timestamp(sequence: Sequence) -> i64 {
    i64::try_from(sequence.0).expect("a run is short") * 3 - 1000
}

fn has_key(sequence: Sequence) -> bool {
    sequence.0 % 3 == 1
}

fn key(sequence: Sequence) -> [u8; 2] {
    [b'k', sequence.0.to_le_bytes()[0] % 16]
}

/// Returns whether the record at this sequence number has a value. Records without a key always have one.
fn has_value(sequence: Sequence) -> bool {
    sequence.0 % 21 != 10
}

fn has_header(sequence: Sequence) -> bool {
    sequence.0 % 16 == 5
}

fn header() -> Header {
    Header { name: Bytes::from_static(b"about"), value: Some(Bytes::from_static(b"nothing")) }
}

/// Returns the length of the padding. It varies, so that the sizes of batches and blocks vary too.
fn value_padding_len(producer: &str, sequence: Sequence) -> usize {
    let bulk = if producer.starts_with(BULK_RECORDS_PREFIX) { BULK_PADDING_BYTES } else { 0 };
    bulk + usize::try_from((sequence.0.wrapping_mul(2_654_435_761) >> 7) % 90).expect("below 90")
}

/// Returns the digest of this record, including its topic.
pub(crate) fn digest(producer: &str, sequence: Sequence, record: &Record) -> RecordDigest {
    let topic = record.topic.as_deref().map(|topic| RecordDigest::of_record(topic, sequence.0, None, None));
    RecordDigest::of_record(producer, sequence.0, record.key.as_deref(), record.value.as_deref())
        + topic.unwrap_or_default()
}

/// Validates a batch from a log and returns its summary, without the first `skip` records.
///
/// # Errors
/// Fails if a record differs from what its producer sent.
pub(crate) fn validate_and_summarize_batch(
    producer: &str,
    base: Offset,
    batch: &Batch,
    skip: u32,
) -> Result<BatchSummary, InvariantViolation> {
    let first = batch.first_sequence().plus(skip.into());
    let mut summary = BatchSummary {
        offset: base.plus(skip.into()).0,
        producer: producer.to_owned(),
        epoch: batch.epoch().0,
        first: first.0,
        count: 0,
        digest: RecordDigest::default(),
    };

    let unreadable =
        |cause: &dyn fmt::Display| InvariantViolation(format!("{producer}/{first} cannot be read: {cause}"));
    let decompressed = batch.decompressed().map_err(|error| unreadable(&error))?;
    for (at, record) in (0..).zip(decompressed.records().skip(skip as usize)) {
        let sequence = first.plus(at);
        let record = record.map_err(|error| unreadable(&error))?;
        if !is_expected_record(&record, producer, sequence) {
            return Err(InvariantViolation(format!("{producer}/{sequence} differs from what was sent")));
        }
        summary.digest = summary.digest + digest(producer, sequence, &record);
        summary.count += 1;
    }
    Ok(summary)
}

/// Returns whether this is the record that [`record`] generates, except for its topic, which the digest covers. Does
/// not build that record, because this check runs more often than any other.
fn is_expected_record(record: &Record, producer: &str, sequence: Sequence) -> bool {
    let sequence = content_seed(producer, sequence);
    let key = key(sequence);
    let headers = usize::from(has_header(sequence));
    record.timestamp == timestamp(sequence)
        && record.key.as_deref() == has_key(sequence).then_some(&key[..])
        && record.headers.len() == headers
        && record.headers.iter().all(|found| *found == header())
        && record.value.is_some() == has_value(sequence)
        && record.value.as_deref().is_none_or(|value| is_expected_value(value, producer, sequence))
}

fn is_expected_value(value: &[u8], producer: &str, sequence: Sequence) -> bool {
    let matches = || {
        let value = value.strip_prefix(producer.as_bytes())?.strip_prefix(b"/")?;
        let digits = value.iter().position(|byte| *byte == b'/')?;
        let number = &value[..digits];
        let dots = &value[digits + 1..];
        let is_plain = number == b"0" || number.first().is_some_and(|digit| (b'1'..=b'9').contains(digit));
        let number: u64 = std::str::from_utf8(number).ok()?.parse().ok()?;
        let is_padded =
            dots.len() == value_padding_len(producer, sequence) && dots.iter().all(|dot| *dot == b'.');
        Some(is_plain && number == sequence.0 && is_padded)
    };
    matches().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_generated_record_passes_validation() {
        for sequence in (0..2_000).map(Sequence) {
            let generated = record("a/1", sequence);
            let is = |other: &Record| is_expected_record(other, "a/1", sequence);
            assert!(is(&generated) && !is_expected_record(&generated, "a/1", sequence.plus(1)));
            assert!(!is(&Record { timestamp: generated.timestamp + 1, ..generated.clone() }));
            assert!(!is(&Record { headers: vec![Header::default()], ..generated.clone() }));

            let key = generated.key.is_none().then(Bytes::new);
            assert!(!is(&Record { key, ..generated.clone() }));
            let Some(value) = &generated.value else {
                assert!(!is(&Record { value: Some(Bytes::new()), ..generated.clone() }));
                continue;
            };

            assert!(
                !is_expected_record(&generated, "a", sequence)
                    && !is(&Record { value: None, ..generated.clone() })
            );

            for at in 0..value.len() {
                let mut other = value.to_vec();
                other[at] ^= 1;
                assert!(!is_expected_value(&other, "a/1", sequence), "{sequence}: byte {at} is changed");
            }
            assert!(!is_expected_value(&value[..value.len() - 1], "a/1", sequence));
        }

        assert!(
            is_expected_record(
                &record(IDENTICAL_RECORDS_PREFIX, Sequence(7)),
                IDENTICAL_RECORDS_PREFIX,
                Sequence(8)
            ),
            "these are all equal"
        );
        assert!(
            !is_expected_value(b"a/00/", "a", Sequence(0)) && !is_expected_value(b"a/+0/", "a", Sequence(0))
        );
    }
}

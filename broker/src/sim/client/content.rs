//! The content of the records that clients write. It depends only on the name of the producer and the
//! sequence number, so the judges need no copy of it.
//!
//! All records of the producers under [`TICKS`] are the same, like heartbeats. There, only the epoch shows
//! who wrote a record.

use std::fmt;

use bytes::Bytes;
use sequor_protocol::batch::Batch;
use sequor_protocol::{Offset, Sequence};
use sequor_client::{Header, Record};

use crate::sim::checks::judge::Violation;
use crate::history::{Digest, Run};

/// Prefix for the names of producers whose records are all the same.
pub(in crate::sim) const TICKS: &str = "tick";

/// The record of a producer at a sequence number. Some records have a key. Some of those have no value, and
/// some have a header.
pub(in crate::sim) fn record(producer: &str, sequence: Sequence) -> Record {
    let sequence = variant(producer, sequence);
    let padding = padding(sequence);
    let value = || format!("{producer}/{sequence}/{:.<padding$}", "").into();
    Record {
        timestamp: timestamp(sequence),
        key: has_key(sequence).then(|| Bytes::copy_from_slice(&key(sequence))),
        headers: has_header(sequence).then(header).into_iter().collect(),
        value: has_value(sequence).then(value),
    }
}

/// The number that decides the content of the record.
fn variant(producer: &str, sequence: Sequence) -> Sequence {
    if producer.starts_with(TICKS) { Sequence(0) } else { sequence }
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

/// Only a record with a key may have no value.
fn has_value(sequence: Sequence) -> bool {
    sequence.0 % 21 != 10
}

fn has_header(sequence: Sequence) -> bool {
    sequence.0 % 16 == 5
}

fn header() -> Header {
    Header { name: Bytes::from_static(b"about"), value: Bytes::from_static(b"nothing") }
}

/// Length of the padding. It varies, so that the sizes of batches and blocks vary too.
fn padding(sequence: Sequence) -> usize {
    usize::try_from((sequence.0.wrapping_mul(2_654_435_761) >> 7) % 90).expect("below 90")
}

/// The digest of this record.
pub(in crate::sim) fn digest(producer: &str, sequence: Sequence, record: &Record) -> Digest {
    Digest::of_record(producer, sequence.0, record.key.as_deref(), record.value.as_deref())
}

/// Converts a batch from a log to a run, without the first `skip` records.
///
/// # Errors
/// If a record differs from what its producer sent.
pub(in crate::sim) fn run(producer: &str, base: Offset, batch: &Batch, skip: u32) -> Result<Run, Violation> {
    let first = batch.first_sequence().plus(skip.into());
    let mut run = Run {
        offset: base.plus(skip.into()).0,
        producer: producer.to_owned(),
        epoch: batch.epoch().0,
        first: first.0,
        count: 0,
        digest: Digest::default(),
    };
    let unreadable =
        |cause: &dyn fmt::Display| Violation(format!("{producer}/{first} cannot be read: {cause}"));
    let unpacked = batch.unpacked().map_err(|error| unreadable(&error))?;
    for (at, record) in (0..).zip(unpacked.records().skip(skip as usize)) {
        let (sequence, record) = (first.plus(at), record.map_err(|error| unreadable(&error))?);
        if !is_content(&record, producer, sequence) {
            return Err(Violation(format!("{producer}/{sequence} holds something else than was sent")));
        }
        run.digest = run.digest + digest(producer, sequence, &record);
        run.count += 1;
    }
    Ok(run)
}

/// Whether this is the record that [`record`] makes. Does not build that record, because this check runs more
/// often than any other.
fn is_content(record: &Record, producer: &str, sequence: Sequence) -> bool {
    let sequence = variant(producer, sequence);
    let (key, headers) = (key(sequence), usize::from(has_header(sequence)));
    record.timestamp == timestamp(sequence)
        && record.key.as_deref() == has_key(sequence).then_some(&key[..])
        && record.headers.len() == headers
        && record.headers.iter().all(|found| *found == header())
        && record.value.is_some() == has_value(sequence)
        && record.value.as_deref().is_none_or(|value| is_value(value, producer, sequence))
}

fn is_value(value: &[u8], producer: &str, sequence: Sequence) -> bool {
    let matches = || {
        let value = value.strip_prefix(producer.as_bytes())?.strip_prefix(b"/")?;
        let digits = value.iter().position(|byte| *byte == b'/')?;
        let (number, dots) = (&value[..digits], &value[digits + 1..]);
        let is_plain = number == b"0" || number.first().is_some_and(|digit| (b'1'..=b'9').contains(digit));
        let number: u64 = std::str::from_utf8(number).ok()?.parse().ok()?;
        let is_padded = dots.len() == padding(sequence) && dots.iter().all(|dot| *dot == b'.');
        Some(is_plain && number == sequence.0 && is_padded)
    };
    matches().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_made_is_taken_for_content() {
        for sequence in (0..2_000).map(Sequence) {
            let made = record("a/1", sequence);
            let is = |other: &Record| is_content(other, "a/1", sequence);
            assert!(is(&made) && !is_content(&made, "a/1", sequence.plus(1)));
            assert!(!is(&Record { timestamp: made.timestamp + 1, ..made.clone() }));
            assert!(!is(&Record { headers: vec![Header::default()], ..made.clone() }));
            let key = made.key.is_none().then(Bytes::new);
            assert!(!is(&Record { key, ..made.clone() }));
            let Some(value) = &made.value else {
                assert!(!is(&Record { value: Some(Bytes::new()), ..made.clone() }));
                continue;
            };
            assert!(!is_content(&made, "a", sequence) && !is(&Record { value: None, ..made.clone() }));
            for at in 0..value.len() {
                let mut other = value.to_vec();
                other[at] ^= 1;
                assert!(!is_value(&other, "a/1", sequence), "{sequence}: byte {at} is another one");
            }
            assert!(!is_value(&value[..value.len() - 1], "a/1", sequence));
        }
        assert!(is_content(&record(TICKS, Sequence(7)), TICKS, Sequence(8)), "these are all equal");
        assert!(!is_value(b"a/00/", "a", Sequence(0)) && !is_value(b"a/+0/", "a", Sequence(0)));
    }
}

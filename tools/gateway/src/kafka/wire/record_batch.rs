//! Converts Kafka's record batches (message format 2, KIP-98) to sequor's. `record_encoder.rs` is the reverse.
//!
//! ```text
//!    0  base offset i64       8  length i32           12  leader epoch i32     16  magic i8 = 2
//!   17  CRC-32C of the rest  21  attributes i16       23  last offset delta i32
//!   27  base timestamp i64   35  max timestamp i64    43  producer id i64      51  producer epoch i16
//!   53  base sequence i32    57  record count i32     61  records, which may be compressed
//!
//!   record: length, attributes i8, timestamp delta, offset delta, key, value, header count, (name, value)*
//! ```
//!
//! The integers of a record are zigzag varints. A byte array starts with its length, which is -1 for null.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use kafka_protocol::ResponseError;
use prost::encoding::decode_varint;
use sequor_client::{
    CompressionCodec, Header, Record,
    protocol::{
        Epoch, ProducerId, Sequence,
        batch::{Batch, BatchBuilder, BatchPushError},
        limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, DECOMPRESSED_BYTES_MAX},
    },
};

use super::{
    compression::decompress,
    error::{KafkaError, Result},
};

/// How far a record's timestamp may be ahead of the clock, in milliseconds. Kafka 4 has the same default.
pub(in crate::kafka) const TIMESTAMP_AHEAD_MS_MAX: i64 = 3_600_000;

pub(super) const HEADER_BYTES: usize = 61;
/// The offset of the first byte that the length field counts.
pub(super) const LENGTH_END: usize = 12;
/// The offset of the first byte that the CRC covers.
pub(super) const CRC_END: usize = 21;
const PRODUCER_ID_OFFSET: usize = 43;
pub(super) const MAGIC: u8 = 2;
const CODEC_MASK: i16 = 0x07;
pub(super) const LOG_APPEND_TIME_FLAG: i16 = 0x08;
const TRANSACTIONAL_FLAG: i16 = 0x10;
const CONTROL_FLAG: i16 = 0x20;
/// An uncompressed batch of this many bytes is compressed too. That costs less than replicating and syncing it whole.
const COMPRESSION_BYTES_MIN: usize = 64 << 10;
/// Maximum number of records that the error of a batch names.
const RECORD_ERRORS_MAX: usize = 16;
/// Maximum size of the decompressed records in bytes. Kafka's encoding of a record can be larger than sequor's.
const RECORDS_BYTES_MAX: usize = DECOMPRESSED_BYTES_MAX + BATCH_BYTES_MAX;

/// The producer of a batch and the batch's first sequence number, if the producer is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kafka) struct ProducerSequence {
    pub(in crate::kafka) producer_id: i64,
    pub(in crate::kafka) epoch: i16,
    pub(in crate::kafka) sequence: i32,
    pub(in crate::kafka) is_transactional: bool,
}

/// The values of `message.timestamp.type` (KIP-32).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::kafka) enum TimestampType {
    #[default]
    CreateTime,
    /// The gateway replaces the timestamps. The digest of a batch omits them, so a retry is still deduplicated.
    LogAppendTime,
}

/// The settings of a topic that apply to each batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::kafka) struct BatchRules {
    /// `max.message.bytes`: the maximum size of a batch as the client has sent it.
    pub(in crate::kafka) bytes_max: Option<usize>,
    pub(in crate::kafka) timestamp_type: TimestampType,
    /// Whether `cleanup.policy` includes `compact`.
    pub(in crate::kafka) requires_keys: bool,
}

pub(super) fn too_large_error() -> KafkaError {
    let text = format!(
        "a batch has at most {BATCH_RECORDS_MAX} records and {BATCH_BYTES_MAX} bytes, whatever max.message.bytes is. \
         If the producer compresses it, it may expand to {DECOMPRESSED_BYTES_MAX} bytes, but no record beyond \
         {BATCH_BYTES_MAX}: send smaller batches or records"
    );
    KafkaError::new(ResponseError::MessageTooLarge, text)
}

fn invalid_batch_error(text: impl Into<String>) -> KafkaError {
    KafkaError::new(ResponseError::InvalidRecord, text)
}

/// Returns the producer of a batch without validating the batch, or `None` if the producer is not idempotent.
pub(in crate::kafka) fn peek_producer_sequence(batch: &[u8]) -> Option<ProducerSequence> {
    let mut fields = batch.get(PRODUCER_ID_OFFSET..HEADER_BYTES)?;
    let producer_id = fields.get_i64();
    let epoch = fields.get_i16();
    let sequence = fields.get_i32();
    let is_transactional = (&batch[CRC_END..]).get_i16() & TRANSACTIONAL_FLAG != 0;
    (producer_id >= 0).then_some(ProducerSequence { producer_id, epoch, sequence, is_transactional })
}

/// Converts the batch that a client has sent to a topic. `now_ms` is the wall-clock time. The result has no producer
/// yet. If the client has used any codec, or if the batch is large, the result is compressed with Zstandard.
///
/// # Errors
/// Returns `CorruptMessage` for a wrong checksum, `MessageTooLarge` if the batch exceeds the limit of `rules` or
/// sequor's, `InvalidTimestamp` for a record from the future, and `InvalidRecord` for any other invalid batch.
pub(in crate::kafka) fn decode(
    mut batch: Bytes,
    topic: Arc<str>,
    rules: BatchRules,
    now_ms: i64,
) -> Result<Batch> {
    let total_bytes = batch.len();
    if let Some(limit) = rules.bytes_max.filter(|limit| total_bytes > *limit) {
        let text = format!("the batch has {total_bytes} bytes, and the topic's max.message.bytes is {limit}");
        return Err(KafkaError::new(ResponseError::MessageTooLarge, text));
    }
    if total_bytes < HEADER_BYTES || batch[16] != MAGIC {
        return Err(invalid_batch_error("expected a record batch in message format 2"));
    }

    let checksum = crc32c::crc32c(&batch[CRC_END..]);
    let producer = peek_producer_sequence(&batch);
    let _base_offset = batch.get_i64();
    let length = batch.get_u32();
    let _leader_epoch = batch.get_i32();
    let _magic = batch.get_u8();
    if length as usize != total_bytes - LENGTH_END {
        return Err(invalid_batch_error("expected exactly one record batch for the partition"));
    }
    if batch.get_u32() != checksum {
        return Err(KafkaError::new(ResponseError::CorruptMessage, "the checksum of the batch is wrong"));
    }

    let attributes = batch.get_i16();
    let last_offset_delta = batch.get_i32();
    let base_timestamp = batch.get_i64();
    let _max_timestamp = batch.get_i64();
    let _producer_id = batch.get_i64();
    let _epoch = batch.get_i16();
    let _sequence = batch.get_i32();
    let count = batch.get_i32();
    if attributes & CONTROL_FLAG != 0 || attributes & TRANSACTIONAL_FLAG != 0 && producer.is_none() {
        return Err(invalid_batch_error(
            "the batch is a control batch, or is transactional without a producer id",
        ));
    }

    if count < 1
        || last_offset_delta != count - 1
        || producer.is_some_and(|it| it.epoch < 0 || it.sequence < 0)
    {
        return Err(invalid_batch_error(
            "the record count, epoch or sequence number of the batch is invalid",
        ));
    }

    let codec = attributes & CODEC_MASK;
    let records = decompress(codec, batch, RECORDS_BYTES_MAX)?;
    let builder = match (codec, records.len()) {
        (0, ..COMPRESSION_BYTES_MIN) => BatchBuilder::new(),
        (0, _) => BatchBuilder::new().with_codec(CompressionCodec::Zstd),
        _ => BatchBuilder::for_large_compressed_batch(),
    };
    let expected_bytes = records.len().min(DECOMPRESSED_BYTES_MAX) + topic.len();
    let mut builder = builder.with_topic(Some(topic));
    builder.reserve(expected_bytes);
    let mut rest = &records[..];
    let mut without_key = Vec::new();
    for index in 0..count {
        let malformed = || invalid_batch_error(format!("record {index} is malformed"));
        let body = take_nullable_bytes(&mut rest).flatten().ok_or_else(malformed)?;
        // This also bounds the memory for the record's headers.
        if body.len() > BATCH_BYTES_MAX {
            return Err(too_large_error());
        }
        let record = parse_record(body).ok_or_else(malformed)?;
        if rules.requires_keys && record.key.is_none() && without_key.len() < RECORD_ERRORS_MAX {
            without_key.push(index);
        }
        let timestamp = match rules.timestamp_type {
            TimestampType::CreateTime => base_timestamp.wrapping_add(record.timestamp_delta),
            TimestampType::LogAppendTime => now_ms,
        };
        if timestamp > now_ms + TIMESTAMP_AHEAD_MS_MAX {
            let text =
                format!("the timestamp {timestamp} of record {index} is more than an hour in the future");
            return Err(KafkaError::new(ResponseError::InvalidTimestamp, text));
        }

        record.push_to(&mut builder, timestamp, &records).map_err(|_| too_large_error())?;
    }

    if !rest.is_empty() {
        return Err(invalid_batch_error("the batch has more records than its header says"));
    }
    if !without_key.is_empty() {
        let error = invalid_batch_error("each record of a compacted topic needs a key");
        return Err(KafkaError { record_indexes: without_key, ..error });
    }
    Batch::parse_trusted(builder.seal(ProducerId(0), Epoch(0), Sequence(0))).map_err(|_| too_large_error())
}

/// A record in a client's batch.
struct KafkaRecord<'a> {
    timestamp_delta: i64,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    /// The names and values.
    headers: Vec<(&'a [u8], Option<&'a [u8]>)>,
}

impl KafkaRecord<'_> {
    /// Adds the record to a batch. `source` is the buffer that it borrows from.
    fn push_to(
        &self,
        batch: &mut BatchBuilder,
        timestamp: i64,
        source: &Bytes,
    ) -> Result<(), BatchPushError> {
        if let (Some(value), []) = (self.value, &self.headers[..]) {
            return batch.push_value(self.key, value, timestamp);
        }

        let share = |part| source.slice_ref(part);
        batch.push(&Record {
            timestamp,
            key: self.key.map(share),
            headers: self
                .headers
                .iter()
                .map(|&(name, value)| Header { name: share(name), value: value.map(share) })
                .collect(),
            value: self.value.map(share),
            topic: batch.topic().cloned(),
        })
    }
}

fn parse_record(mut body: &[u8]) -> Option<KafkaRecord<'_>> {
    let body = &mut body;
    let _attributes = body.try_get_u8().ok()?;
    let timestamp_delta = take_varint(body)?;
    let _offset_delta = take_varint(body)?;
    let key = take_nullable_bytes(body)?;
    let value = take_nullable_bytes(body)?;
    let count = usize::try_from(take_varint(body)?).ok()?;
    let mut headers = Vec::new();
    for _ in 0..count {
        headers.push((take_nullable_bytes(body)??, take_nullable_bytes(body)?));
    }
    body.is_empty().then_some(KafkaRecord { timestamp_delta, key, value, headers })
}

#[inline(always)]
fn take_varint(rest: &mut &[u8]) -> Option<i64> {
    decode_varint(rest).ok().map(|zigzag| (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}

/// Returns `None` if the array is malformed, and `Some(None)` if it is null.
#[inline(always)]
fn take_nullable_bytes<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_varint(rest)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::Offset;

    use super::{super::record_encoder::RecordEncoder, *};

    fn seal(builder: BatchBuilder) -> Batch {
        Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap()
    }

    fn to_kafka(records: &[Record]) -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        let mut encoder = RecordEncoder::default();
        records.iter().for_each(|record| builder.push(record).unwrap());
        encoder.extend(Offset(7), seal(builder).records().into_borrowed().map(Result::unwrap), usize::MAX);
        encoder.finish().into()
    }

    fn from_kafka(batch: Vec<u8>) -> Result<Vec<Record>, ResponseError> {
        let stored =
            decode(batch.into(), "t".into(), BatchRules::default(), 0).map_err(|error| error.code)?;
        let stored = stored.decompressed().unwrap();
        Ok(stored.records().map(|record| Record { topic: None, ..record.unwrap() }).collect())
    }

    fn sample_records() -> [Record; 4] {
        [
            Record::new("plain").with_timestamp(1000),
            Record::new("").with_key("").with_timestamp(5),
            Record {
                headers: vec![Header { name: "null".into(), value: None }],
                ..Record::tombstone("gone")
            },
            Record::new("x".repeat(200)).with_header("hop", "a").with_header("hop", "b").with_header("", ""),
        ]
    }

    #[test]
    fn records_survive_both_conversions() {
        assert_eq!(from_kafka(to_kafka(&sample_records())).unwrap(), sample_records());
    }

    #[test]
    fn a_record_may_have_a_large_key_and_many_headers() {
        let record = Record::new("x").with_key("k".repeat(100_000)).with_header("n".repeat(1000), "");
        let records = [(0..1000).fold(record, |record, _| record.with_header("attempt", "1"))];
        assert_eq!(from_kafka(to_kafka(&records)).unwrap(), records);
    }

    #[test]
    fn a_flipped_bit_and_a_future_timestamp_are_rejected() {
        let mut flipped = to_kafka(&sample_records());
        flipped[HEADER_BYTES + 8] ^= 1;
        assert_eq!(from_kafka(flipped), Err(ResponseError::CorruptMessage));
        let future = Record::new("x").with_timestamp(TIMESTAMP_AHEAD_MS_MAX + 1);
        assert_eq!(from_kafka(to_kafka(&[future])), Err(ResponseError::InvalidTimestamp));
    }
}

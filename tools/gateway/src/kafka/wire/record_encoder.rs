//! Encodes the records of a fetch response. `record_batch.rs` shows the format.
//!
//! A batch of the response spans many of sequor's batches, because each batch costs a header, and time in the client.

use bytes::{BufMut as _, Bytes};
use prost::encoding::encoded_len_varint;
use sequor_client::{Offset, RecordRef, protocol::limits::BATCH_RECORDS_MAX};

use super::record_batch::{CRC_END, HEADER_BYTES, LENGTH_END, LOG_APPEND_TIME_FLAG, MAGIC, TimestampType};

/// Builds the uncompressed batches of one partition.
#[derive(Debug, Default)]
pub(in crate::kafka) struct RecordEncoder {
    bytes: Vec<u8>,
    open_batch: Option<OpenBatch>,
    timestamp_type: TimestampType,
}

/// The last batch, whose header is not written yet.
#[derive(Clone, Copy, Debug)]
struct OpenBatch {
    /// The position of the header in the buffer.
    header_position: usize,
    first_offset: Offset,
    record_count: u32,
    base_timestamp: i64,
    max_timestamp: i64,
}

impl OpenBatch {
    /// Returns whether the batch can hold a record. A distant timestamp starts a new batch, so the deltas stay short.
    fn can_hold_record(&self, offset: Offset, timestamp: i64) -> bool {
        offset == self.first_offset.plus(self.record_count.into())
            && (self.record_count as usize) < BATCH_RECORDS_MAX
            && timestamp.abs_diff(self.base_timestamp) <= i32::MAX as u64
            // Sarama adds the deltas to the year 1 if the base is negative.
            && (timestamp < 0) == (self.base_timestamp < 0)
    }
}

impl RecordEncoder {
    pub(in crate::kafka) fn new(timestamp_type: TimestampType) -> Self {
        Self { timestamp_type, ..Self::default() }
    }

    /// Returns the size of the batches in bytes.
    pub(in crate::kafka) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(in crate::kafka) fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Adds records with consecutive offsets while the size stays within `limit` bytes. Returns the next offset.
    pub(in crate::kafka) fn extend<'a>(
        &mut self,
        first: Offset,
        records: impl Iterator<Item = RecordRef<'a>>,
        limit: usize,
    ) -> Offset {
        let mut next = first;
        for record in records {
            let len = self.bytes.len();
            let open = self.open_batch;
            self.push(next, &record);
            if self.bytes.len() > limit {
                self.bytes.truncate(len);
                self.open_batch = open;
                break;
            }
            next = next.plus(1);
        }
        next
    }

    pub(in crate::kafka) fn finish(mut self) -> Bytes {
        self.close_batch();
        self.bytes.into()
    }

    fn push(&mut self, offset: Offset, record: &RecordRef<'_>) {
        let timestamp = record.timestamp;
        // With `LogAppendTime`, clients give all records of a batch its highest timestamp.
        let can_hold = |batch: OpenBatch| {
            batch.can_hold_record(offset, timestamp)
                && (self.timestamp_type == TimestampType::CreateTime || timestamp == batch.base_timestamp)
        };
        if !self.open_batch.is_some_and(can_hold) {
            self.close_batch();
        }

        let batch = self.open_batch.get_or_insert_with(|| {
            let header_position = self.bytes.len();
            self.bytes.put_bytes(0, HEADER_BYTES);
            OpenBatch {
                header_position,
                first_offset: offset,
                record_count: 0,
                base_timestamp: timestamp,
                max_timestamp: timestamp,
            }
        });
        put_record(&mut self.bytes, record, timestamp - batch.base_timestamp, batch.record_count.into());
        batch.record_count += 1;
        batch.max_timestamp = batch.max_timestamp.max(timestamp);
    }

    fn close_batch(&mut self) {
        let Some(OpenBatch { header_position, first_offset, record_count, base_timestamp, max_timestamp }) =
            self.open_batch.take()
        else {
            return;
        };

        let batch = &mut self.bytes[header_position..];
        let mut covered = &mut batch[CRC_END..];
        covered.put_i16(if self.timestamp_type == TimestampType::LogAppendTime {
            LOG_APPEND_TIME_FLAG
        } else {
            0
        });
        covered.put_u32(record_count - 1);
        covered.put_i64(base_timestamp);
        covered.put_i64(max_timestamp);

        // The producer id, its epoch and the sequence number are all -1.
        covered.put_bytes(0xff, 14);
        covered.put_u32(record_count);
        let length = batch.len() - LENGTH_END;
        let checksum = crc32c::crc32c(&batch[CRC_END..]);
        let mut prefix = &mut batch[..CRC_END];
        prefix.put_u64(first_offset.0);
        prefix.put_u32(length as u32);
        prefix.put_i32(-1);
        prefix.put_u8(MAGIC);
        prefix.put_u32(checksum);
    }
}

fn put_record(out: &mut Vec<u8>, record: &RecordRef<'_>, timestamp_delta: i64, offset_delta: i64) {
    let (header_count, header_bytes) = record.headers().fold((0, 0), |(count, bytes), (name, value)| {
        (count + 1, bytes + encoded_bytes_len(Some(name)) + encoded_bytes_len(value))
    });
    let integer_bytes = varint_len(timestamp_delta) + varint_len(offset_delta) + varint_len(header_count);
    put_varint(
        out,
        (1 + integer_bytes + encoded_bytes_len(record.key) + encoded_bytes_len(record.value) + header_bytes)
            as i64,
    );
    out.push(0);
    put_varint(out, timestamp_delta);
    put_varint(out, offset_delta);
    put_bytes(out, record.key);
    put_bytes(out, record.value);
    put_varint(out, header_count);

    for (name, value) in record.headers() {
        put_bytes(out, Some(name));
        put_bytes(out, value);
    }
}

fn zigzag(value: i64) -> u64 {
    (value << 1 ^ value >> 63) as u64
}

fn varint_len(value: i64) -> usize {
    encoded_len_varint(zigzag(value))
}

/// `prost` has this loop too, but its `BufMut::put_u8` is a call for each byte.
fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = zigzag(value);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn encoded_bytes_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| varint_len(bytes.len() as i64) + bytes.len())
}

fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.extend_from_slice(bytes.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use kafka_protocol::records::RecordBatchDecoder;
    use sequor_client::protocol::{
        Epoch, ProducerId, Sequence,
        batch::{Batch, BatchBuilder},
    };

    use super::*;

    fn extend_with_timestamps(
        encoder: &mut RecordEncoder,
        first: u64,
        timestamps: &[i64],
        limit: usize,
    ) -> bool {
        let mut builder = BatchBuilder::new();
        timestamps.iter().for_each(|timestamp| builder.push_value(None, b"value", *timestamp).unwrap());
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap();
        encoder.extend(Offset(first), batch.records().into_borrowed().map(Result::unwrap), limit)
            == Offset(first + timestamps.len() as u64)
    }

    /// Returns the offsets and timestamps of each batch.
    fn decode_batches(encoder: RecordEncoder) -> Vec<Vec<(i64, i64)>> {
        let batches = RecordBatchDecoder::decode_all(&mut encoder.finish()).unwrap();
        batches
            .iter()
            .map(|batch| batch.records.iter().map(|it| (it.offset, it.timestamp)).collect())
            .collect()
    }

    #[test]
    fn records_share_a_batch_until_a_timestamp_is_distant_or_changes_its_sign() {
        let mut encoder = RecordEncoder::default();
        let distant = 1 << 40;
        assert!(extend_with_timestamps(&mut encoder, 7, &[10, 5], usize::MAX));
        assert!(extend_with_timestamps(&mut encoder, 9, &[20, distant], usize::MAX));
        assert!(extend_with_timestamps(&mut encoder, 11, &[-1, 5], usize::MAX));
        let offsets =
            decode_batches(encoder).into_iter().map(|batch| Vec::from_iter(batch.into_iter().map(|it| it.0)));
        assert_eq!(Vec::from_iter(offsets), [vec![7, 8, 9], vec![10], vec![11], vec![12]]);
    }

    #[test]
    fn records_that_exceed_the_limit_leave_no_trace() {
        let mut encoder = RecordEncoder::default();
        assert!(extend_with_timestamps(&mut encoder, 0, &[1], usize::MAX));
        let limit = encoder.len_bytes() + HEADER_BYTES;
        assert!(!extend_with_timestamps(&mut encoder, 1, &[2, 1 << 40], limit));
        assert!(extend_with_timestamps(&mut encoder, 2, &[3], limit));
        assert_eq!(decode_batches(encoder), [[(0, 1), (1, 2), (2, 3)]]);
    }
}

//! A batch: the records of one append, as encoded by the producer.
//!
//! [`BatchBuilder`] encodes a batch once. It is then stored, replicated and delivered verbatim, so the consumer
//! verifies the checksum that the producer computed. All integers are little-endian.
//!
//! ```text
//!    0  format u8 = 1      1  flags u8          2  codec u8          3  digest hash u8
//!    4  crc u32            CRC-32 of everything but these four bytes
//!    8  length u32         of the whole batch, header included
//!   12  count u32          number of records, at least 1
//!   16  producer u64
//!   24  epoch u64
//!   32  first sequence u64 of the first record; the others follow without gaps
//!   40  max timestamp i64  milliseconds since the Unix epoch; no record has a higher one
//!   48  digest [16]        of the uncompressed records and the topic
//!   64  records            see `record.rs`; compressed with the timestamps, as described in `compression.rs`
//!       timestamps         count x i32: milliseconds to add to the maximum; only with flag TIMESTAMPS.
//!                          With flag WIDE_TIMESTAMPS instead: count x i64, for a span of more than 24 days
//!       topic              the name, then its length as a u8; only with flag TOPIC
//! ```
//!
//! The timestamps follow the records and are not covered by the digest. A builder can therefore append records to one
//! buffer, and nothing moves when the batch is sealed. Also, the same records have the same digest when a restarted
//! process resends them with new timestamps. This lets a broker distinguish a duplicate from a reused sequence number.
//!
//! The header has fields for future codecs, digests and formats. A reader rejects unknown values and names them in the
//! error.

mod builder;

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

pub use self::builder::{BatchBuilder, BatchPushError};
pub use super::record::{Header, Record, RecordRef};
use super::{
    CompressionCodec, Epoch, InvalidRequestPart, ProducerId, ProtocolFeature, Rejection, Sequence,
    check_topic_name, compression,
    limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, DECOMPRESSED_BYTES_MAX, check_limit},
    record::RecordLayout,
    timestamps::TimestampEncoding,
};

/// Length of the batch header in bytes.
pub const HEADER_BYTES: usize = 64;

const FORMAT: u8 = 1;
const DIGEST_XXH3_128: u8 = 1;

/// The flag of a batch that has a topic. The lower bits of the flags are the [`TimestampEncoding`].
const TOPIC_FLAG: u8 = 1 << 2;

const FLAGS_OFFSET: usize = 1;
const CODEC_OFFSET: usize = 2;
const CRC_OFFSET: usize = 4;
const LENGTH_OFFSET: usize = 8;
const COUNT_OFFSET: usize = 12;
const PRODUCER_OFFSET: usize = 16;
const EPOCH_OFFSET: usize = 24;
const SEQUENCE_OFFSET: usize = 32;
const TIMESTAMP_OFFSET: usize = 40;
const DIGEST_OFFSET: usize = 48;

/// A batch with a valid header and checksum.
///
/// Invariants, established by [`Batch::parse`]:
/// - `bytes.len()` equals the length in the header, and is at most [`BATCH_BYTES_MAX`]. The result of
///   [`Batch::decompressed`] can have up to [`DECOMPRESSED_BYTES_MAX`];
/// - there are 1 to [`BATCH_RECORDS_MAX`] records, and their sequence numbers do not overflow;
/// - the timestamps and the topic, if any, fit after the records, and the topic has a valid name;
/// - the checksum matches.
///
/// Only [`Batch::records`], [`Batch::encoded_records`] and [`Batch::check_records`] parse the records. They need an
/// uncompressed batch: call [`Batch::decompressed`] first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    bytes: Bytes,
}

impl Batch {
    /// Parses a batch and validates its header, length and checksum. Reads the bytes once and does not allocate.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::TooLarge`] if the batch exceeds the size or record limit, [`Rejection::Unsupported`] for an
    /// unknown format, flag, codec or digest, [`Rejection::Malformed`] if the header is inconsistent, and
    /// [`Rejection::BadChecksum`] if the checksum does not match.
    pub fn parse(bytes: Bytes) -> Result<Self, Rejection> {
        let batch = Self::parse_trusted(bytes)?;
        batch.topic().map_or(Ok(()), check_topic_name)?;
        let expected = u32_at(&batch.bytes, CRC_OFFSET);
        let found = checksum(&batch.bytes);
        if expected != found {
            return Err(Rejection::BadChecksum { what: InvalidRequestPart::Batch, expected, found });
        }
        Ok(batch)
    }

    /// Parses a batch without verifying its checksum. Use it for a batch that the log has already verified.
    ///
    /// # Errors
    ///
    /// Fails like [`Batch::parse`], but never returns [`Rejection::BadChecksum`]. It accepts any topic name, because
    /// an older version may have admitted the batch.
    pub fn parse_trusted(bytes: Bytes) -> Result<Self, Rejection> {
        let len = bytes.len();
        if len > BATCH_BYTES_MAX {
            return Err(too_large_rejection(InvalidRequestPart::Batch, len, BATCH_BYTES_MAX));
        }
        if len < HEADER_BYTES {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Batch });
        }

        check_format_supported(&bytes)?;
        if u32_at(&bytes, LENGTH_OFFSET) as usize != len {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Batch });
        }

        let batch = Self { bytes };
        batch.check_record_count()?;
        if let Some(name) = batch.topic_bytes() {
            let malformed = |_| Rejection::Malformed { what: InvalidRequestPart::Topic };
            str::from_utf8(name).map_err(malformed)?;
        }
        Ok(batch)
    }

    fn check_record_count(&self) -> Result<(), Rejection> {
        let count = self.record_count() as usize;
        if count > BATCH_RECORDS_MAX {
            return Err(too_large_rejection(InvalidRequestPart::Records, count, BATCH_RECORDS_MAX));
        }

        let malformed = Err(Rejection::Malformed { what: InvalidRequestPart::Records });
        let prefix_bytes = if self.is_compressed() { compression::LENGTH_BYTES } else { 0 };
        if self.bytes.len() < HEADER_BYTES + prefix_bytes + self.encoded_topic_len() {
            return malformed;
        }
        check_limit(InvalidRequestPart::Records, self.decompressed_bytes(), DECOMPRESSED_BYTES_MAX)?;

        // The smallest record takes one byte.
        let min_bytes = HEADER_BYTES + count + self.trailer_bytes();
        if count == 0
            || min_bytes > self.decompressed_bytes()
            || self.first_sequence().0.checked_add(count as u64).is_none()
        {
            return malformed;
        }
        Ok(())
    }

    /// Returns the encoded batch.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns whether the records are compressed.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.bytes[CODEC_OFFSET] != CompressionCodec::None as u8
    }

    /// Returns the size in bytes of the result of [`Batch::decompressed`], without decompressing anything.
    #[must_use]
    pub fn decompressed_bytes(&self) -> usize {
        if self.is_compressed() {
            (u32_at(&self.bytes, HEADER_BYTES) as usize)
                .saturating_add(HEADER_BYTES + self.encoded_topic_len())
        } else {
            self.bytes.len()
        }
    }

    /// Returns the batch with its records decompressed. An uncompressed batch is returned as is.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Malformed`] if the compressed data is corrupt.
    pub fn decompressed(&self) -> Result<Self, Rejection> {
        if !self.is_compressed() {
            return Ok(self.clone());
        }

        let (compressed, topic) = self.payload_and_topic();
        let length = self.decompressed_bytes();
        let payload_end = length - topic.len();
        let mut bytes = vec![0; length];
        self.codec()
            .decompress(&compressed[compression::LENGTH_BYTES..], &mut bytes[HEADER_BYTES..payload_end])?;
        bytes[..HEADER_BYTES].copy_from_slice(&self.bytes[..HEADER_BYTES]);
        bytes[payload_end..].copy_from_slice(topic);
        bytes[CODEC_OFFSET] = CompressionCodec::None as u8;
        bytes[LENGTH_OFFSET..COUNT_OFFSET].copy_from_slice(&(length as u32).to_le_bytes());
        write_checksum(&mut bytes);
        Ok(Self { bytes: bytes.into() })
    }

    /// Returns a batch with the same records except the first `count`, or `None` if none remains or one is malformed.
    /// The records keep their sequence numbers, and the header keeps its maximum timestamp. The result can be larger
    /// than this batch, and even exceed the size limit, if the producer has compressed better than this library does.
    #[must_use]
    pub fn without_first_records(&self, count: u32) -> Option<Bytes> {
        let remaining = self.record_count().checked_sub(count).filter(|remaining| *remaining > 0)?;
        let plain = self.decompressed().ok()?;
        let removed = plain.encoded_records().take(count as usize);
        let removed_bytes = removed.map(|content| content.ok().map(<[u8]>::len)).sum::<Option<usize>>()?;
        let records = &plain.bytes[HEADER_BYTES + removed_bytes..plain.records_end_position()];
        let (payload, topic) = plain.payload_and_topic();
        let timestamp_bytes = remaining as usize * plain.timestamp_encoding().bytes_per_record();
        let payload = [records, &payload[payload.len() - timestamp_bytes..]].concat();
        let compressed = self.codec().compress(&payload, compression::BROKER_LEVELS);

        let header = if compressed.is_some() { &self.bytes } else { &plain.bytes };
        let mut bytes = [&header[..HEADER_BYTES], &compressed.unwrap_or(payload), topic].concat();
        let length = bytes.len() as u32;
        let first = self.first_sequence().plus(count.into());
        bytes[LENGTH_OFFSET..COUNT_OFFSET].copy_from_slice(&length.to_le_bytes());
        bytes[COUNT_OFFSET..PRODUCER_OFFSET].copy_from_slice(&remaining.to_le_bytes());
        bytes[SEQUENCE_OFFSET..TIMESTAMP_OFFSET].copy_from_slice(&first.0.to_le_bytes());
        bytes[DIGEST_OFFSET..HEADER_BYTES].copy_from_slice(&digest(records, self.topic()));
        write_checksum(&mut bytes);
        Some(bytes.into())
    }

    /// Returns whether `is_wanted` accepts the index and key of any record. The batch must be uncompressed. Only the
    /// keys are read, because a broker calls this for millions of records.
    pub(crate) fn any_key_matches(
        &self,
        mut is_wanted: impl FnMut(u32, Option<&[u8]>) -> bool,
    ) -> Result<bool, Rejection> {
        let records = &self.bytes[..self.records_end_position()];
        let mut at = HEADER_BYTES;
        for index in 0..self.record_count() {
            let layout = RecordLayout::parse(records, at)?;
            if is_wanted(index, layout.key(records)) {
                return Ok(true);
            }
            at = layout.end_position;
        }
        Ok(false)
    }

    /// Consumes the batch and returns its encoded bytes.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Number of records.
    #[must_use]
    pub fn record_count(&self) -> u32 {
        u32_at(&self.bytes, COUNT_OFFSET)
    }

    /// Returns the topic of the records, if they have one.
    #[must_use]
    pub fn topic(&self) -> Option<&str> {
        self.topic_bytes()
            .map(|name| str::from_utf8(name).expect("the name was checked when the batch was parsed"))
    }

    /// Returns the id of the producer that created the batch.
    #[must_use]
    pub fn producer(&self) -> ProducerId {
        ProducerId(u64_at(&self.bytes, PRODUCER_OFFSET))
    }

    /// Returns the epoch of the producer that sent the batch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch(u64_at(&self.bytes, EPOCH_OFFSET))
    }

    /// Returns the sequence number of the first record.
    #[must_use]
    pub fn first_sequence(&self) -> Sequence {
        Sequence(u64_at(&self.bytes, SEQUENCE_OFFSET))
    }

    /// Returns the sequence number after the last record.
    #[must_use]
    pub fn end_sequence(&self) -> Sequence {
        self.first_sequence().plus(self.record_count().into())
    }

    /// Returns an upper bound for the timestamps of the records, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn max_timestamp(&self) -> i64 {
        i64::from_le_bytes(array_at(&self.bytes, TIMESTAMP_OFFSET))
    }

    /// Returns the XXH3-128 digest of the records, as stored by the producer. See [`Batch::verify_digest`].
    #[must_use]
    pub fn digest(&self) -> [u8; 16] {
        array_at(&self.bytes, DIGEST_OFFSET)
    }

    /// Returns the encoded records, without the header and the timestamps.
    #[must_use]
    pub fn records_bytes(&self) -> Bytes {
        self.bytes.slice(HEADER_BYTES..self.records_end_position())
    }

    /// Iterates over the records without copying them. The iterator ends after the first error. A compressed batch
    /// yields an error.
    #[must_use]
    pub fn records(&self) -> BatchRecordIter<'_> {
        let error = self.check_codec().err();
        BatchRecordIter {
            batch: self,
            position: HEADER_BYTES,
            records_end: self.records_end_position(),
            timestamp_encoding: self.timestamp_encoding(),
            records_read: 0,
            has_failed: false,
            error,
            topic: None,
        }
    }

    /// Iterates over the encoded bytes of each record (see `record.rs`). Equal records have equal bytes. The iterator
    /// ends after the first error. A compressed batch yields an error.
    pub fn encoded_records(&self) -> impl Iterator<Item = Result<&[u8], Rejection>> {
        let records = &self.bytes[..self.records_end_position()];
        let mut at = Some(HEADER_BYTES);
        let codec = self.check_codec();
        (0..self.record_count()).map_while(move |_| {
            let from = at?;
            if let Err(error) = &codec {
                at = None;
                return Some(Err(error.clone()));
            }
            let layout = RecordLayout::parse(records, from);
            at = layout.as_ref().ok().map(|layout| layout.end_position);
            Some(layout.map(|layout| &records[from..layout.end_position]))
        })
    }

    /// Checks, without copying, that all records can be parsed and that no bytes are left over.
    ///
    /// # Errors
    ///
    /// Returns the rejection for the first invalid record, or [`Rejection::Unsupported`] if the batch is compressed.
    pub fn check_records(&self) -> Result<(), Rejection> {
        self.check_codec()?;
        let end = self.records_end_position();
        let mut at = HEADER_BYTES;
        for _ in 0..self.record_count() {
            let next = RecordLayout::parse(&self.bytes[..end], at)?.end_position;
            // A consumer must be able to append any record again, also without compression.
            check_limit(InvalidRequestPart::Records, HEADER_BYTES + next - at, BATCH_BYTES_MAX)?;
            at = next;
        }
        if at == end { Ok(()) } else { Err(Rejection::Malformed { what: InvalidRequestPart::Records }) }
    }

    /// Checks that no record has a higher timestamp than the header, on which a search by timestamp relies.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Malformed`] if one has, and [`Rejection::Unsupported`] if the batch is compressed.
    pub fn check_timestamps(&self) -> Result<(), Rejection> {
        self.check_codec()?;
        let encoding = self.timestamp_encoding();
        let max = self.max_timestamp();
        let deltas = &self.bytes[self.records_end_position()..];
        let mut indexes = 0..self.record_count() as usize;
        if encoding == TimestampEncoding::Equal
            || indexes.all(|index| encoding.decode(max, deltas, index) <= max)
        {
            return Ok(());
        }
        Err(Rejection::Malformed { what: InvalidRequestPart::Records })
    }

    /// Recomputes the digest of the records and compares it with the header.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Malformed`] with [`InvalidRequestPart::Digest`] if the digests differ, and
    /// [`Rejection::Unsupported`] if the batch is compressed.
    pub fn verify_digest(&self) -> Result<(), Rejection> {
        self.check_codec()?;
        if digest(&self.bytes[HEADER_BYTES..self.records_end_position()], self.topic()) == self.digest() {
            return Ok(());
        }
        Err(Rejection::Malformed { what: InvalidRequestPart::Digest })
    }

    /// Returns the batch with another epoch, so that a client can resend it after reopening the producer. The producer
    /// id, sequence numbers and digest are unchanged.
    #[must_use]
    pub fn with_epoch(self, epoch: Epoch) -> Self {
        let producer = self.producer();
        let first_sequence = self.first_sequence();
        self.with_producer(producer, epoch, first_sequence)
    }

    /// Returns the batch with another producer, epoch and first sequence number. It copies a batch that has clones.
    #[must_use]
    pub fn with_producer(self, producer: ProducerId, epoch: Epoch, first_sequence: Sequence) -> Self {
        let mut bytes = self.bytes.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        let mut fields = &mut bytes[PRODUCER_OFFSET..TIMESTAMP_OFFSET];
        fields.put_u64_le(producer.0);
        fields.put_u64_le(epoch.0);
        fields.put_u64_le(first_sequence.0);
        write_checksum(&mut bytes);
        Self { bytes: bytes.freeze() }
    }

    fn codec(&self) -> CompressionCodec {
        self.bytes[CODEC_OFFSET].try_into().expect("the codec was checked when the batch was parsed")
    }

    /// Returns the records with their timestamps, which may be compressed, and the encoded topic.
    fn payload_and_topic(&self) -> (&[u8], &[u8]) {
        let body = &self.bytes[HEADER_BYTES..];
        body.split_at(body.len() - self.encoded_topic_len())
    }

    fn encoded_topic_len(&self) -> usize {
        self.topic_len().map_or(0, |len| len + 1)
    }

    fn check_codec(&self) -> Result<(), Rejection> {
        if self.is_compressed() {
            return Err(Rejection::Unsupported { what: ProtocolFeature::Codec(self.bytes[CODEC_OFFSET]) });
        }
        Ok(())
    }

    fn timestamp_encoding(&self) -> TimestampEncoding {
        TimestampEncoding::from_flags(self.bytes[FLAGS_OFFSET] & !TOPIC_FLAG)
            .expect("the flags were checked when the batch was parsed")
    }

    /// Returns the length of the topic's name, if the batch has a topic.
    fn topic_len(&self) -> Option<usize> {
        (self.bytes[FLAGS_OFFSET] & TOPIC_FLAG != 0).then(|| self.bytes[self.bytes.len() - 1].into())
    }

    fn topic_bytes(&self) -> Option<&[u8]> {
        let end = self.bytes.len() - 1;
        self.topic_len().map(|len| &self.bytes[end - len..end])
    }

    /// Returns the uncompressed size of everything after the records: the timestamps and the topic.
    fn trailer_bytes(&self) -> usize {
        let timestamps = self.record_count() as usize * self.timestamp_encoding().bytes_per_record();
        timestamps + self.encoded_topic_len()
    }

    fn records_end_position(&self) -> usize {
        self.bytes.len() - if self.is_compressed() { self.encoded_topic_len() } else { self.trailer_bytes() }
    }
}

/// Checks that the format, flags, codec and digest hash in the first four bytes are supported.
fn check_format_supported(bytes: &[u8]) -> Result<(), Rejection> {
    let what = match (bytes[0], bytes[1], bytes[2], bytes[3]) {
        (format, ..) if format != FORMAT => ProtocolFeature::BatchFormat(format),
        (_, flags, ..) if TimestampEncoding::from_flags(flags & !TOPIC_FLAG).is_none() => {
            ProtocolFeature::Flags(flags.into())
        }
        (_, _, codec, _) if CompressionCodec::try_from(codec).is_err() => ProtocolFeature::Codec(codec),
        (.., hash) if hash != DIGEST_XXH3_128 => ProtocolFeature::DigestHash(hash),
        _ => return Ok(()),
    };
    Err(Rejection::Unsupported { what })
}

/// An iterator over the records of a [`Batch`].
#[derive(Debug)]
pub struct BatchRecordIter<'a> {
    batch: &'a Batch,
    position: usize,
    records_end: usize,
    timestamp_encoding: TimestampEncoding,
    records_read: u32,
    has_failed: bool,
    /// The error to yield if the records cannot be read at all.
    error: Option<Rejection>,
    /// The topic that the yielded records share, from the first of them on.
    topic: Option<Arc<str>>,
}

impl<'a> BatchRecordIter<'a> {
    /// Converts this into an iterator over records that borrow from the batch.
    pub fn into_borrowed(mut self) -> impl Iterator<Item = Result<RecordRef<'a>, Rejection>> {
        let bytes = &self.batch.bytes;
        std::iter::from_fn(move || {
            self.next_layout()
                .map(|next| next.map(|(layout, timestamp)| layout.to_record_ref(bytes, timestamp)))
        })
    }

    /// Returns the layout and the timestamp of the next record.
    fn next_layout(&mut self) -> Option<Result<(RecordLayout, i64), Rejection>> {
        let end = self.records_end;
        if self.has_failed {
            return None;
        }
        if let Some(rejection) = self.error.take() {
            self.has_failed = true;
            return Some(Err(rejection));
        }

        if self.records_read == self.batch.record_count() {
            self.has_failed = self.position != end;
            return self
                .has_failed
                .then_some(Err(Rejection::Malformed { what: InvalidRequestPart::Records }));
        }

        let layout = RecordLayout::parse(&self.batch.bytes[..end], self.position);
        self.has_failed = layout.is_err();
        Some(layout.map(|layout| {
            let timestamp = self.timestamp_encoding.decode(
                self.batch.max_timestamp(),
                &self.batch.bytes[end..],
                self.records_read as usize,
            );
            self.position = layout.end_position;
            self.records_read += 1;
            (layout, timestamp)
        }))
    }
}

impl Iterator for BatchRecordIter<'_> {
    type Item = Result<Record, Rejection>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.next_layout()?;
        if self.topic.is_none() {
            self.topic = self.batch.topic().map(Arc::from);
        }
        Some(
            next.map(|(layout, timestamp)| {
                layout.to_record(&self.batch.bytes, timestamp, self.topic.clone())
            }),
        )
    }
}

/// Returns the digest of a batch's content. The same records in another topic are different content.
fn digest(records: &[u8], topic: Option<&str>) -> [u8; 16] {
    xxh3_128_with_seed(records, topic.map_or(0, |topic| xxh3_64(topic.as_bytes()))).to_le_bytes()
}

fn checksum(batch: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&batch[..CRC_OFFSET]);
    hasher.update(&batch[LENGTH_OFFSET..]);
    hasher.finalize()
}

fn write_checksum(batch: &mut [u8]) {
    let crc = checksum(batch);
    batch[CRC_OFFSET..LENGTH_OFFSET].copy_from_slice(&crc.to_le_bytes());
}

fn too_large_rejection(what: InvalidRequestPart, found: usize, limit: usize) -> Rejection {
    Rejection::TooLarge { what, found: found as u64, limit: limit as u64 }
}

fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("a slice of N bytes is an array of N bytes")
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

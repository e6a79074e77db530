//! Encodes records into a batch.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use thiserror::Error;

use super::{
    DIGEST_XXH3_128, FORMAT, HEADER_BYTES, Record, TOPIC_FLAG, digest, too_large_rejection, write_checksum,
};
use crate::{
    CompressionCodec, Epoch, InvalidRequestPart, ProducerId, Rejection, Sequence, check_topic_name,
    compression::PRODUCER_LEVELS,
    limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, DECOMPRESSED_BYTES_MAX},
    record::RecordParts,
    timestamps::Timestamps,
};

/// The reason why a batch did not accept a record.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BatchPushError {
    /// The record is valid, but does not fit in this batch or has another topic. Seal the batch and start a new one.
    #[error("the batch is full; add the record to a new batch")]
    Full,
    /// The record would start the 1,025th batch of a transaction.
    #[error(
        "a transaction has at most 1,024 batches, and each change of the topic starts one. Group the records by topic"
    )]
    TooManyBatches,
    /// The record exceeds a limit on its own or has an invalid topic name, so it fits in no batch.
    #[error("the record fits in no batch")]
    Record(#[source] Rejection),
}

/// Encodes records into a batch.
///
/// Invariants: `buffer` starts with space for the header. The sealed batch never exceeds `bytes_max`.
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    buffer: BytesMut,
    timestamps: Timestamps,
    records_max: usize,
    bytes_max: usize,
    codec: CompressionCodec,
    topic: Option<Arc<str>>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl BatchBuilder {
    /// Creates an empty batch with the limits of the protocol.
    #[must_use]
    pub fn new() -> Self {
        Self::with_limits(BATCH_RECORDS_MAX, BATCH_BYTES_MAX)
    }

    /// Creates an empty batch that holds at most `records_max` records and `bytes_max` bytes. Larger values are lowered
    /// to the limits of the protocol. The first record is exempt from `bytes_max`.
    #[must_use]
    pub fn with_limits(records_max: usize, bytes_max: usize) -> Self {
        Self {
            buffer: BytesMut::zeroed(HEADER_BYTES),
            timestamps: Timestamps::default(),
            records_max: records_max.clamp(1, BATCH_RECORDS_MAX),
            bytes_max: bytes_max.min(BATCH_BYTES_MAX),
            codec: CompressionCodec::None,
            topic: None,
        }
    }

    /// Creates an empty batch that holds up to [`DECOMPRESSED_BYTES_MAX`] bytes, and compresses them with Zstandard. If
    /// they do not compress to [`BATCH_BYTES_MAX`], [`Batch::parse`](super::Batch::parse) and the brokers reject the
    /// sealed batch. It is for raw requests only, because a producer cannot split it.
    #[must_use]
    #[doc(hidden)]
    pub fn for_large_compressed_batch() -> Self {
        Self { bytes_max: DECOMPRESSED_BYTES_MAX, codec: CompressionCodec::Zstd, ..Self::new() }
    }

    /// Allocates space for this many more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.buffer.reserve(bytes);
    }

    /// Compresses the records when the batch is sealed, if that makes it smaller. The limits apply to the uncompressed
    /// size.
    #[must_use]
    pub fn with_codec(mut self, codec: CompressionCodec) -> Self {
        self.codec = codec;
        self
    }

    /// Sets the topic of the records that [`BatchBuilder::push_value`] adds.
    ///
    /// # Panics
    ///
    /// Panics if the batch already has records.
    #[must_use]
    pub fn with_topic(mut self, topic: Option<Arc<str>>) -> Self {
        assert!(self.is_empty(), "the topic is set before the first record");
        self.topic = topic;
        self
    }

    /// Returns the topic of the batch.
    #[must_use]
    pub fn topic(&self) -> Option<&Arc<str>> {
        self.topic.as_ref()
    }

    /// Adds a record. The first record determines the topic of the batch.
    ///
    /// # Errors
    ///
    /// Returns [`BatchPushError::Full`] if the record needs a new batch, and [`BatchPushError::Record`] if it fits in
    /// no batch. The builder is then unchanged.
    pub fn push(&mut self, record: &Record) -> Result<(), BatchPushError> {
        if record.topic == self.topic {
            return self.push_parts(record.parts(), record.timestamp);
        }
        if !self.is_empty() {
            return Err(BatchPushError::Full);
        }
        let before = std::mem::replace(&mut self.topic, record.topic.clone());
        self.push_parts(record.parts(), record.timestamp).inspect_err(|_| self.topic = before)
    }

    /// Adds a record with a value and an optional key, from borrowed bytes.
    ///
    /// # Errors
    ///
    /// Returns [`BatchPushError::Full`] if the record needs a new batch, and [`BatchPushError::Record`] if it fits in
    /// no batch. The builder is then unchanged.
    pub fn push_value(
        &mut self,
        key: Option<&[u8]>,
        value: &[u8],
        timestamp: i64,
    ) -> Result<(), BatchPushError> {
        self.push_parts(RecordParts { key, headers: &[], value: Some(value) }, timestamp)
    }

    fn push_parts(&mut self, parts: RecordParts<'_>, timestamp: i64) -> Result<(), BatchPushError> {
        if self.is_empty() {
            self.topic.as_deref().map_or(Ok(()), check_topic_name).map_err(BatchPushError::Record)?;
        }

        let len = parts.encoded_len().map_err(BatchPushError::Record)? + self.encoded_topic_len();
        if HEADER_BYTES + len > BATCH_BYTES_MAX {
            let rejection =
                too_large_rejection(InvalidRequestPart::Batch, HEADER_BYTES + len, BATCH_BYTES_MAX);
            return Err(BatchPushError::Record(rejection));
        }
        let bytes = self.buffer.len() + len + self.timestamps.encoded_bytes_after_push(timestamp);
        if self.record_count() == self.records_max || (!self.is_empty() && bytes > self.bytes_max) {
            return Err(BatchPushError::Full);
        }

        // With room for the topic, a batch of one record grows only once.
        self.buffer.reserve(len);
        parts.encode(&mut self.buffer);
        self.timestamps.push(timestamp);
        Ok(())
    }

    /// Sets the timestamp of the records that have none, in milliseconds since the Unix epoch.
    pub fn set_default_timestamp(&mut self, timestamp: i64) {
        let room = self.bytes_max.saturating_sub(self.buffer.len() + self.encoded_topic_len());
        self.timestamps.replace_unset(timestamp, room);
    }

    /// Returns the encoded size of the topic in bytes.
    fn encoded_topic_len(&self) -> usize {
        self.topic.as_ref().map_or(0, |topic| topic.len() + 1)
    }

    /// Number of records so far.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.timestamps.count()
    }

    /// Returns whether the batch has no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.record_count() == 0
    }

    /// Returns the uncompressed size in bytes that the batch would have if it were sealed now.
    #[must_use]
    pub fn uncompressed_bytes(&self) -> usize {
        self.buffer.len() + self.timestamps.encoded_bytes() + self.encoded_topic_len()
    }

    /// Compresses the payload, if a codec is set and the result is smaller. Returns the codec that was used.
    fn compress(&mut self) -> CompressionCodec {
        let Some(compressed) = self.codec.compress(&self.buffer[HEADER_BYTES..], PRODUCER_LEVELS) else {
            return CompressionCodec::None;
        };
        // A new buffer frees the memory of the uncompressed records.
        self.buffer = BytesMut::with_capacity(HEADER_BYTES + compressed.len() + self.encoded_topic_len());
        self.buffer.put_bytes(0, HEADER_BYTES);
        self.buffer.extend_from_slice(&compressed);
        self.codec
    }

    /// Finishes the batch, and returns the bytes that [`Batch::parse`](super::Batch::parse) accepts. The records are
    /// not copied unless they are compressed.
    ///
    /// # Panics
    ///
    /// Panics if the batch has no records.
    #[must_use]
    pub fn seal(mut self, producer: ProducerId, epoch: Epoch, first_sequence: Sequence) -> Bytes {
        assert!(!self.is_empty(), "a batch holds at least one record");
        let content = digest(&self.buffer[HEADER_BYTES..], self.topic.as_deref());
        let (mut flags, max_timestamp) = self.timestamps.encode(&mut self.buffer);
        let codec = self.compress();
        if let Some(topic) = &self.topic {
            flags |= TOPIC_FLAG;
            self.buffer.put_slice(topic.as_bytes());
            self.buffer.put_u8(topic.len() as u8);
        }

        let length = self.buffer.len() as u32;
        let mut header = &mut self.buffer[..HEADER_BYTES];
        header.put_slice(&[FORMAT, flags, codec as u8, DIGEST_XXH3_128]);
        header.put_u32_le(0);
        header.put_u32_le(length);
        header.put_u32_le(self.timestamps.count() as u32);
        header.put_u64_le(producer.0);
        header.put_u64_le(epoch.0);
        header.put_u64_le(first_sequence.0);
        header.put_i64_le(max_timestamp);
        header.put_slice(&content);
        write_checksum(&mut self.buffer);
        self.buffer.freeze()
    }
}

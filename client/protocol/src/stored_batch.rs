//! A batch with its position, as stored in the log and delivered to readers.
//!
//! ```text
//!    0  kind u32             17
//!    4  length u32           of everything after this field
//!    8  crc u32              CRC-32 of the rest of the prefix
//!   12  offset u64           in the log
//!   20  first_unacked u64
//!   28  previous [16]        where the producer's previous batch is: entry index u64, byte offset u32, size u32
//!   44  topic id u64         0 if the batch has no topic
//!   52  topic offset u64
//!   60  previous [16]        where the topic's previous batch is
//!   76  written_ms u64       milliseconds since the Unix epoch
//!       batch                see `batch.rs`
//! ```
//!
//! All integers are little-endian. A broker delivers chunks of its log unchanged: a hundred batches that were written
//! together are passed to QUIC as one buffer. This layout is therefore part of both the log format (the append effect
//! of an entry) and the client protocol, and can only change with both.
//!
//! The `previous` fields chain the batches of each producer and of each topic. They are the dense level of the brokers'
//! index, so a broker reads a batch without the rest of its entry, and relies on the checksums of the prefix and of the
//! batch. Clients ignore them, and `first_unacked`.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{
    AppendRequest, InvalidRequestPart, Offset, ProtocolFeature, Rejection, Sequence, TopicId, batch,
    limits::{BATCH_BYTES_MAX, DELIVERY_BYTES_MAX},
    ops::RpcDescriptor as _,
};

/// Size in bytes of the prefix before a stored batch.
pub const PREFIX_BYTES: usize = 84;
const _: () = assert!(PREFIX_BYTES + BATCH_BYTES_MAX < DELIVERY_BYTES_MAX, "any batch can be delivered");
/// The item kind of a batch. The log also has other kinds of items, which are not delivered.
pub const KIND: u16 = AppendRequest::OPCODE;
/// Size in bytes of the kind and the length.
const ITEM_HEADER_BYTES: usize = 8;
/// Byte offset of the fields that the checksum covers.
const CHECKED_OFFSET: usize = 12;

/// Returns the size in bytes of a batch with its prefix.
#[must_use]
pub fn stored_bytes(batch: &batch::Batch) -> usize {
    batch.bytes().len() + PREFIX_BYTES
}

/// The bytes of a log entry that hold a stored batch, or several adjacent ones. All brokers have the same entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchLocation {
    /// The Raft index of the entry.
    pub index: u64,
    /// The byte offset in the entry's data.
    pub at: u32,
    /// The size in bytes.
    pub bytes: u32,
}

/// Everything that the leader assigns to a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BatchPosition {
    /// The log offset of the batch's first record.
    pub offset: Offset,
    /// The producer's previous batch, if there is one. It may have been deleted.
    #[serde(skip)]
    pub previous: Option<BatchLocation>,
    /// The position in the batch's topic, which may be the [unnamed one](crate::UNNAMED_TOPIC).
    #[serde(flatten, skip_serializing_if = "TopicPosition::is_unnamed")]
    pub topic: TopicPosition,
}

/// The position of a batch in its topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TopicPosition {
    /// The id of the topic.
    #[serde(rename = "topic_id")]
    pub id: TopicId,
    /// The topic offset of the batch's first record.
    #[serde(rename = "topic_offset")]
    pub offset: Offset,
    /// The topic's previous batch, if the topic was not empty. It may have been relocated and deleted.
    #[serde(skip)]
    pub previous: Option<BatchLocation>,
    /// When the leader wrote the batch, in milliseconds since the Unix epoch. A relocation preserves it.
    #[serde(skip)]
    pub written_ms: u64,
}

impl TopicPosition {
    fn is_unnamed(&self) -> bool {
        self.id == TopicId::UNNAMED
    }
}

impl BatchPosition {
    /// Returns the topic offset of the batch's first record, if the batch has a topic.
    #[must_use]
    pub fn topic_offset(&self) -> Option<Offset> {
        (!self.topic.is_unnamed()).then_some(self.topic.offset)
    }
}

impl From<Offset> for BatchPosition {
    /// Returns the position of a producer's first batch, without a topic.
    fn from(offset: Offset) -> Self {
        Self { offset, ..Self::default() }
    }
}

/// A batch with its position, in the format that the log and the client protocol share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// The offsets of the batch, and its predecessors.
    pub position: BatchPosition,
    /// The lowest sequence number that the producer could still retry when the batch was written.
    pub first_unacked: Sequence,
    /// The batch, as encoded by the producer.
    pub batch: Bytes,
}

impl StoredBatch {
    /// Appends a batch with its prefix to `out`.
    ///
    /// # Panics
    /// Panics if the batch is 4 GiB or larger.
    pub fn encode_into(out: &mut BytesMut, position: &BatchPosition, first_unacked: Sequence, batch: &[u8]) {
        let start = out.len();
        let length = PREFIX_BYTES - ITEM_HEADER_BYTES + batch.len();
        out.put_u32_le(KIND.into());
        out.put_u32_le(u32::try_from(length).expect("a batch is below 4 GiB"));
        out.put_u32_le(0);
        out.put_u64_le(position.offset.0);
        out.put_u64_le(first_unacked.0);
        put_location(out, position.previous);
        out.put_u64_le(position.topic.id.0);
        out.put_u64_le(position.topic.offset.0);
        put_location(out, position.topic.previous);
        out.put_u64_le(position.topic.written_ms);

        let crc = crc32fast::hash(&out[start + CHECKED_OFFSET..]);
        out[start + ITEM_HEADER_BYTES..start + CHECKED_OFFSET].copy_from_slice(&crc.to_le_bytes());
        out.put_slice(batch);
    }

    /// Returns the prefix and the batch, as stored in the log.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(PREFIX_BYTES + self.batch.len());
        Self::encode_into(&mut out, &self.position, self.first_unacked, &self.batch);
        out.freeze()
    }

    /// Removes the first stored batch from a chunk of the log, without verifying any checksum. After an error the chunk
    /// is empty, because the start of the next item is unknown.
    ///
    /// # Errors
    /// Returns [`Rejection::Malformed`] if the prefix is truncated or has an invalid length, and
    /// [`Rejection::Unsupported`] for an unknown item kind.
    pub fn take_unverified(chunk: &mut Bytes) -> Result<Self, Rejection> {
        let stored = Self::read(chunk);
        if stored.is_err() {
            chunk.clear();
        }
        stored
    }

    /// Like [`StoredBatch::take_unverified`], but verifies the checksum of the prefix.
    ///
    /// # Errors
    /// Fails like [`StoredBatch::take_unverified`], and returns [`Rejection::BadChecksum`] if the prefix is corrupt.
    pub fn take_verified(chunk: &mut Bytes) -> Result<Self, Rejection> {
        let whole = chunk.clone();
        let stored = Self::take_unverified(chunk)?;
        let expected = (&whole[ITEM_HEADER_BYTES..]).get_u32_le();
        let found = crc32fast::hash(&whole[CHECKED_OFFSET..PREFIX_BYTES]);
        if expected != found {
            return Err(Rejection::BadChecksum { what: InvalidRequestPart::Batch, expected, found });
        }
        Ok(stored)
    }

    fn read(chunk: &mut Bytes) -> Result<Self, Rejection> {
        if chunk.len() < ITEM_HEADER_BYTES {
            return Err(MALFORMED);
        }

        let kind = chunk.get_u32_le();
        let length = chunk.get_u32_le() as usize;
        if kind != u32::from(KIND) {
            return Err(Rejection::Unsupported { what: ProtocolFeature::LogItemKind(kind) });
        }
        if length > chunk.len() {
            return Err(MALFORMED);
        }
        Self::from_body(chunk.split_to(length))
    }

    /// Decodes the bytes after the kind and the length, without verifying any checksum.
    ///
    /// # Errors
    /// Returns [`Rejection::Malformed`] if `body` is too short for the prefix and a batch header.
    pub fn from_body(mut body: Bytes) -> Result<Self, Rejection> {
        let prefix_bytes = PREFIX_BYTES - ITEM_HEADER_BYTES;
        if body.len() < prefix_bytes + batch::HEADER_BYTES {
            return Err(MALFORMED);
        }

        let fields = &mut &body[CHECKED_OFFSET - ITEM_HEADER_BYTES..];
        let offset = Offset(fields.get_u64_le());
        let first_unacked = Sequence(fields.get_u64_le());
        let previous = get_location(fields);
        let topic = TopicPosition {
            id: TopicId(fields.get_u64_le()),
            offset: Offset(fields.get_u64_le()),
            previous: get_location(fields),
            written_ms: fields.get_u64_le(),
        };
        body.advance(prefix_bytes);
        Ok(Self { position: BatchPosition { offset, previous, topic }, first_unacked, batch: body })
    }
}

const MALFORMED: Rejection = Rejection::Malformed { what: InvalidRequestPart::Batch };

/// Encodes a location. `None` is all zeros: no batch has the size 0.
fn put_location(out: &mut BytesMut, location: Option<BatchLocation>) {
    let BatchLocation { index, at, bytes } = location.unwrap_or_default();
    out.put_u64_le(index);
    out.put_u32_le(at);
    out.put_u32_le(bytes);
}

fn get_location(fields: &mut &[u8]) -> Option<BatchLocation> {
    let location =
        BatchLocation { index: fields.get_u64_le(), at: fields.get_u32_le(), bytes: fields.get_u32_le() };
    (location != BatchLocation::default()).then_some(location)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_stored_batch(offset: u64, bytes: usize) -> StoredBatch {
        let previous = Some(BatchLocation { index: 3, at: 24, bytes: 200 });
        let topic = TopicPosition { id: TopicId(4), offset: Offset(5), previous, written_ms: 6 };

        StoredBatch {
            position: BatchPosition { offset: Offset(offset), previous, topic },
            first_unacked: Sequence(7),
            batch: vec![offset as u8; bytes].into(),
        }
    }

    #[test]
    fn stored_batches_round_trip_through_a_chunk() {
        let all = [sample_stored_batch(1, 64), sample_stored_batch(2, 100), sample_stored_batch(9, 65)];
        let mut chunk: Bytes = all.iter().flat_map(StoredBatch::to_bytes).collect();
        assert_eq!(chunk.len(), 3 * PREFIX_BYTES + 64 + 100 + 65);
        for expected in all {
            assert_eq!(StoredBatch::take_verified(&mut chunk), Ok(expected));
        }
        assert!(chunk.is_empty());
    }

    #[test]
    fn verification_detects_a_change_to_any_byte_of_the_prefix() {
        for at in 0..PREFIX_BYTES {
            let mut bytes = sample_stored_batch(2, 64).to_bytes().to_vec();
            bytes[at] ^= 1;
            assert!(StoredBatch::take_verified(&mut bytes.into()).is_err(), "byte {at}");
        }
    }

    #[test]
    fn invalid_prefix_is_rejected_and_discards_the_rest_of_the_chunk() {
        let valid = sample_stored_batch(1, 64).to_bytes();
        let changed = |at: usize, to: u8| {
            let mut bytes = valid.to_vec();
            bytes[at] = to;
            Bytes::from(bytes)
        };
        let unsupported = |what| Rejection::Unsupported { what };
        let malformed = Rejection::Malformed { what: InvalidRequestPart::Batch };
        let cases = [
            (changed(0, 3), unsupported(ProtocolFeature::LogItemKind(3))),
            (changed(2, 1), unsupported(ProtocolFeature::LogItemKind(1 << 16 | 17))),
            (changed(4, 141), malformed.clone()),
            (changed(4, 15), malformed.clone()),
            (sample_stored_batch(1, 63).to_bytes(), malformed.clone()),
            (valid.slice(..23), malformed),
        ];
        for (mut chunk, rejection) in cases {
            assert_eq!(StoredBatch::take_unverified(&mut chunk), Err(rejection));
            assert!(chunk.is_empty());
        }
    }
}

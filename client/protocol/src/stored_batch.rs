//! A batch with its offset, as stored in the log and delivered to readers.
//!
//! ```text
//!  0          4        8            16              24
//!  | kind     | length | offset     | first_unacked | batch …             |
//!  | u32 = 17 | u32    | u64        | u64           | `length` - 16 bytes |
//! ```
//!
//! All integers are little-endian. A broker delivers chunks of its log unchanged: a hundred batches that were written
//! together are passed to QUIC as one buffer. This layout is therefore part of both the log format (the append effect
//! of an entry) and the client protocol, and can only change with both.
//!
//! The prefix has no checksum of its own. The entry's checksum protects it in the log, and QUIC protects it in transit.
//! A reader checks the length against the batch and the offset against the expected offset. It ignores `first_unacked`.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{
    AppendRequest, InvalidRequestPart, Offset, ProtocolFeature, Rejection, Sequence, batch,
    limits::{BATCH_BYTES_MAX, DELIVERY_BYTES_MAX},
    ops::RpcDescriptor as _,
};

/// Size in bytes of the prefix before a stored batch.
pub const PREFIX_BYTES: usize = 24;
const _: () = assert!(PREFIX_BYTES + BATCH_BYTES_MAX < DELIVERY_BYTES_MAX, "any batch can be delivered");
/// The item kind of a batch. The log also has other kinds of items, which are not delivered.
pub const KIND: u16 = AppendRequest::OPCODE;
/// Number of prefix bytes that the length field includes.
const COUNTED_BYTES: usize = 16;

/// A batch with its offset, in the format that the log and the client protocol share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// Offset of the batch's first record.
    pub offset: Offset,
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
    pub fn put(out: &mut impl BufMut, offset: Offset, first_unacked: Sequence, batch: &[u8]) {
        out.put_u32_le(KIND.into());
        out.put_u32_le(u32::try_from(COUNTED_BYTES + batch.len()).expect("a batch is below 4 GiB"));
        out.put_u64_le(offset.0);
        out.put_u64_le(first_unacked.0);
        out.put_slice(batch);
    }

    /// Returns the prefix and the batch, as stored in the log.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(PREFIX_BYTES + self.batch.len());
        Self::put(&mut out, self.offset, self.first_unacked, &self.batch);
        out.freeze()
    }

    /// Removes the first stored batch from a chunk of the log, without validating the batch itself. After an error the
    /// chunk is empty, because the start of the next item is unknown.
    ///
    /// # Errors
    /// Returns [`Rejection::Malformed`] if the prefix is truncated or has an invalid length, and
    /// [`Rejection::Unsupported`] for an unknown item kind.
    pub fn take(chunk: &mut Bytes) -> Result<Self, Rejection> {
        let stored = Self::read(chunk);
        if stored.is_err() {
            chunk.clear();
        }
        stored
    }

    fn read(chunk: &mut Bytes) -> Result<Self, Rejection> {
        let malformed = Rejection::Malformed { what: InvalidRequestPart::Batch };
        if chunk.len() < PREFIX_BYTES {
            return Err(malformed);
        }
        let (kind, counted) = (chunk.get_u32_le(), chunk.get_u32_le() as usize);
        let (offset, first_unacked) = (Offset(chunk.get_u64_le()), Sequence(chunk.get_u64_le()));
        if kind != u32::from(KIND) {
            return Err(Rejection::Unsupported { what: ProtocolFeature::LogItemKind(kind) });
        }
        match counted.checked_sub(COUNTED_BYTES) {
            Some(bytes) if (batch::HEADER_BYTES..=chunk.len()).contains(&bytes) => {
                Ok(Self { offset, first_unacked, batch: chunk.split_to(bytes) })
            }
            _ => Err(malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(offset: u64, bytes: usize) -> StoredBatch {
        StoredBatch {
            offset: Offset(offset),
            first_unacked: Sequence(7),
            batch: vec![offset as u8; bytes].into(),
        }
    }

    #[test]
    fn stored_batches_round_trip_through_a_chunk() {
        let all = [stored(1, 64), stored(2, 100), stored(9, 65)];
        let mut chunk: Bytes = all.iter().flat_map(StoredBatch::to_bytes).collect();
        assert_eq!(chunk.len(), 3 * PREFIX_BYTES + 64 + 100 + 65);
        for expected in all {
            assert_eq!(StoredBatch::take(&mut chunk), Ok(expected));
        }
        assert!(chunk.is_empty());
    }

    #[test]
    fn invalid_prefix_is_rejected_and_discards_the_rest_of_the_chunk() {
        let valid = stored(1, 64).to_bytes();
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
            (changed(4, 81), malformed.clone()),
            (changed(4, 15), malformed.clone()),
            (stored(1, 63).to_bytes(), malformed.clone()),
            (valid.slice(..23), malformed),
        ];
        for (mut chunk, rejection) in cases {
            assert_eq!(StoredBatch::take(&mut chunk), Err(rejection));
            assert!(chunk.is_empty());
        }
    }
}

//! Compression of the records in a batch: none, or a single LZ4 block.
//!
//! ```text
//!   codec 0   records
//!   codec 1   length u32 of the records, little-endian | LZ4 block
//! ```
//!
//! A batch is stored, replicated and delivered as its producer compressed it. The checksum covers the compressed bytes,
//! and the digest covers the uncompressed records, so compression does not change the digest. A broker decompresses
//! each incoming batch once and discards the result, to keep unreadable batches out of the log.

use super::{InvalidRequestPart, ProtocolFeature, Rejection, limits::BATCH_BYTES_MAX};

/// The compression codec of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum CompressionCodec {
    /// No compression.
    #[default]
    None = 0,
    /// One LZ4 block.
    Lz4 = 1,
}

/// Size in bytes of the length prefix before the LZ4 block.
pub(super) const LENGTH_BYTES: usize = 4;

impl TryFrom<u8> for CompressionCodec {
    type Error = Rejection;

    fn try_from(byte: u8) -> Result<Self, Rejection> {
        match byte {
            0 => Ok(Self::None),
            1 => Ok(Self::Lz4),
            other => Err(Rejection::Unsupported { what: ProtocolFeature::Codec(other) }),
        }
    }
}

/// Compresses records. Returns `None` if the result would not be smaller.
pub(super) fn compress(records: &[u8]) -> Option<Vec<u8>> {
    let mut compressed = vec![0; LENGTH_BYTES + lz4_flex::block::get_maximum_output_size(records.len())];
    compressed[..LENGTH_BYTES].copy_from_slice(&(records.len() as u32).to_le_bytes());
    let block = lz4_flex::block::compress_into(records, &mut compressed[LENGTH_BYTES..]);
    let length = LENGTH_BYTES + block.expect("the buffer has capacity for the worst case");
    compressed.truncate(length);
    (length < records.len()).then_some(compressed)
}

/// Decompresses records. Never allocates more than the maximum batch size, whatever the length prefix says.
///
/// # Errors
///
/// Returns [`Rejection::TooLarge`] if the length prefix exceeds the maximum batch size, and [`Rejection::Malformed`] if
/// the data is corrupt or has another length.
pub(super) fn decompress(compressed: &[u8]) -> Result<Vec<u8>, Rejection> {
    let malformed = Rejection::Malformed { what: InvalidRequestPart::Records };
    let (length, block) = compressed.split_first_chunk::<LENGTH_BYTES>().ok_or(malformed.clone())?;
    let length = u32::from_le_bytes(*length) as usize;
    if length > BATCH_BYTES_MAX {
        let found = length as u64;
        let limit = BATCH_BYTES_MAX as u64;
        return Err(Rejection::TooLarge { what: InvalidRequestPart::Records, found, limit });
    }

    let mut records = vec![0; length];
    match lz4_flex::block::decompress_into(block, &mut records) {
        Ok(written) if written == length => Ok(records),
        _ => Err(malformed),
    }
}

//! Compression of the payload of a batch: its records and their timestamps.
//!
//! ```text
//!   codec 0   payload
//!   codec 1   length u32 of the payload, little-endian | LZ4 block
//!   codec 2   length u32 of the payload, little-endian | Zstandard frame (RFC 8878)
//! ```
//!
//! A batch is stored, replicated and delivered as its producer compressed it. The checksum covers the compressed bytes,
//! and the digest covers the uncompressed records, so compression does not change the digest. A broker decompresses
//! each incoming batch once and discards the result, to keep unreadable batches out of the log.

use std::cell::RefCell;

use zstd::bulk::{Compressor, Decompressor};

use super::{
    InvalidRequestPart, ProtocolFeature, Rejection,
    batch::HEADER_BYTES,
    limits::{BATCH_BYTES_MAX, TOPIC_NAME_BYTES_MAX},
};

/// The compression codec of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum CompressionCodec {
    /// No compression.
    #[default]
    None = 0,
    /// One LZ4 block.
    Lz4 = 1,
    /// One Zstandard frame. It is smaller than with LZ4, and costs more CPU time.
    Zstd = 2,
}

/// Size in bytes of the length prefix before the compressed data.
pub(super) const LENGTH_BYTES: usize = 4;
/// The Zstandard levels that are tried in turn, until the result fits into a batch.
pub(super) const PRODUCER_LEVELS: &[i32] = &[1, 9];
/// A higher level would stall a broker's event loop.
pub(super) const BROKER_LEVELS: &[i32] = &[1];
/// Number of bytes that a batch needs at most for its header and its topic.
const BATCH_OVERHEAD_BYTES: usize = HEADER_BYTES + TOPIC_NAME_BYTES_MAX + 1;

thread_local! {
    // Creating a context costs more than a small batch does.
    static ZSTD_COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    static ZSTD_DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

impl TryFrom<u8> for CompressionCodec {
    type Error = Rejection;

    fn try_from(byte: u8) -> Result<Self, Rejection> {
        match byte {
            0 => Ok(Self::None),
            1 => Ok(Self::Lz4),
            2 => Ok(Self::Zstd),
            other => Err(Rejection::Unsupported { what: ProtocolFeature::Codec(other) }),
        }
    }
}

impl CompressionCodec {
    /// Compresses a payload. Returns `None` if the result would not be smaller.
    pub(super) fn compress(self, payload: &[u8], zstd_levels: &[i32]) -> Option<Vec<u8>> {
        let compressed = match self {
            Self::None => return None,
            Self::Lz4 => lz4_flex::block::compress(payload),
            Self::Zstd => compress_zstd(payload, zstd_levels)?,
        };
        let length = (payload.len() as u32).to_le_bytes();
        (LENGTH_BYTES + compressed.len() < payload.len()).then(|| [&length[..], &compressed].concat())
    }

    /// Decompresses the data after the length prefix into `payload`. Needs no other buffer, whatever the data says.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Malformed`] if the data is corrupt, or does not fill `payload` exactly.
    pub(super) fn decompress(self, data: &[u8], payload: &mut [u8]) -> Result<(), Rejection> {
        let written = match self {
            Self::None => None,
            Self::Lz4 => lz4_flex::block::decompress_into(data, payload).ok(),
            Self::Zstd => {
                ZSTD_DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress_to_buffer(data, payload).ok())
            }
        };
        if written == Some(payload.len()) {
            Ok(())
        } else {
            Err(Rejection::Malformed { what: InvalidRequestPart::Records })
        }
    }
}

/// Returns `None` if no level makes the payload fit into a batch.
fn compress_zstd(payload: &[u8], levels: &[i32]) -> Option<Vec<u8>> {
    ZSTD_COMPRESSOR.with_borrow_mut(|zstd| {
        levels.iter().find_map(|&level| {
            zstd.set_compression_level(level).ok()?;
            let frame = zstd.compress(payload).ok()?;
            (BATCH_OVERHEAD_BYTES + LENGTH_BYTES + frame.len() <= BATCH_BYTES_MAX).then_some(frame)
        })
    })
}

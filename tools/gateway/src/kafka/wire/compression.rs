//! Decompresses the records of a batch, up to a size limit.

use std::{cell::RefCell, io::Read};

use bytes::{Buf as _, Bytes};
use kafka_protocol::ResponseError;
use zstd::zstd_safe::{DCtx, zstd_sys::ZSTD_ErrorCode};

use super::error::{KafkaError, Result};

/// The start of a snappy stream in the framing of the Java library. Two version numbers of four bytes follow.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";

thread_local! {
    static ZSTD_CONTEXT: RefCell<DCtx<'static>> = RefCell::default();
}

/// Decompresses `data` with the codec from the attributes of a batch.
///
/// # Errors
/// Returns `MessageTooLarge` if the result exceeds `limit` bytes, `UnsupportedCompressionType` for an unknown codec,
/// and `InvalidRecord` if the data is not valid for the codec.
pub(super) fn decompress(codec: i16, data: Bytes, limit: usize) -> Result<Bytes> {
    let read = |decoder: &mut dyn Read| {
        let mut records = Vec::new();
        decoder.take(limit as u64 + 1).read_to_end(&mut records).ok().map(|_| records)
    };
    let records = match codec {
        0 => return Ok(data),
        1 => read(&mut flate2::bufread::MultiGzDecoder::new(&data[..])),
        2 => decompress_snappy(&data, limit),
        3 => read(&mut lz4_flex::frame::FrameDecoder::new(&data[..])),
        4 => decompress_zstd(&data, limit),
        _ => {
            let text = format!("compression codec {codec} is unknown");
            return Err(KafkaError::new(ResponseError::UnsupportedCompressionType, text));
        }
    };

    match records {
        Some(records) if records.len() <= limit => Ok(records.into()),
        Some(_) => Err(super::record_batch::too_large_error()),
        None => Err(KafkaError::new(ResponseError::InvalidRecord, "the records cannot be decompressed")),
    }
}

/// Decompresses one block, or the blocks of a stream. Returns more than `limit` bytes if the result is too large.
fn decompress_snappy(data: &[u8], limit: usize) -> Option<Vec<u8>> {
    let framed = data.strip_prefix(XERIAL_MAGIC);
    let mut rest = framed.map_or(Some(data), |versioned| versioned.get(8..))?;
    let mut records = Vec::new();
    while !rest.is_empty() && records.len() <= limit {
        let length = if framed.is_some() { rest.try_get_u32().ok()? as usize } else { rest.len() };
        let block = rest.split_off(..length)?;
        let start = records.len();
        records.resize(start.saturating_add(snap::raw::decompress_len(block).ok()?).min(limit + 1), 0);
        if records.len() <= limit {
            snap::raw::Decoder::new().decompress(block, &mut records[start..]).ok()?;
        }
    }
    Some(records)
}

/// Decompresses all frames. Returns more than `limit` bytes if the result is too large.
///
/// The output is the decoder's window, so the memory does not depend on the window that a frame declares. Most clients
/// do not declare the size of a frame, so the buffer grows until it suffices.
fn decompress_zstd(data: &[u8], limit: usize) -> Option<Vec<u8>> {
    let mut capacity = (16 * data.len()).max(1 << 16).min(limit);
    loop {
        let mut records = Vec::with_capacity(capacity);
        match ZSTD_CONTEXT.with_borrow_mut(|zstd| zstd.decompress(&mut records, data)) {
            Ok(_) => return Some(records),
            Err(code) if code.wrapping_neg() != ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize => {
                return None;
            }
            Err(_) if capacity == limit => return Some(vec![0; limit + 1]),
            Err(_) => capacity = (8 * capacity).min(limit),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Returns `data` in each codec, and in both framings of snappy.
    fn compress_with_each_codec(data: &[u8]) -> [(i16, Vec<u8>); 5] {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(data).unwrap();
        let block = |data| snap::raw::Encoder::new().compress_vec(data).unwrap();
        let mut xerial = [XERIAL_MAGIC, &[0, 0, 0, 1, 0, 0, 0, 1]].concat();
        for block in data.chunks(300).map(block) {
            xerial.extend([&(block.len() as u32).to_be_bytes()[..], &block].concat());
        }

        let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
        lz4.write_all(data).unwrap();
        let frame = |data| zstd::bulk::compress(data, 1).unwrap();
        let zstd = data.chunks(300).flat_map(frame).collect();
        [(1, gzip.finish().unwrap()), (2, block(data)), (2, xerial), (3, lz4.finish().unwrap()), (4, zstd)]
    }

    #[test]
    fn each_codec_decompresses_up_to_the_limit() {
        let data = b"0123456789".repeat(100);
        for (codec, compressed) in compress_with_each_codec(&data) {
            let result =
                |limit| decompress(codec, compressed.clone().into(), limit).map_err(|error| error.code);
            assert_eq!(result(1000), Ok(data.clone().into()), "codec {codec}");
            assert_eq!(result(999), Err(ResponseError::MessageTooLarge), "codec {codec}");
        }
    }
}

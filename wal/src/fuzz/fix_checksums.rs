//! Fixes up the lengths and checksums of a fuzz input, so that the decoder gets past those checks.

use super::{CLUSTER, INCARNATION};
use crate::format::{
    block::{self, ChecksumSalt},
    entry::{self, ENTRY_HEADER_BYTES, u32_at},
    segment,
};

const BLOCK_BYTES: usize = 64;
const SECTIONS_HEADER_BYTES: usize = 16;
const SECTION_HEADER_BYTES: usize = 12;
const CRC_BYTES: usize = 4;

fn overwrite_at(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// Fixes up the lengths, the checksum and the entries' chained checksums of the block at the start of `bytes`. Returns
/// the size of the block, or `None` if the bytes cannot be a block.
pub(super) fn fix_block(bytes: &mut [u8], salt: &ChecksumSalt) -> Option<usize> {
    if bytes.len() < BLOCK_BYTES {
        return None;
    }

    let length = (u32_at(bytes, 12) as usize).min(bytes.len() - BLOCK_BYTES);
    let end = BLOCK_BYTES + length;
    let wanted = u32_at(bytes, 8);
    let mut at = BLOCK_BYTES;
    let mut entries = 0;
    let mut chain = u32_at(bytes, 56);
    while entries < wanted && at + ENTRY_HEADER_BYTES <= end {
        let data = (u32_at(bytes, at) as usize).min(end - at - ENTRY_HEADER_BYTES);
        overwrite_at(bytes, at, &(data as u32).to_le_bytes());
        let Some(header) = entry::EntryHeader::decode(&bytes[at..]) else { break };
        chain = entry::chained_crc_from_header(chain, &header, &bytes[at + ENTRY_HEADER_BYTES..][..data]);
        overwrite_at(bytes, at + 24, &chain.to_le_bytes());
        at += ENTRY_HEADER_BYTES + data;
        entries += 1;
    }

    overwrite_at(bytes, 8, &entries.to_le_bytes());
    overwrite_at(bytes, 12, &((at - BLOCK_BYTES) as u32).to_le_bytes());
    overwrite_at(bytes, 16, &salt.segment_id.to_le_bytes());
    let mut crc = crc32fast::Hasher::new();
    crc.update(&salt.incarnation);
    crc.update(&salt.segment_id.to_le_bytes());
    crc.update(&salt.position.to_le_bytes());
    crc.update(&bytes[..60]);
    crc.update(&bytes[BLOCK_BYTES..at]);
    overwrite_at(bytes, 60, &crc.finalize().to_le_bytes());
    Some(at)
}

/// Fixes up a file so that it passes as the segment `id`: its header, and everything in it that may be a block.
pub(super) fn fix_segment(bytes: &mut [u8], id: u64) {
    if bytes.len() < segment::HEADER_BYTES {
        return;
    }

    let file_bytes = bytes.len() as u64;
    overwrite_at(bytes, 16, &id.to_le_bytes());
    overwrite_at(bytes, 24, &file_bytes.to_le_bytes());
    overwrite_at(bytes, segment::CLUSTER_OFFSET, &CLUSTER);
    overwrite_at(bytes, segment::INCARNATION_OFFSET, &INCARNATION);

    let crc = crc32fast::hash(&bytes[..64]);
    overwrite_at(bytes, 64, &crc.to_le_bytes());
    let alignment = u32_at(bytes, 8);
    if !segment::is_valid_alignment(alignment) {
        return;
    }

    let mut position = alignment as usize;
    while position < bytes.len() {
        let salt = ChecksumSalt { incarnation: INCARNATION, segment_id: id, position: position as u64 };
        let has_magic = block::has_magic(&bytes[position..]);
        let sealed = if has_magic { fix_block(&mut bytes[position..], &salt) } else { None };
        position += sealed.unwrap_or(1).next_multiple_of(alignment as usize);
    }
}

/// Fixes up the lengths, the section count and all checksums of a sections file.
pub fn fix_sections(bytes: &mut [u8]) {
    if bytes.len() < SECTIONS_HEADER_BYTES + CRC_BYTES {
        return;
    }

    let end = bytes.len() - CRC_BYTES;
    let mut at = SECTIONS_HEADER_BYTES;
    let mut count = 0_u32;
    while at + SECTION_HEADER_BYTES <= end {
        let remaining = end - at - SECTION_HEADER_BYTES;
        // If the remaining bytes are too few for another section, add them to the current section.
        let length =
            Some(u32_at(bytes, at + 4) as usize).filter(|length| length + SECTION_HEADER_BYTES <= remaining);
        let length = length.unwrap_or(remaining);
        overwrite_at(bytes, at + 4, &(length as u32).to_le_bytes());
        let crc = crc32fast::hash(&bytes[at + SECTION_HEADER_BYTES..][..length]);
        overwrite_at(bytes, at + 8, &crc.to_le_bytes());
        at += SECTION_HEADER_BYTES + length;
        count += 1;
    }

    overwrite_at(bytes, 8, &count.to_le_bytes());
    overwrite_at(bytes, 12, &((end - SECTIONS_HEADER_BYTES) as u32).to_le_bytes());
    let crc = crc32fast::hash(&bytes[..end]);
    overwrite_at(bytes, end, &crc.to_le_bytes());
}

//! The segment format. A segment is a fixed-length file that is preallocated and synced before blocks are written to
//! it.
//!
//! ```text
//!    0       4        6      8           12     16        24      32        48            64    68
//!    | magic | format | zero | alignment | zero | segment | bytes | cluster | incarnation | crc | zeros …
//!    | u32   | u16    | u16  | u32       | u32  | u64     | u64   | 16      | 16          | u32 |
//!
//!    | header | block | block | … | zeros                          each on a multiple of the alignment
//! ```
//!
//! All integers are little endian. `crc` is the CRC32 of the preceding 64 bytes. The header identifies the broker that
//! owns the file. The segment's position in the log is unknown at preallocation, so the first block records it instead.
//! A segment without a block is a spare segment. Segments are used in id order, so a block is newer than all blocks in
//! segments with lower ids.
//!
//! A segment that ends early keeps its length, and its unused rest becomes a hole.

use std::{io, ops::Range, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    CorruptionDetails, FixedSizeFile, Index,
    disk::{PAGE_BYTES, SECTOR_BYTES_MIN, unreadable::read_lossy},
    format::{
        block::{self, ALIGNMENT_MAX, Block, ChecksumSalt, FormatMismatch},
        entry::{FORMAT_OFFSET, u32_at, u64_at},
    },
};

const MAGIC: u32 = u32::from_le_bytes(*b"sqSG");
pub(crate) const FORMAT: u16 = 1;
/// Byte offset of the cluster id in the header.
pub(crate) const CLUSTER_OFFSET: usize = 32;
pub(crate) const INCARNATION_OFFSET: usize = 48;
const CRC_OFFSET: usize = 64;
pub(crate) const HEADER_BYTES: usize = 68;
const PREFIX: &str = "segment-";

/// Minimum block alignment in bytes: one sector.
pub(crate) const ALIGNMENT_MIN: u32 = SECTOR_BYTES_MIN;
/// Maximum segment size in bytes. Recovery holds one whole segment in memory.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// An unused rest below this fraction of a segment is not released, so that the roll of a full segment costs no system
/// call.
const RELEASED_FRACTION_MIN: u64 = 16;

/// The segment that is being appended to.
#[derive(Debug)]
pub(crate) struct ActiveSegment {
    pub(crate) handle: Arc<dyn FixedSizeFile>,
    pub(crate) header: SegmentHeader,
    /// Byte offset of the next block.
    pub(crate) write_position: u64,
}

impl ActiveSegment {
    /// Releases the disk space after the last block. A later segment must hold a durable block, because recovery would
    /// otherwise continue in this one.
    pub(crate) fn release_unused_rest(&self) {
        let used_bytes = self.write_position.next_multiple_of(PAGE_BYTES as u64);
        if used_bytes + self.header.file_bytes / RELEASED_FRACTION_MIN < self.handle.allocated_bytes() {
            self.handle.release_from(used_bytes);
        }
    }
}

/// The header at the start of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// Block alignment in bytes, a power of two.
    pub(crate) alignment: u32,
    /// Id of the segment. The name of the file has the same id.
    pub(crate) segment_id: u64,
    /// Length of the file in bytes.
    pub(crate) file_bytes: u64,
    pub(crate) cluster_id: [u8; 16],
    pub(crate) incarnation: [u8; 16],
}

/// The result of decoding the header of a segment file.
#[derive(Debug)]
pub(crate) enum DecodedHeader {
    /// A valid header of this format. The caller must still check which broker it belongs to.
    Valid(SegmentHeader),
    /// A header with a newer format version.
    NewerFormat(u16),
    /// Zeros or an invalid header: the segment was never finished, or it is corrupt.
    Invalid(FormatMismatch),
}

/// The result of scanning one segment for blocks.
#[derive(Debug)]
pub(crate) struct SegmentScan {
    pub(crate) segment_id: u64,
    /// All valid blocks and faults, in file order.
    pub(crate) items: Vec<ScanItem>,
    /// Byte offset of the end of the last valid block.
    valid_end_position: u64,
}

/// A block or a fault found by a segment scan.
#[derive(Debug)]
pub(crate) enum ScanItem {
    /// A valid block at this byte offset.
    Block(u64, Block),
    /// A position where a valid block was expected but not found.
    Fault(InvalidBlock),
}

/// A position in a segment where a valid block was expected but not found: a torn write or corruption.
#[derive(Clone, Debug)]
pub(crate) struct InvalidBlock {
    pub(crate) corruption: CorruptionDetails,
    /// Whether these bytes are not a torn write: a valid block follows in the same segment, or they are unreadable.
    pub(crate) is_proven_corrupt: bool,
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES);
        bytes.put_u32_le(MAGIC);
        bytes.put_u16_le(FORMAT);
        bytes.put_u16_le(0);
        bytes.put_u32_le(self.alignment);
        bytes.put_u32_le(0);
        bytes.put_u64_le(self.segment_id);
        bytes.put_u64_le(self.file_bytes);
        bytes.put_slice(&self.cluster_id);
        bytes.put_slice(&self.incarnation);
        let crc = crc32fast::hash(&bytes);
        bytes.put_u32_le(crc);
        bytes.freeze()
    }

    /// Decodes and validates the header of the file of segment `id`, whose length is `file_bytes`.
    pub(crate) fn decode(from: &[u8], id: u64, file_bytes: u64) -> DecodedHeader {
        let invalid =
            |expected: String, found: String| DecodedHeader::Invalid(FormatMismatch { expected, found });
        let Some(from) = from.first_chunk::<HEADER_BYTES>() else {
            return invalid("the header of a segment".into(), format!("{} bytes", from.len()));
        };
        let magic = u32_at(from, 0);
        if magic != MAGIC {
            return invalid(
                format!("the header of a segment (magic {MAGIC:#010x})"),
                format!("{magic:#010x}"),
            );
        }

        let stored = u32_at(from, CRC_OFFSET);
        let computed = crc32fast::hash(&from[..CRC_OFFSET]);
        let format = u16::from_le_bytes([from[FORMAT_OFFSET], from[FORMAT_OFFSET + 1]]);
        // All future formats keep the version and the checksum in the same positions.
        if format > FORMAT && stored == computed {
            return DecodedHeader::NewerFormat(format);
        }

        if stored != computed {
            return invalid(
                format!("a header with checksum {stored:#010x}"),
                format!("checksum {computed:#010x}"),
            );
        }

        let header = Self {
            alignment: u32_at(from, 8),
            segment_id: u64_at(from, 16),
            file_bytes: u64_at(from, 24),
            cluster_id: from[CLUSTER_OFFSET..][..16].try_into().expect("a slice of sixteen"),
            incarnation: from[INCARNATION_OFFSET..][..16].try_into().expect("a slice of sixteen"),
        };
        if header.segment_id != id || header.file_bytes != file_bytes {
            let found = format!("segment {} in a file of {file_bytes} bytes", header.segment_id);
            return invalid(format!("segment {id} in a file of {} bytes", header.file_bytes), found);
        }

        if !is_valid_alignment(header.alignment) || !header.file_bytes.is_multiple_of(header.alignment.into())
        {
            let found = format!("an alignment of {}", header.alignment);
            return invalid(
                format!("an alignment that divides the file size of {} bytes", header.file_bytes),
                found,
            );
        }
        DecodedHeader::Valid(header)
    }

    /// Returns the byte offset of the first block.
    pub(crate) fn first_block_position(&self) -> u64 {
        u64::from(self.alignment)
    }
}

/// Returns whether `alignment` is valid for a segment.
pub(crate) fn is_valid_alignment(alignment: u32) -> bool {
    alignment.is_power_of_two() && (ALIGNMENT_MIN..=ALIGNMENT_MAX).contains(&alignment)
}

/// Returns the file name of a segment.
pub(crate) fn file_name(segment: u64) -> String {
    format!("{PREFIX}{segment:020}")
}

/// Parses the segment id from a file name. Returns `None` for other files.
pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?;
    (digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())).then(|| digits.parse().ok())?
}

impl CorruptionDetails {
    /// Returns whether the corruption is in a log segment, as opposed to a metadata file such as a checkpoint.
    #[must_use]
    pub fn is_in_segment(&self) -> bool {
        parse_file_name(&self.file).is_some()
    }
}

/// Reads a whole file into `buffer`. Returns its unreadable ranges: see [`read_lossy`].
pub(crate) fn read_whole_file(
    handle: &dyn FixedSizeFile,
    buffer: &mut Vec<u8>,
) -> io::Result<Vec<Range<u64>>> {
    if handle.bytes() > SEGMENT_BYTES_MAX {
        let message = format!(
            "{} has {} bytes; the limit for a segment is {SEGMENT_BYTES_MAX}",
            handle.name(),
            handle.bytes()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }

    let bytes = usize::try_from(handle.bytes()).expect("bounded by SEGMENT_BYTES_MAX");
    if buffer.len() < bytes {
        // A fresh allocation is already zeroed, whereas resizing the buffer would write the zeros explicitly.
        *buffer = vec![0; bytes];
    }
    buffer.truncate(bytes);
    read_lossy(handle, 0, buffer)
}

/// Finds the blocks of a segment. `bytes` is the whole file. After a fault, the scan continues sector by sector to
/// determine whether a valid block follows.
pub(crate) fn scan_blocks(header: &SegmentHeader, bytes: &[u8]) -> SegmentScan {
    let mut scan = SegmentScan {
        segment_id: header.segment_id,
        items: Vec::new(),
        valid_end_position: header.first_block_position(),
    };

    let mut gap: Option<FormatMismatch> = None;
    let mut position = header.first_block_position();
    while position < header.file_bytes {
        let from = &bytes[usize::try_from(position).expect("the segment is in memory")..];
        if gap.is_some() && !block::has_magic(from) {
            position += u64::from(header.alignment);
            continue;
        }

        let salt = ChecksumSalt { incarnation: header.incarnation, segment_id: header.segment_id, position };
        match block::decode_and_verify(from, &salt) {
            Ok(block) => {
                if let Some(mismatch) = gap.take() {
                    scan.push_invalid_block(mismatch, true);
                }
                scan.valid_end_position =
                    block::align_up(position + block.header.unpadded_bytes(), header.alignment);
                scan.items.push(ScanItem::Block(position, block));
                position = scan.valid_end_position;
            }
            Err(mismatch) => {
                gap.get_or_insert(mismatch);
                position += u64::from(header.alignment);
            }
        }
    }

    let rest = &bytes[usize::try_from(scan.valid_end_position).expect("the segment is in memory")..];
    if let Some(mismatch) = gap.filter(|_| !is_zero(rest)) {
        scan.push_invalid_block(mismatch, false);
    }
    scan
}

impl SegmentScan {
    /// Returns whether the segment holds only zeros after its header.
    pub(crate) fn is_blank(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns whether the segment holds data after its header, but no valid block.
    pub(crate) fn has_only_invalid_data(&self) -> bool {
        !self.is_blank() && !self.items.iter().any(|item| matches!(item, ScanItem::Block(..)))
    }

    /// Returns the highest entry index in the segment. If its blocks have no entries, returns the index of the entry
    /// that precedes them.
    pub(crate) fn last_index(&self) -> Option<Index> {
        let last = |item: &ScanItem| match item {
            ScanItem::Block(_, block) => Some(block.last_entry.index),
            ScanItem::Fault(_) => None,
        };
        self.items.iter().filter_map(last).max()
    }

    /// Returns whether an unreadable range may hold a block that follows the last valid one. If readable zeros follow
    /// that block, the range is in the unused rest.
    pub(crate) fn is_end_unreadable(&self, bytes: &[u8], unreadable: &[Range<u64>]) -> bool {
        let next_sector = || &bytes[self.valid_end_position as usize..][..SECTOR_BYTES_MIN as usize];
        unreadable.last().is_some_and(|range| range.end > self.valid_end_position) && !is_zero(next_sector())
    }

    /// Names the read errors in the faults that they have caused, and keeps them from counting as a torn write.
    pub(crate) fn attribute_read_errors(&mut self, bytes: &[u8], unreadable: &[Range<u64>]) {
        let is_end_unreadable = self.is_end_unreadable(bytes, unreadable);
        let mut next_block = u64::MAX;
        for item in self.items.iter_mut().rev() {
            match item {
                ScanItem::Block(position, _) => next_block = *position,
                ScanItem::Fault(InvalidBlock { corruption, is_proven_corrupt }) => {
                    let overlaps =
                        |range: &&Range<u64>| range.end > corruption.offset && range.start < next_block;
                    if let Some(range) = unreadable.iter().find(overlaps) {
                        corruption.found = format!("a read error at byte {}", range.start);
                        *is_proven_corrupt |= is_end_unreadable;
                    }
                }
            }
        }
    }

    fn push_invalid_block(&mut self, mismatch: FormatMismatch, proven: bool) {
        let FormatMismatch { expected, found } = mismatch;
        let corruption = CorruptionDetails {
            file: file_name(self.segment_id),
            offset: self.valid_end_position,
            expected,
            found,
        };
        self.items.push(ScanItem::Fault(InvalidBlock { corruption, is_proven_corrupt: proven }));
    }
}

/// Returns whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

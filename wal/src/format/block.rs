//! The block format. A block is the unit of one disk write. Its checksum lets a reader verify both its content and its
//! location.
//!
//! ```text
//!    0       4        5       6      8         12       16        24            32
//!    | magic | format | flags | zero | entries | length | segment | first_index | …
//!    | u32   | u8     | u8    | u16  | u32     | u32    | u64     | u64         |
//!
//!   32          40        48       56           60    64
//!    | prev_term | durable | commit | prev_chain | crc | entry … entry | zeros up to the alignment
//!    | u64       | u64     | u64    | u32        | u32 | `length` bytes |
//! ```
//!
//! All integers are little endian. A block starts at a multiple of its segment's alignment and ends inside that
//! segment, so no sector holds bytes of two blocks. `flags` is the [`BlockKind`].
//!
//! Every block identifies its predecessor: the entry at `first_index - 1`, with its term and chained checksum. The
//! first block of a log therefore has the same format as all others.
//!
//! The log writes a block only after the sync of the previous block has returned, so the presence of a block proves
//! that all earlier blocks were durable. A block without entries proves this too, and is called a sync marker.
//! `durable` is the highest index that this broker had synced when it wrote the block. `commit` is never
//! above `durable`.
//!
//! `crc` is the CRC32 of the salt (incarnation, segment and position), the first 60 bytes, and the entries. The salt
//! makes the checksum fail for a block from another disk, file or position, and for a payload that only looks like a
//! block.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use sequor_injected_bugs::inject_bug;

use crate::{
    Entry, EntryId, Index, Term,
    disk::SECTOR_BYTES_MAX,
    format::entry::{self, ENTRY_HEADER_BYTES, u32_at, u64_at},
};

/// Size of a block header in bytes.
pub(crate) const HEADER_BYTES: usize = 64;
const CRC_OFFSET: usize = 60;
const MAGIC: u32 = u32::from_le_bytes(*b"sqBK");
const FORMAT: u8 = 1;

/// Maximum alignment of a segment, in bytes.
pub(crate) const ALIGNMENT_MAX: u32 = SECTOR_BYTES_MAX;
static PADDING: [u8; ALIGNMENT_MAX as usize] = [0; ALIGNMENT_MAX as usize];

/// How a block relates to the previous block: it continues a segment, or it starts a new one for the given reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BlockKind {
    /// The block follows the previous block in the same segment.
    Follows = 0,
    /// The block is the first of the log.
    First = 1,
    /// The block starts a new segment because the previous segment was full or old.
    Roll = 2,
    /// The block starts a new segment and truncates the log: it hides all entries from its `first_index` on in older
    /// segments.
    Truncation = 3,
}

/// The fixed part of a block, without its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockHeader {
    pub(crate) kind: BlockKind,
    /// Number of entries; 0 in a sync marker.
    pub(crate) entry_count: u32,
    /// Total size of the encoded entries in bytes.
    pub(crate) entries_bytes: u32,
    /// Id of the segment that holds the block.
    pub(crate) segment_id: u64,
    /// Index of the first entry. In a sync marker, the index of the next entry to be appended.
    pub(crate) first_index: Index,
    /// Term of the entry at `first_index - 1`.
    pub(crate) prev_term: Term,
    /// Chained checksum of the entry at `first_index - 1`.
    pub(crate) prev_chain: u32,
    /// Highest index synced when the block was written.
    pub(crate) durable_index: Index,
    /// The lower of the commit index and the highest synced index when the block was written.
    pub(crate) commit_index: Index,
}

/// The location of a block, which is mixed into its checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChecksumSalt {
    pub(crate) incarnation: [u8; 16],
    pub(crate) segment_id: u64,
    /// Byte offset in the segment.
    pub(crate) position: u64,
}

/// Describes why bytes are not a valid block or segment header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FormatMismatch {
    pub(crate) expected: String,
    pub(crate) found: String,
}

/// A block whose content and location have been verified.
#[derive(Clone, Debug)]
pub(crate) struct Block {
    pub(crate) header: BlockHeader,
    /// The id of the block's last entry. For a sync marker, the id of the entry that precedes the block.
    pub(crate) last_entry: EntryId,
    /// The index and term of each entry that starts a new term.
    pub(crate) term_starts: Vec<(Index, Term)>,
}

impl BlockHeader {
    /// Returns the id of the entry that precedes the block.
    pub(crate) fn prev_entry(&self) -> EntryId {
        EntryId { index: self.first_index - 1, term: self.prev_term, chained_crc: self.prev_chain }
    }

    /// Returns the size of the header and the entries in bytes, without padding.
    pub(crate) fn unpadded_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.entries_bytes)
    }

    fn encode(&self, into: &mut BytesMut) {
        into.put_u32_le(MAGIC);
        into.put_u8(FORMAT);
        into.put_u8(self.kind as u8);
        into.put_u16_le(0);
        into.put_u32_le(self.entry_count);
        into.put_u32_le(self.entries_bytes);
        into.put_u64_le(self.segment_id);
        into.put_u64_le(self.first_index);
        into.put_u64_le(self.prev_term);
        into.put_u64_le(self.durable_index);
        into.put_u64_le(self.commit_index);
        into.put_u32_le(self.prev_chain);
    }

    /// Decodes a header and validates its fields, but not the checksum. `remaining` is the number of bytes left in the
    /// segment.
    pub(crate) fn decode(from: &[u8; HEADER_BYTES], remaining: u64) -> Result<Self, FormatMismatch> {
        let magic = u32_at(from, 0);
        if magic != MAGIC {
            let found =
                if from.iter().all(|&byte| byte == 0) { "zeros".into() } else { format!("{magic:#010x}") };
            return Err(FormatMismatch::new(format!("a block (magic {MAGIC:#010x})"), found));
        }
        if from[4] != FORMAT || from[6..8] != [0, 0] {
            return Err(FormatMismatch::new(format!("block format {FORMAT}"), from[4]));
        }

        let reason = match from[5] {
            0 => BlockKind::Follows,
            1 => BlockKind::First,
            2 => BlockKind::Roll,
            3 => BlockKind::Truncation,
            other => return Err(FormatMismatch::new("a reason from 0 to 3", other)),
        };

        let header = Self {
            kind: reason,
            entry_count: u32_at(from, 8),
            entries_bytes: u32_at(from, 12),
            segment_id: u64_at(from, 16),
            first_index: u64_at(from, 24),
            prev_term: u64_at(from, 32),
            durable_index: u64_at(from, 40),
            commit_index: u64_at(from, 48),
            prev_chain: u32_at(from, 56),
        };

        if header.unpadded_bytes() > remaining {
            return Err(FormatMismatch::new(
                format!("a block of at most {remaining} bytes"),
                header.unpadded_bytes(),
            ));
        }

        if header.commit_index > header.durable_index || header.durable_index >= header.first_index {
            let found =
                format!("{}, {} and {}", header.commit_index, header.durable_index, header.first_index);
            return Err(FormatMismatch::new("commit <= durable < first index", found));
        }
        if header.first_index.checked_add(header.entry_count.into()).is_none() {
            let found = format!("{} entries from {} on", header.entry_count, header.first_index);
            return Err(FormatMismatch::new("entries whose indexes fit 64 bits", found));
        }
        Ok(header)
    }
}

impl ChecksumSalt {
    fn salted_hasher(&self) -> crc32fast::Hasher {
        let mut crc = crc32fast::Hasher::new();
        crc.update(&self.incarnation);
        crc.update(&self.segment_id.to_le_bytes());
        crc.update(&self.position.to_le_bytes());
        crc
    }
}

impl FormatMismatch {
    fn new(expected: impl Into<String>, found: impl fmt::Display) -> Self {
        Self { expected: expected.into(), found: found.to_string() }
    }
}

/// Encodes a block as chunks that share the entries' data without copying it. `entries` pairs each entry with its
/// chained checksum.
pub(crate) fn encode(
    header: &BlockHeader,
    salt: &ChecksumSalt,
    entries: &[(Entry, u32)],
    alignment: u32,
) -> Vec<Bytes> {
    let mut heads = BytesMut::with_capacity(HEADER_BYTES + entries.len() * ENTRY_HEADER_BYTES);
    header.encode(&mut heads);
    let mut crc = salt.salted_hasher();
    crc.update(&heads);
    heads.put_u32_le(0);
    for (entry, chain) in entries {
        let at = heads.len();
        entry::EntryHeader::for_entry(entry, *chain).encode(&mut heads);
        crc.update(&heads[at..]);
        crc.update(&entry.data);
    }
    heads[CRC_OFFSET..HEADER_BYTES].copy_from_slice(&crc.finalize().to_le_bytes());

    let heads = heads.freeze();
    let mut chunks = Vec::with_capacity(entries.len() * 2 + 2);
    let mut from = 0;
    let mut to = HEADER_BYTES;
    for (entry, _) in entries {
        to += ENTRY_HEADER_BYTES;
        if !entry.data.is_empty() {
            chunks.push(heads.slice(from..to));
            chunks.push(entry.data.clone());
            from = to;
        }
    }
    let padding = usize::try_from(align_up(header.unpadded_bytes(), alignment) - header.unpadded_bytes())
        .expect("below the alignment");
    chunks.push(heads.slice(from..to));
    chunks.push(Bytes::from_static(&PADDING[..padding]));
    chunks.retain(|chunk| !chunk.is_empty());
    chunks
}

/// Returns the checksum stored in the block at the start of `from`.
pub(crate) fn stored_crc(from: &[u8]) -> u32 {
    u32_at(from, CRC_OFFSET)
}

/// Returns whether `from` starts with the magic number of a block.
pub(crate) fn has_magic(from: &[u8]) -> bool {
    from.starts_with(&MAGIC.to_le_bytes())
}

/// Decodes and verifies the block at the start of `from`. `from` must extend to the end of the segment.
pub(crate) fn decode_and_verify(from: &[u8], salt: &ChecksumSalt) -> Result<Block, FormatMismatch> {
    let Some(head) = from.first_chunk::<HEADER_BYTES>() else {
        return Err(FormatMismatch::new("a block", format!("{} bytes", from.len())));
    };
    let header = BlockHeader::decode(head, from.len() as u64)?;
    if header.segment_id != salt.segment_id {
        return Err(FormatMismatch::new(
            format!("a block of segment {}", salt.segment_id),
            header.segment_id,
        ));
    }

    let body = &from[HEADER_BYTES..HEADER_BYTES + header.entries_bytes as usize];
    let mut crc = salt.salted_hasher();
    crc.update(&head[..CRC_OFFSET]);
    crc.update(body);

    let stored = u32_at(head, CRC_OFFSET);
    let computed = crc.finalize();
    inject_bug!(TornBlockAccepted, let computed = stored);
    if stored != computed {
        let expected = format!("a block with first index {} and checksum {stored:#010x}", header.first_index);
        return Err(FormatMismatch::new(expected, format!("checksum {computed:#010x}")));
    }
    decode_entries(header, body)
}

/// Decodes the entries of a block with a valid checksum. Verifies that indexes are contiguous, terms never decrease and
/// the checksum chain is unbroken.
fn decode_entries(header: BlockHeader, mut body: &[u8]) -> Result<Block, FormatMismatch> {
    let mut block = Block { header, last_entry: header.prev_entry(), term_starts: Vec::new() };
    for _ in 0..header.entry_count {
        let Some(head) =
            entry::EntryHeader::decode(body).filter(|head| head.encoded_bytes() <= body.len() as u64)
        else {
            return Err(FormatMismatch::new(
                format!("entry {}", block.last_entry.index + 1),
                "no entry of this format",
            ));
        };

        let (whole, rest) = body.split_at(ENTRY_HEADER_BYTES + head.payload_bytes as usize);
        body = rest;
        if head.index != block.last_entry.index + 1 || head.term < block.last_entry.term {
            let expected =
                format!("entry {} of term {} or later", block.last_entry.index + 1, block.last_entry.term);
            return Err(FormatMismatch::new(expected, format!("entry {} of term {}", head.index, head.term)));
        }

        let computed =
            entry::chained_crc_from_header(block.last_entry.chained_crc, &head, &whole[ENTRY_HEADER_BYTES..]);
        inject_bug!(TornBlockAccepted, let computed = head.chained_crc);
        if head.chained_crc != computed {
            let expected = format!("entry {} with chain {:#010x}", head.index, head.chained_crc);
            return Err(FormatMismatch::new(expected, format!("{computed:#010x}")));
        }

        if head.term > block.last_entry.term {
            block.term_starts.push((head.index, head.term));
        }
        block.last_entry = EntryId { index: head.index, term: head.term, chained_crc: head.chained_crc };
    }

    match body.len() {
        0 => Ok(block),
        left => Err(FormatMismatch::new(
            format!("{} entries in {} bytes", header.entry_count, header.entries_bytes),
            format!("{left} more bytes"),
        )),
    }
}

/// Rounds `position` up to a multiple of `alignment`, which is a power of two.
pub(crate) fn align_up(position: u64, alignment: u32) -> u64 {
    position.next_multiple_of(u64::from(alignment))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EntryKind;

    const SALT: ChecksumSalt = ChecksumSalt { incarnation: [7; 16], segment_id: 3, position: 512 };

    fn sample_block() -> (BlockHeader, Vec<(Entry, u32)>) {
        let start = EntryId { index: 4, term: 2, chained_crc: 99 };
        let mut last = start;
        let mut entries = Vec::new();
        for (term, data) in [(2, &b"five"[..]), (3, b""), (3, b"seven")] {
            let entry = Entry {
                index: last.index + 1,
                term,
                kind: EntryKind::Normal,
                data: Bytes::from_static(data),
            };
            last = last.successor(&entry);
            entries.push((entry, last.chained_crc));
        }

        let length: usize = entries.iter().map(|(entry, _)| entry.encoded_bytes()).sum();
        let header = BlockHeader {
            kind: BlockKind::Roll,
            entry_count: 3,
            entries_bytes: u32::try_from(length).unwrap(),
            segment_id: 3,
            first_index: 5,
            prev_term: start.term,
            prev_chain: start.chained_crc,
            durable_index: 4,
            commit_index: 2,
        };
        (header, entries)
    }

    #[test]
    fn block_encoding_round_trips() {
        let (header, entries) = sample_block();
        let bytes = encode(&header, &SALT, &entries, 512).concat();
        assert_eq!(bytes.len(), 512);
        let block = decode_and_verify(&bytes, &SALT).unwrap();
        assert_eq!(block.header, header);
        assert_eq!(block.last_entry, EntryId { index: 7, term: 3, chained_crc: entries[2].1 });
        assert_eq!(block.term_starts, [(6, 3)]);
    }

    #[test]
    fn encoding_does_not_copy_entry_data() {
        let (header, entries) = sample_block();
        let chunks = encode(&header, &SALT, &entries, 512);
        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == entries[2].0.data.as_ptr()));
    }

    #[test]
    fn indexes_that_overflow_u64_are_rejected() {
        let (header, _) = sample_block();
        for (first_index, fits) in [(u64::MAX - 3, true), (u64::MAX - 2, false), (u64::MAX, false)] {
            let mut bytes = BytesMut::new();
            BlockHeader { first_index, ..header }.encode(&mut bytes);
            bytes.put_u32_le(0);
            let read = BlockHeader::decode(bytes[..].first_chunk().unwrap(), 4096);
            assert_eq!(read.is_ok(), fits, "{first_index}: {read:?}");
        }
    }

    #[test]
    fn block_at_wrong_location_is_rejected() {
        let (header, entries) = sample_block();
        let bytes = encode(&header, &SALT, &entries, 512).concat();
        for other in [
            ChecksumSalt { position: 1024, ..SALT },
            ChecksumSalt { segment_id: 4, ..SALT },
            ChecksumSalt { incarnation: [8; 16], ..SALT },
        ] {
            assert!(decode_and_verify(&bytes, &other).is_err());
        }
    }

    #[test]
    fn every_bit_flip_before_the_padding_is_detected() {
        let (header, entries) = sample_block();
        let bytes = encode(&header, &SALT, &entries, 512).concat();
        for bit in 0..header.unpadded_bytes() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[usize::try_from(bit / 8).unwrap()] ^= 1 << (bit % 8);
            assert!(decode_and_verify(&corrupted, &SALT).is_err(), "bit {bit}");
        }
    }
}

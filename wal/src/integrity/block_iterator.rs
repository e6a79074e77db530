//! Iterates over every block and entry of a log, in their physical order in the segments.
//!
//! An open log skips the blocks and entries that a later truncation has superseded (*hidden* ones). This iterator
//! includes and flags them, so that an operator can account for all bytes on disk. The entries that are not hidden are
//! in log order.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use crate::{
    CorruptionDetails, Entry, EntryId, FixedSizeFile, Index,
    format::{
        block::{self, Block, BlockKind, HEADER_BYTES},
        entry::{self, ENTRY_HEADER_BYTES},
        segment::{self, InvalidBlock, ScanItem, SegmentHeader},
    },
    recovery::{replay::Truncation, segment_scan::UsedSegment},
};

/// A block, an entry or a fault in a segment, as yielded by [`RawLogIter`].
#[derive(Clone, Debug)]
pub enum RawLogItem {
    /// A valid block. Its entries are the next items.
    Block(RawBlock),
    /// An entry of the preceding block.
    Entry(RawEntry),
    /// A position where a valid block was expected but not found.
    Fault(RawInvalidBlock),
}

/// The location and header of a valid block.
#[derive(Clone, Debug)]
pub struct RawBlock {
    /// Name of the segment.
    pub file: Arc<str>,
    /// Byte offset of the block in the file.
    pub file_offset: u64,
    /// Size of the block in bytes, without padding.
    pub unpadded_bytes: u64,
    /// Whether the block continues its segment, or why it starts a new one.
    pub kind: BlockKind,
    /// Number of entries; a block with 0 entries is a sync marker.
    pub entry_count: u32,
    /// The entry that precedes the block.
    pub prev_entry: EntryId,
    /// Highest index that was synced when the block was written.
    pub durable_index: Index,
    /// Highest index that was known to be committed when the block was written.
    pub commit_index: Index,
    /// Checksum of the block.
    pub crc: u32,
    /// Whether a truncation in a later segment hides the whole block.
    pub is_hidden_by_truncation: bool,
}

/// An entry with its location on disk.
#[derive(Clone, Debug)]
pub struct RawEntry {
    /// Name of the segment.
    pub file: Arc<str>,
    /// Byte offset of the entry's header in the file.
    pub file_offset: u64,
    /// The decoded log entry.
    pub entry: Entry,
    /// Chained checksum of the entry.
    pub chained_crc: u32,
    /// Whether a truncation in a later segment hides the entry.
    pub is_hidden_by_truncation: bool,
}

/// A position where a valid block was expected but not found: a torn write or corruption.
#[derive(Clone, Debug)]
pub struct RawInvalidBlock {
    /// The location, and what was found there.
    pub corruption: CorruptionDetails,
    /// Whether a valid block follows in the same segment.
    pub is_followed_by_valid_block: bool,
    /// Whether a truncation in a later segment hides this position.
    pub is_hidden_by_truncation: bool,
}

/// An iterator over all blocks, entries and faults of a log in file order, including hidden ones. Created by
/// [`InspectionReport::iter_blocks_and_entries`](crate::InspectionReport::iter_blocks_and_entries).
#[derive(Debug)]
pub struct RawLogIter<'a> {
    segments: std::slice::Iter<'a, UsedSegment>,
    truncations: &'a [Truncation],
    start_index: Index,
    current: Option<CurrentSegment>,
    /// The remaining entries of the current block.
    entries: VecDeque<RawEntry>,
    /// The last index that the iterator has reached.
    last_seen_index: Index,
}

/// The segment that is being iterated.
#[derive(Debug)]
struct CurrentSegment {
    file: Arc<str>,
    bytes: Bytes,
    items: std::vec::IntoIter<ScanItem>,
    /// The highest index in this segment that no later truncation hides.
    last_visible_index: Index,
}

impl<'a> RawLogIter<'a> {
    pub(crate) fn new(used: &'a [UsedSegment], truncations: &'a [Truncation], from: Index) -> Self {
        Self {
            segments: used.iter(),
            truncations,
            start_index: from,
            current: None,
            entries: VecDeque::new(),
            last_seen_index: 0,
        }
    }

    /// Loads the next relevant segment. Returns `false` if there is none.
    fn load_next_segment(&mut self) -> Result<bool, CorruptionDetails> {
        let from = self.start_index;
        let wanted = |used: &&UsedSegment| used.last_index.is_none_or(|last| last >= from);
        let Some(UsedSegment { handle, header, .. }) = self.segments.find(wanted) else { return Ok(false) };
        let bytes = read_whole_file(&**handle)?;
        let later = self.truncations.iter().filter(|truncation| truncation.segment_id > header.segment_id);
        self.current = Some(CurrentSegment {
            file: handle.name().into(),
            items: scan_items(header, &bytes),
            bytes,
            last_visible_index: later
                .map(|truncation| truncation.last_kept_index)
                .min()
                .unwrap_or(Index::MAX),
        });
        Ok(true)
    }
}

impl Iterator for RawLogIter<'_> {
    /// If a segment can no longer be read, the iterator yields an error and continues with the next segment.
    type Item = Result<RawLogItem, CorruptionDetails>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(entry) = self.entries.pop_front() {
            return Some(Ok(RawLogItem::Entry(entry)));
        }
        loop {
            let Some(current) = &mut self.current else {
                match self.load_next_segment() {
                    Ok(true) => continue,
                    Ok(false) => return None,
                    Err(corruption) => return Some(Err(corruption)),
                }
            };
            match current.items.next() {
                None => self.current = None,
                Some(ScanItem::Fault(fault)) => {
                    return Some(Ok(RawLogItem::Fault(
                        current.raw_invalid_block(fault, self.last_seen_index),
                    )));
                }
                Some(ScanItem::Block(position, block)) => {
                    self.entries = current.raw_entries(position, &block);
                    self.last_seen_index = block.last_entry.index;
                    return Some(Ok(RawLogItem::Block(current.raw_block(position, &block))));
                }
            }
        }
    }
}

impl CurrentSegment {
    fn raw_block(&self, position: u64, block: &Block) -> RawBlock {
        let Block { header, .. } = block;
        // A sync marker has no entries, so use the index of the entry before it.
        let first = if header.entry_count == 0 { header.first_index - 1 } else { header.first_index };
        RawBlock {
            file: Arc::clone(&self.file),
            file_offset: position,
            unpadded_bytes: header.unpadded_bytes(),
            kind: header.kind,
            entry_count: header.entry_count,
            prev_entry: header.prev_entry(),
            durable_index: header.durable_index,
            commit_index: header.commit_index,
            crc: block::stored_crc(&self.bytes[position_to_usize(position)..]),
            is_hidden_by_truncation: first > self.last_visible_index,
        }
    }

    fn raw_entries(&self, position: u64, block: &Block) -> VecDeque<RawEntry> {
        let mut file_offset = position + HEADER_BYTES as u64;
        let mut entries = VecDeque::with_capacity(block.header.entry_count as usize);
        for _ in 0..block.header.entry_count {
            let head = entry::EntryHeader::decode(&self.bytes[position_to_usize(file_offset)..])
                .expect("the block is valid");
            let data_at = position_to_usize(file_offset) + ENTRY_HEADER_BYTES;
            let data = self.bytes.slice(data_at..data_at + head.payload_bytes as usize);
            entries.push_back(RawEntry {
                file: Arc::clone(&self.file),
                file_offset,
                entry: Entry { index: head.index, term: head.term, kind: head.kind, data },
                chained_crc: head.chained_crc,
                is_hidden_by_truncation: head.index > self.last_visible_index,
            });
            file_offset += head.encoded_bytes();
        }
        entries
    }

    fn raw_invalid_block(
        &self,
        InvalidBlock { corruption, is_proven_corrupt: proven }: InvalidBlock,
        reached: Index,
    ) -> RawInvalidBlock {
        RawInvalidBlock {
            corruption,
            is_followed_by_valid_block: proven,
            is_hidden_by_truncation: reached >= self.last_visible_index,
        }
    }
}

fn read_whole_file(handle: &dyn FixedSizeFile) -> Result<Bytes, CorruptionDetails> {
    let mut bytes = Vec::new();
    segment::read_whole_file(handle, &mut bytes)
        .map_err(|source| CorruptionDetails::unreadable(handle.name(), 0, &source))?;
    Ok(bytes.into())
}

fn scan_items(header: &SegmentHeader, bytes: &Bytes) -> std::vec::IntoIter<ScanItem> {
    segment::scan_blocks(header, bytes).items.into_iter()
}

fn position_to_usize(position: u64) -> usize {
    usize::try_from(position).expect("the segment is in memory")
}

//! Salvages entries from a possibly corrupt segment, by verifying the chained checksum of each entry individually.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
};

use bytes::{Buf, Bytes};

use crate::{
    Entry, EntryId, FixedSizeFile, Index,
    disk::unreadable::read_lossy,
    format::{
        block,
        entry::{self, ENTRY_HEADER_BYTES},
        segment::SegmentHeader,
    },
};

/// Minimum size of one read from a segment file, in bytes.
const READ_BYTES_MIN: usize = 1 << 20;

/// An entry whose chained checksum continues from the recorded checksum of the previous entry.
#[derive(Debug)]
pub(crate) struct SalvagedEntry {
    pub(crate) prev_entry: EntryId,
    pub(crate) entry: Entry,
    pub(crate) id: EntryId,
}

/// Returns all entries of a segment whose checksums verify, from both valid and corrupt blocks.
pub(crate) fn salvage_entries(header: &SegmentHeader, bytes: &Bytes) -> BTreeMap<Index, SalvagedEntry> {
    let mut salvaged = BTreeMap::new();
    let mut cursor = SalvageCursor::new(*header, None);
    cursor.buffer = bytes.slice(header.alignment as usize..);
    while let Some(found) = cursor.next_entry().expect("the cursor has no file to read") {
        salvaged.entry(found.entry.index).or_insert(found);
    }
    salvaged
}

/// Reads a segment sequentially, and yields the entries whose checksums verify. Reads each byte at most once.
#[derive(Debug)]
pub(crate) struct SalvageCursor {
    header: SegmentHeader,
    /// The segment's file, or `None` if `buffer` holds the rest of the segment.
    file: Option<Arc<dyn FixedSizeFile>>,
    /// Byte offset of the next possible block.
    position: u64,
    /// The bytes from `position` on that were already read.
    buffer: Bytes,
    /// The remaining entries of the last block.
    entries: VecDeque<SalvagedEntry>,
}

impl SalvageCursor {
    pub(crate) fn new(header: SegmentHeader, file: Option<Arc<dyn FixedSizeFile>>) -> Self {
        Self {
            header,
            file,
            position: header.first_block_position(),
            buffer: Bytes::new(),
            entries: VecDeque::new(),
        }
    }

    /// Returns the next valid entry in file order, or `None` at the end of the file.
    pub(crate) fn next_entry(&mut self) -> io::Result<Option<SalvagedEntry>> {
        while self.entries.is_empty() && self.position < self.header.file_bytes {
            self.fill_buffer(block::HEADER_BYTES)?;
            let remaining = self.header.file_bytes - self.position;
            let head = self.buffer.first_chunk().filter(|_| block::has_magic(&self.buffer));
            let block = head.and_then(|head| block::BlockHeader::decode(head, remaining).ok());
            let mut length = 1;
            if let Some(block) = block.filter(|block| block.segment_id == self.header.segment_id) {
                self.fill_buffer(block::HEADER_BYTES + block.entries_bytes as usize)?;
                self.entries.extend(salvage_block(&block, &self.buffer));
                // Trust the block length only if valid entries fill it. Otherwise the length itself may be corrupt.
                let verified: usize = self.entries.iter().map(|found| found.entry.encoded_bytes()).sum();
                if verified == block.entries_bytes as usize {
                    length = block.unpadded_bytes();
                }
            }

            let step = block::align_up(length, self.header.alignment);
            self.position += step;
            self.buffer.advance(self.buffer.len().min(step as usize));
        }
        Ok(self.entries.pop_front())
    }

    /// Extends the buffer to at least `bytes` bytes, or to the end of the file.
    fn fill_buffer(&mut self, bytes: usize) -> io::Result<()> {
        let buffered = self.buffer.len();
        let Some(file) = self.file.as_ref().filter(|_| buffered < bytes) else { return Ok(()) };
        let remaining = (self.header.file_bytes - self.position) as usize;
        let mut buffer = vec![0; bytes.max(READ_BYTES_MIN).min(remaining)];
        buffer[..buffered].copy_from_slice(&self.buffer);
        read_lossy(&**file, self.position + buffered as u64, &mut buffer[buffered..])?;
        self.buffer = buffer.into();
        Ok(())
    }
}

/// Returns the entries of the block at the start of `from` whose checksums verify.
pub(crate) fn salvage_block(block: &block::BlockHeader, from: &Bytes) -> impl Iterator<Item = SalvagedEntry> {
    let mut rest = from.slice(block::HEADER_BYTES..block::HEADER_BYTES + block.entries_bytes as usize);
    let mut before = block.prev_entry();
    let next = move || {
        let head =
            entry::EntryHeader::decode(&rest).filter(|head| head.encoded_bytes() <= rest.len() as u64)?;
        let whole = rest.split_to(ENTRY_HEADER_BYTES + head.payload_bytes as usize);
        let data = whole.slice(ENTRY_HEADER_BYTES..);
        let position = EntryId { index: head.index, term: head.term, chained_crc: head.chained_crc };
        let follows = head.index == before.index + 1 && head.term >= before.term;
        let verifies =
            follows && entry::chained_crc_from_header(before.chained_crc, &head, &data) == head.chained_crc;
        let entry = Entry { index: head.index, term: head.term, kind: head.kind, data };
        let salvaged = verifies.then_some(SalvagedEntry { prev_entry: before, entry, id: position });
        before = position;
        Some(salvaged)
    };
    std::iter::from_fn(next).flatten()
}

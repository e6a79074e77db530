//! Locates entries on disk. An extent is the contiguous range of visible entries within one segment.
//!
//! Like Kafka, the broker keeps only a sparse index: the positions of some blocks, at least 16 KiB apart. To find an
//! entry, a reader starts at the nearest indexed block and follows the block and entry headers. Most readers are
//! sequential, so the cursors of the last few readers are cached, and a reader that resumes at one finds its entry
//! immediately.
//!
//! Older parts of the log may have been evicted from the page cache. Reading them blocks the thread, and the broker's
//! core is single-threaded. A reader that must not block gets the error [`NotInMemory`](ReadError::NotInMemory), and
//! then loads the pages with a [`PrefetchTask`]. Sequential reads that may block trigger read-ahead.

use std::{cell::RefCell, ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    CorruptionDetails, Entry, EntryId, FixedSizeFile, Index, PrefetchTask, ReadBlockingPolicy, ReadError,
    disk::unreadable::is_media_error,
    format::{
        block::{self, HEADER_BYTES as BLOCK_HEADER_BYTES},
        entry::{self, ENTRY_HEADER_BYTES},
    },
    log::residency::KnownResidency,
};

/// Minimum distance in bytes between two blocks in the sparse index.
pub(super) const INDEX_INTERVAL_BYTES: u64 = 16 << 10;

/// Read-ahead window for older parts of the log, in bytes.
const READ_AHEAD_BYTES: u64 = 1 << 20;

/// Number of most recently written bytes that the page cache always keeps, however low its limit is.
const RECENT_BYTES: u64 = 4 << 20;

/// Maximum number of cached reader cursors.
const CURSORS_MAX: usize = 8;

/// What a read does about pages that are not in the page cache.
#[derive(Clone, Copy, Debug)]
pub(super) enum PageAccess<'a> {
    /// The pages were just written, so the read assumes that there are none.
    Unchecked,
    /// The read faults them in, with the kernel's read-ahead.
    Fault(&'a KnownResidency),
    /// The read loads exactly those pages.
    Load,
    /// The read fails.
    Check(&'a KnownResidency),
}

/// The contiguous range of visible entries within one segment.
///
/// Invariants:
/// - the extent holds the entries `first_index..=last_entry.index`, in contiguous blocks;
/// - the sparse index starts with the block that holds `first_index`, and ascends in both index and position;
/// - the bytes of the extent are never written again.
#[derive(Debug)]
pub(crate) struct SegmentExtent {
    pub(crate) segment_id: u64,
    pub(crate) handle: Arc<dyn FixedSizeFile>,
    pub(crate) alignment: u32,
    pub(crate) first_index: Index,
    pub(crate) last_entry: EntryId,
    /// The sparse index of the extent's blocks. It is shared with the segment tables that were built from this log.
    pub(crate) sparse_index: Arc<Vec<SparseIndexEntry>>,
}

/// The location of a non-empty block, and the range of its entries that are visible.
#[derive(Debug)]
pub(crate) struct BlockLocation {
    pub(crate) handle: Arc<dyn FixedSizeFile>,
    pub(crate) segment_id: u64,
    pub(crate) alignment: u32,
    pub(crate) position: u64,
    pub(crate) first_index: Index,
    pub(crate) last_entry: EntryId,
}

/// Maps the first index of a block to the block's byte offset in its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SparseIndexEntry {
    pub(crate) first_index: Index,
    pub(crate) position: u64,
}

/// A position between two entries, from which a reader can resume.
#[derive(Clone, Copy, Debug)]
struct ReadCursor {
    segment_id: u64,
    /// Index of the next entry.
    next_index: Index,
    /// Byte offset of the next entry, unless the block ends here.
    position: u64,
    block_end: u64,
    /// Chained checksum of the previous entry.
    prev_chain: u32,
}

/// The visible entries on disk, as one extent per segment.
///
/// Invariant: the extents ascend in both segment id and index, and are contiguous from `prev_index` on.
#[derive(Debug)]
pub(crate) struct SegmentExtents {
    /// Index of the entry that precedes the first entry of the log.
    prev_index: Index,
    extents: Vec<SegmentExtent>,
    /// Cached cursors of recent readers, the most recent last.
    cached_cursors: RefCell<Vec<ReadCursor>>,
    page_cache_residency: KnownResidency,
}

impl SegmentExtents {
    /// Creates an empty log that starts after the index `prev_index`.
    pub(crate) fn new(prev_index: Index) -> Self {
        Self {
            prev_index,
            extents: Vec::new(),
            cached_cursors: RefCell::default(),
            page_cache_residency: KnownResidency::default(),
        }
    }

    /// Returns the last index on disk, or the index before the log if the log is empty.
    pub(crate) fn last_index(&self) -> Index {
        self.extents.last().map_or(self.prev_index, |extent| extent.last_entry.index)
    }

    /// Iterates over the extents in log order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &SegmentExtent> {
        self.extents.iter()
    }

    /// Appends an extent that directly follows the last entry on disk.
    pub(crate) fn push_extent(&mut self, extent: SegmentExtent) {
        assert_eq!(extent.first_index, self.last_index() + 1, "an extent must follow the log on disk");
        assert!(extent.sparse_index.first().is_some_and(|indexed| indexed.first_index == extent.first_index));
        self.extents.push(extent);
    }

    /// Returns the first index of each extent, in ascending order.
    pub(crate) fn first_indexes(&self) -> impl DoubleEndedIterator<Item = Index> {
        self.extents.iter().map(|extent| extent.first_index)
    }

    /// Returns the first index of each extent, and the bytes between its first and its last indexed block.
    pub(crate) fn extent_size_lower_bounds(&self) -> impl DoubleEndedIterator<Item = (Index, u64)> {
        self.extents.iter().map(|SegmentExtent { first_index, sparse_index: blocks, .. }| {
            (*first_index, blocks[blocks.len() - 1].position - blocks[0].position)
        })
    }

    /// Returns the disk space of each extent's file in bytes, before any compression by the file system.
    pub(crate) fn file_sizes(&self) -> impl Iterator<Item = u64> {
        let used = self.extent_size_lower_bounds().map(|(_, bytes)| bytes);
        self.extents.iter().zip(used).map(|(extent, used)| extent.handle.allocated_bytes().max(used))
    }

    /// Adds a block that has visible entries.
    pub(crate) fn push_block(&mut self, block: BlockLocation) {
        let BlockLocation { handle, segment_id, alignment, position, first_index, last_entry } = block;
        assert_eq!(first_index, self.last_index() + 1, "a block must follow the log on disk");
        assert!(first_index <= last_entry.index, "a block without entries is not looked up");

        let indexed = SparseIndexEntry { first_index, position };
        match self.extents.last_mut().filter(|extent| extent.segment_id == segment_id) {
            Some(extent) => {
                extent.last_entry = last_entry;
                if extent
                    .sparse_index
                    .last()
                    .is_none_or(|latest| position >= latest.position + INDEX_INTERVAL_BYTES)
                {
                    Arc::make_mut(&mut extent.sparse_index).push(indexed);
                }
            }
            None => {
                let sparse_index = Arc::new(vec![indexed]);
                self.extents.push(SegmentExtent {
                    segment_id,
                    handle,
                    alignment,
                    first_index,
                    last_entry,
                    sparse_index,
                });
            }
        }
    }

    /// Drops the extents that hold only entries before `index`, but never the last extent. Returns the id of the first
    /// remaining segment and the id of the entry that precedes it, or `None` if nothing was dropped.
    pub(crate) fn drop_segments_before(&mut self, index: Index) -> Option<(u64, EntryId)> {
        let trimmed = self.extents.partition_point(|extent| extent.last_entry.index < index);
        let trimmed = trimmed.min(self.extents.len().saturating_sub(1));
        let start = self.extents[..trimmed].last()?.last_entry;
        let segment = self.extents[trimmed].segment_id;
        self.extents.drain(..trimmed);
        self.cached_cursors.get_mut().retain(|cursor| cursor.segment_id >= segment);
        self.prev_index = start.index;
        Some((segment, start))
    }

    /// Drops all entries after `last`.
    pub(crate) fn truncate(&mut self, last: EntryId) {
        self.extents.retain(|extent| extent.first_index <= last.index);
        if let Some(extent) = self.extents.last_mut().filter(|extent| extent.last_entry.index > last.index) {
            extent.last_entry = last;
            Arc::make_mut(&mut extent.sparse_index).retain(|indexed| indexed.first_index <= last.index);
        }
    }

    /// Reads and verifies the entry at `index`, and returns it with its id.
    ///
    /// # Panics
    /// Panics if the entry is not on disk. The log checks its bounds before it calls this function.
    pub(crate) fn read(&self, index: Index) -> Result<(Entry, EntryId), ReadError> {
        self.read_with_policy(index, ReadBlockingPolicy::Block)
    }

    /// Like [`Self::read`], but blocks on the disk only if `wait` allows it.
    pub(crate) fn read_with_policy(
        &self,
        index: Index,
        wait: ReadBlockingPolicy,
    ) -> Result<(Entry, EntryId), ReadError> {
        let extent = self.extent_of(index);
        let indexed = extent.cursor_at_or_before(index);
        let access = self.page_access(extent, &indexed, wait);
        let cursor = self
            .take_cursor(extent.segment_id, index)
            .filter(|cursor| cursor.next_index > indexed.next_index);
        let is_new_reader = cursor.is_none();
        let mut cursor = cursor.unwrap_or(indexed);
        let from = cursor.position;

        loop {
            let head = extent.next_entry_header(&mut cursor, access)?;
            if cursor.next_index == index {
                if wait == ReadBlockingPolicy::Block && !self.is_near_write_position(extent, cursor.position)
                {
                    extent.read_ahead(from..cursor.position + head.encoded_bytes(), is_new_reader);
                }
                let read = extent.read_entry(&cursor, &head, access)?;
                cursor.skip_entry(&head);
                self.cache_cursor(cursor);
                return Ok(read);
            }
            cursor.skip_entry(&head);
        }
    }

    /// Reads a byte range of the data of the entry at `index` without verifying it; the caller has its own checksum.
    /// The range is clamped to the end of the data.
    ///
    /// # Panics
    /// Panics if the entry is not on disk. The log checks its bounds before it calls this function.
    pub(crate) fn read_data_range(
        &self,
        index: Index,
        part: Range<usize>,
        wait: ReadBlockingPolicy,
    ) -> Result<Bytes, ReadError> {
        let extent = self.extent_of(index);
        let access = self.page_access(extent, &extent.cursor_at_or_before(index), wait);
        let (position, bytes) = extent.locate_entry_data(index, part, access)?;
        extent.read_bytes(position, bytes, access)
    }

    /// Returns whether [`Self::read`] can return the entry at `index`, or its error, without blocking on the disk.
    pub(crate) fn is_in_memory(&self, index: Index) -> bool {
        let extent = self.extent_of(index);
        let wait = ReadBlockingPolicy::Never;
        matches!(self.page_access(extent, &extent.cursor_at_or_before(index), wait), PageAccess::Unchecked)
            || !matches!(self.read_data_range(index, 0..usize::MAX, wait), Err(ReadError::NotInMemory { .. }))
    }

    /// Returns the page access for a read that starts at the indexed block `from` or later.
    fn page_access(
        &self,
        extent: &SegmentExtent,
        from: &ReadCursor,
        wait: ReadBlockingPolicy,
    ) -> PageAccess<'_> {
        let is_recent = self.page_cache_residency.is_recently_written(from.next_index)
            && self.is_near_write_position(extent, from.position);
        match wait {
            _ if is_recent => PageAccess::Unchecked,
            ReadBlockingPolicy::Never => PageAccess::Check(&self.page_cache_residency),
            ReadBlockingPolicy::Block => PageAccess::Fault(&self.page_cache_residency),
        }
    }

    /// See [`Log::expire_page_cache_residency`](crate::Log::expire_page_cache_residency).
    pub(crate) fn expire_page_cache_residency(&mut self, now_us: u64) {
        self.page_cache_residency.expire(now_us, self.last_index());
    }

    /// Estimates how many bytes lie between two entries on disk.
    pub(crate) fn estimate_bytes_between(&self, from: Index, to: Index) -> u64 {
        let first = self.extent_of(from);
        let last = self.extent_of(to);
        let end = (last.segment_id - first.segment_id) * first.handle.bytes()
            + last.cursor_at_or_before(to).position;
        end - first.cursor_at_or_before(from).position + INDEX_INTERVAL_BYTES
    }

    /// Returns a copy of the extents that hold `entries`, for use on another thread.
    pub(crate) fn clone_range(&self, entries: Range<Index>) -> Self {
        let holds = |extent: &&SegmentExtent| {
            extent.first_index < entries.end && extent.last_entry.index >= entries.start
        };
        let extents = self.extents.iter().filter(holds).map(SegmentExtent::shallow_clone).collect();
        Self { extents, ..Self::new(self.prev_index) }
    }

    /// Returns a task that loads a byte range of the entry at `index` into the page cache.
    pub(crate) fn prefetch_task(&self, index: Index, part: Range<usize>) -> PrefetchTask {
        PrefetchTask::new(self.extent_of(index).clone_for_entry(index), index, part)
    }

    /// Returns whether the bytes at `position` are among the last written.
    fn is_near_write_position(&self, extent: &SegmentExtent, position: u64) -> bool {
        let newest = self.extents.last().filter(|newest| newest.segment_id == extent.segment_id);
        newest.is_some_and(|newest| newest.is_near_write_position(position))
    }

    /// Builds a corruption error for the entry at `index`, which is on disk.
    pub(crate) fn corruption_error(&self, index: Index, expected: String, found: String) -> ReadError {
        let extent = self.extent_of(index);
        extent.corruption_error(extent.cursor_at_or_before(index).position, expected, found)
    }

    fn extent_of(&self, index: Index) -> &SegmentExtent {
        let after = self.extents.partition_point(|extent| extent.first_index <= index);
        let extent = &self.extents[after - 1];
        assert!(index <= extent.last_entry.index, "entry {index} is not on disk");
        extent
    }

    fn take_cursor(&self, segment: u64, index: Index) -> Option<ReadCursor> {
        let mut cursors = self.cached_cursors.borrow_mut();
        let fits = |cursor: &ReadCursor| cursor.segment_id == segment && cursor.next_index <= index;
        let (at, cursor) = cursors
            .iter()
            .copied()
            .enumerate()
            .filter(|(_, cursor)| fits(cursor))
            .max_by_key(|(_, p)| p.next_index)?;

        // Remove the cursor from the cache only if it is at exactly this index. One that is further behind belongs to
        // another reader, which will need it again.
        if cursor.next_index == index {
            cursors.remove(at);
        }
        Some(cursor)
    }

    fn cache_cursor(&self, cursor: ReadCursor) {
        let mut cursors = self.cached_cursors.borrow_mut();
        if cursors.len() == CURSORS_MAX {
            cursors.remove(0);
        }
        cursors.push(cursor);
    }
}

impl SegmentExtent {
    fn shallow_clone(&self) -> Self {
        Self { handle: Arc::clone(&self.handle), sparse_index: Arc::clone(&self.sparse_index), ..*self }
    }

    /// Returns a copy of this extent that indexes only the block needed to find the entry at `index`.
    fn clone_for_entry(&self, index: Index) -> Self {
        let handle = Arc::clone(&self.handle);
        let ReadCursor { next_index: first_index, position, .. } = self.cursor_at_or_before(index);
        Self { handle, sparse_index: Arc::new(vec![SparseIndexEntry { first_index, position }]), ..*self }
    }

    /// Returns the position in the file and the length of a byte range of an entry's data, clamped to its end.
    pub(super) fn locate_entry_data(
        &self,
        index: Index,
        part: Range<usize>,
        access: PageAccess<'_>,
    ) -> Result<(u64, usize), ReadError> {
        let mut cursor = self.cursor_at_or_before(index);
        loop {
            let head = self.next_entry_header(&mut cursor, access)?;
            if cursor.next_index == index {
                let begin = part.start;
                let end = part.end.min(head.payload_bytes as usize);
                let at = cursor.position + (ENTRY_HEADER_BYTES + begin) as u64;
                return Ok((at, end.saturating_sub(begin)));
            }
            cursor.skip_entry(&head);
        }
    }

    /// Prefetches the pages that a reader of `range` needs next, once per window of [`READ_AHEAD_BYTES`]. If
    /// `is_new_reader` is set, also prefetches the current window.
    fn read_ahead(&self, range: Range<u64>, is_new_reader: bool) {
        let window = |position: u64| position / READ_AHEAD_BYTES;
        let next = (window(range.end) + 1) * READ_AHEAD_BYTES;
        if is_new_reader {
            self.handle.prefetch(range.start, next + READ_AHEAD_BYTES - range.start);
        } else if window(range.start) != window(range.end) {
            self.handle.prefetch(next, READ_AHEAD_BYTES);
        }
    }

    /// Returns whether the bytes at `position` are among the last written. Valid only for the newest extent.
    fn is_near_write_position(&self, position: u64) -> bool {
        self.sparse_index.last().is_some_and(|latest| position + RECENT_BYTES > latest.position)
    }

    fn cursor_at_or_before(&self, index: Index) -> ReadCursor {
        let after = self.sparse_index.partition_point(|indexed| indexed.first_index <= index);
        let indexed = self.sparse_index[after - 1];
        // Position the cursor at the end of a block, so that the reader takes the chained checksum from the next block
        // header.
        ReadCursor {
            segment_id: self.segment_id,
            next_index: indexed.first_index,
            position: indexed.position,
            block_end: indexed.position,
            prev_chain: 0,
        }
    }

    /// Reads the header of the next entry, skipping any block headers before it.
    fn next_entry_header(
        &self,
        cursor: &mut ReadCursor,
        access: PageAccess<'_>,
    ) -> Result<entry::EntryHeader, ReadError> {
        while cursor.position == cursor.block_end {
            self.enter_block(cursor, access)?;
        }

        let remaining = cursor.block_end - cursor.position;
        let bytes = self.read_bytes(cursor.position, ENTRY_HEADER_BYTES, access)?;
        let head = entry::EntryHeader::decode(&bytes);
        head.filter(|head| head.index == cursor.next_index && head.encoded_bytes() <= remaining).ok_or_else(
            || {
                let found = head.map_or("other bytes".into(), |head| {
                    format!("entry {} of {} bytes", head.index, head.payload_bytes)
                });
                self.corruption_error(
                    cursor.position,
                    format!("entry {} of at most {remaining} bytes", cursor.next_index),
                    found,
                )
            },
        )
    }

    fn enter_block(&self, cursor: &mut ReadCursor, access: PageAccess<'_>) -> Result<(), ReadError> {
        let position = block::align_up(cursor.block_end, self.alignment);
        let bytes = self.read_bytes(position, BLOCK_HEADER_BYTES, access)?;
        let head = bytes.first_chunk().expect("the read returns the requested length");
        let header = block::BlockHeader::decode(head, self.handle.bytes() - position)
            .map_err(|mismatch| self.corruption_error(position, mismatch.expected, mismatch.found))?;
        if header.segment_id != self.segment_id || header.first_index != cursor.next_index {
            let expected =
                format!("a block of segment {} with first index {}", self.segment_id, cursor.next_index);
            let found =
                format!("one of segment {} with first index {}", header.segment_id, header.first_index);
            return Err(self.corruption_error(position, expected, found));
        }

        cursor.position = position + BLOCK_HEADER_BYTES as u64;
        cursor.block_end = position + header.unpadded_bytes();
        cursor.prev_chain = header.prev_chain;
        Ok(())
    }

    fn read_entry(
        &self,
        cursor: &ReadCursor,
        head: &entry::EntryHeader,
        access: PageAccess<'_>,
    ) -> Result<(Entry, EntryId), ReadError> {
        let data = self.read_bytes(
            cursor.position + ENTRY_HEADER_BYTES as u64,
            head.payload_bytes as usize,
            access,
        )?;
        let computed = entry::chained_crc_from_header(cursor.prev_chain, head, &data);
        if computed != head.chained_crc {
            let expected = format!("entry {} with chain {:#010x}", head.index, head.chained_crc);
            return Err(self.corruption_error(cursor.position, expected, format!("chain {computed:#010x}")));
        }
        let position = EntryId { index: head.index, term: head.term, chained_crc: head.chained_crc };
        Ok((Entry { index: head.index, term: head.term, kind: head.kind, data }, position))
    }

    fn read_bytes(&self, position: u64, bytes: usize, access: PageAccess<'_>) -> Result<Bytes, ReadError> {
        if position + bytes as u64 > self.handle.bytes() {
            return Err(self.corruption_error(
                position,
                format!("{bytes} bytes"),
                "the end of the file".into(),
            ));
        }

        let file = self.handle.name();
        let length = bytes as u64;
        let is_resident =
            |known: &KnownResidency| known.is_resident(self.segment_id, &*self.handle, position, length);
        let loaded = match access {
            PageAccess::Check(known) if !is_resident(known) => {
                return Err(ReadError::NotInMemory { file: file.into(), position });
            }
            PageAccess::Fault(known) if !is_resident(known) => self.handle.fault_in(position, length),
            PageAccess::Load => self.handle.load(position, length),
            PageAccess::Check(_) | PageAccess::Fault(_) | PageAccess::Unchecked => Ok(()),
        };

        loaded.and_then(|()| self.handle.read(position, bytes)).map_err(|source| {
            if is_media_error(&source) {
                CorruptionDetails::unreadable(file, position, &source).into()
            } else {
                ReadError::Io { file: file.into(), source }
            }
        })
    }

    fn corruption_error(&self, offset: u64, expected: String, found: String) -> ReadError {
        ReadError::Corrupt(CorruptionDetails { file: self.handle.name().into(), offset, expected, found })
    }
}

impl ReadCursor {
    /// Advances the cursor past the next entry.
    fn skip_entry(&mut self, head: &entry::EntryHeader) {
        self.next_index = head.index + 1;
        self.position += head.encoded_bytes();
        self.prev_chain = head.chained_crc;
    }
}

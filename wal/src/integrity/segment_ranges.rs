//! Determines which entries the segment files of a closed log hold, from the header of each first block.

use std::{io, sync::Arc};

use crate::{
    Disk, EntryId, FixedSizeFile, Index, SyncError,
    disk::unreadable::read_lossy,
    format::{
        block::{self, BlockHeader},
        segment::{self, DecodedHeader, SegmentHeader},
        vote_file,
    },
    integrity::repair::first_block_kind_and_prev,
    recovery::segment_scan::segment_names_and_ids,
};

/// A segment file that has a valid header.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(crate) handle: Arc<dyn FixedSizeFile>,
    pub(crate) header: SegmentHeader,
}

impl SegmentFile {
    /// Opens segment `id`. Returns `None` if its header is invalid.
    pub(crate) fn open(disk: &dyn Disk, id: u64) -> io::Result<Option<Self>> {
        let handle = disk.open_cached(&segment::file_name(id))?;
        let mut head = [0; segment::HEADER_BYTES];
        if handle.bytes() >= head.len() as u64 {
            read_lossy(&*handle, 0, &mut head)?;
        }
        Ok(match SegmentHeader::decode(&head, id, handle.bytes()) {
            DecodedHeader::Valid(header) => Some(Self { handle, header }),
            DecodedHeader::NewerFormat(_) | DecodedHeader::Invalid(_) => None,
        })
    }

    /// Reads the header of the first block, without verifying it.
    pub(crate) fn first_block_header(&self) -> io::Result<Option<BlockHeader>> {
        let position = self.header.first_block_position();
        let mut head = [0; block::HEADER_BYTES];
        read_lossy(&*self.handle, position, &mut head)?;
        Ok(BlockHeader::decode(&head, self.handle.bytes() - position).ok())
    }
}

/// The start of one segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentStart {
    pub(crate) id: u64,
    /// The entry that precedes the first block, or `None` if that block is missing or corrupt.
    pub(crate) prev_entry: Option<EntryId>,
    is_verified: bool,
}

/// The segments of a directory, in ascending order.
#[derive(Debug)]
pub(crate) struct SegmentRanges {
    /// The segments that may hold entries.
    pub(crate) used_segments: Vec<SegmentStart>,
    /// The last segments, which have no first block and were never used according to the vote file.
    spares: Vec<SegmentStart>,
}

impl SegmentRanges {
    /// Reads two headers of each segment. An unreadable segment has an unknown start.
    pub(crate) fn read(disk: &dyn Disk) -> io::Result<Self> {
        let mut used_segments = Vec::new();
        let mut incarnation = None;
        for (_, id) in segment_names_and_ids(&disk.list()?) {
            let file = SegmentFile::open(disk, id).ok().flatten();
            incarnation = incarnation.or(file.as_ref().map(|file| file.header.incarnation));
            let block = file.and_then(|file| file.first_block_header().ok()?);
            used_segments.push(SegmentStart {
                id,
                prev_entry: block.map(|block| block.prev_entry()),
                is_verified: false,
            });
        }

        let vote = vote_file::read_content(disk).ok().flatten();
        let newest = vote.and_then(|content| vote_file::decode_newest_segment_id(&content, incarnation?));
        let newest = newest.filter(|newest| *newest > 0).unwrap_or(u64::MAX);
        let last_used =
            used_segments.iter().rposition(|start| start.id <= newest || start.prev_entry.is_some());
        let spares = used_segments.split_off(last_used.map_or(0, |at| at + 1));
        Ok(Self { used_segments, spares })
    }

    /// Returns the position in `used_segments` of the newest segment whose first block follows entry `index` or an
    /// earlier one.
    pub(crate) fn newest_starting_at_or_before(&self, index: Index) -> Option<usize> {
        self.used_segments
            .iter()
            .rposition(|start| start.prev_entry.is_some_and(|before| before.index <= index))
    }

    /// Verifies the first blocks on both sides of entry `index`. Returns whether one of them was corrupt.
    pub(crate) fn verify_first_blocks_around(&mut self, disk: &dyn Disk, index: Index) -> bool {
        let mut has_changed = false;
        loop {
            let from = self.newest_starting_at_or_before(index);
            let known =
                self.used_segments[from.unwrap_or(0)..].iter_mut().filter(|start| start.prev_entry.is_some());
            let mut nearest = known.take(1 + usize::from(from.is_some()));
            let Some(start) = nearest.find(|start| !start.is_verified) else { return has_changed };
            start.is_verified = true;
            if !matches!(first_block_kind_and_prev(disk, start.id), Ok(Some(_))) {
                start.prev_entry = None;
                has_changed = true;
            }
        }
    }
}

/// Returns the entry that precedes the first segment, or `None` if that segment has no valid first block.
///
/// # Errors
/// Returns an I/O error if the directory or the segment cannot be read.
pub fn entry_before_first_segment(disk: &dyn Disk) -> io::Result<Option<EntryId>> {
    let Some((_, id)) = segment_names_and_ids(&disk.list()?).next() else { return Ok(None) };
    Ok(first_block_kind_and_prev(disk, id).map_err(io::Error::other)?.map(|(_, before)| before))
}

/// Deletes the spare segments of a log that the caller has just closed. That makes room for a repair, and the next
/// recovery does not have to read them.
///
/// # Errors
/// Returns [`SyncError`] if the directory cannot be listed or a file cannot be deleted.
pub fn remove_spare_segments(disk: &dyn Disk) -> Result<(), SyncError> {
    let ranges =
        SegmentRanges::read(disk).map_err(|source| SyncError::new("list", "the data directory", source))?;
    // Delete the newest first, so that a crash leaves no gap.
    for name in ranges.spares.iter().rev().map(|spare| segment::file_name(spare.id)) {
        disk.remove(&name).map_err(|source| SyncError::new("remove", &name, source))?;
    }
    Ok(())
}

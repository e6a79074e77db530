//! Serves entries to another broker that is repairing its log. The local files may themselves be corrupt.
//!
//! The log does not have to be open, so brokers that cannot start can still repair each other, provided that they are
//! corrupt in different places. The requester sends the position and chained checksum of the entry before its gap, and
//! receives only entries that continue that chain.

use std::io;

use crate::{
    Disk, Entry, EntryId, Index, MissingEntryRange,
    integrity::{
        salvage_entries::{SalvageCursor, SalvagedEntry},
        segment_ranges::{SegmentFile, SegmentRanges},
    },
};

/// Reads consecutive entries from the segment files. It reads each intact segment once, from front to back.
#[derive(Debug)]
pub struct SequentialReader {
    segments: SegmentRanges,
    /// The entry that precedes the next one to return.
    prev_entry: EntryId,
    current: Option<VisibleEntries>,
}

/// The entries of one segment that no later segment hides.
#[derive(Debug)]
struct VisibleEntries {
    cursor: SalvageCursor,
    last_index: Index,
}

impl VisibleEntries {
    /// Reads on to the entry that follows `before`. Returns `None` if the segment has no intact copy of it.
    fn next_after(&mut self, before: EntryId) -> Option<SalvagedEntry> {
        if before.index >= self.last_index {
            return None;
        }
        std::iter::from_fn(|| self.cursor.next_entry().ok()?).find(|found| found.prev_entry == before)
    }
}

impl SequentialReader {
    /// Creates a reader for the entries after `prev_entry`. It may not see entries that are written later.
    ///
    /// # Errors
    /// Returns an I/O error if the directory cannot be listed.
    pub fn new(disk: &dyn Disk, prev_entry: EntryId) -> io::Result<Self> {
        Ok(Self { segments: SegmentRanges::read(disk)?, prev_entry, current: None })
    }

    /// Returns the entry that precedes the next one to read.
    #[must_use]
    pub fn prev_entry(&self) -> EntryId {
        self.prev_entry
    }

    /// Returns the next entries up to the index `until`. Stops once they have `bytes` bytes, or before an entry that is
    /// missing, corrupt or unreadable.
    pub fn read_next_entries(&mut self, disk: &dyn Disk, until: Index, bytes: usize) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut read_bytes = 0;
        while self.prev_entry.index < until && read_bytes < bytes {
            let Some(next) = self.next_entry(disk) else { break };
            self.prev_entry = next.id;
            read_bytes += next.entry.encoded_bytes();
            entries.push(next.entry);
        }
        entries
    }

    fn next_entry(&mut self, disk: &dyn Disk) -> Option<SalvagedEntry> {
        let next = self.current.as_mut().and_then(|current| current.next_after(self.prev_entry));
        // If the search fails, a corrupt block header may have misdirected it.
        next.or_else(|| self.seek_next_entry(disk)).or_else(|| {
            self.segments
                .verify_first_blocks_around(disk, self.prev_entry.index)
                .then(|| self.seek_next_entry(disk))?
        })
    }

    /// Searches for the next entry in the segment that should hold it, and in the later ones whose start is unknown.
    fn seek_next_entry(&mut self, disk: &dyn Disk) -> Option<SalvagedEntry> {
        self.current = None;
        let from = self.segments.newest_starting_at_or_before(self.prev_entry.index).unwrap_or(0);
        let mut last_index = Index::MAX;
        for start in self.segments.used_segments[from..].iter().rev() {
            if let Some(before) = start.prev_entry.filter(|before| before.index > self.prev_entry.index) {
                // The log continues in this segment. Entries beyond that point in earlier segments were truncated.
                last_index = last_index.min(before.index);
            } else if let Ok(Some(cursor)) = open_cursor(disk, start.id) {
                let mut entries = VisibleEntries { cursor, last_index };
                if let Some(next) = entries.next_after(self.prev_entry) {
                    self.current = Some(entries);
                    return Some(next);
                }
            }
        }
        None
    }
}

/// Returns the entries of `gap` that this disk holds, starting with the first, up to about `bytes_max` bytes. The
/// result is empty if the first entry is missing or corrupt. [`SequentialReader`] is cheaper for a long range.
///
/// # Errors
/// Returns an I/O error if the directory cannot be listed. Unreadable segments are skipped.
pub fn read_gap_entries(disk: &dyn Disk, gap: MissingEntryRange, bytes_max: usize) -> io::Result<Vec<Entry>> {
    Ok(SequentialReader::new(disk, gap.prev_entry)?.read_next_entries(disk, gap.last_entry.index, bytes_max))
}

/// The result of searching the segment files for an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryLookupResult {
    /// The entry exists. The entry just before the log counts too, because the first block records its position.
    Found(EntryId),
    /// The log starts after the entry.
    BeforeLog,
    /// The log ends before the entry.
    AfterLog,
    /// The entry is within the range of the log, but is corrupt.
    Corrupt,
}

/// Searches the segment files for the entry at `index`. The log does not have to be open.
///
/// # Errors
/// Returns an I/O error if the directory or a segment cannot be read.
pub fn find_entry(disk: &dyn Disk, index: Index) -> io::Result<EntryLookupResult> {
    let mut segments = SegmentRanges::read(disk)?;
    segments.verify_first_blocks_around(disk, index);
    let mut is_last = true;
    for start in segments.used_segments.iter().rev() {
        match start.prev_entry {
            Some(before) if before.index == index => return Ok(EntryLookupResult::Found(before)),
            Some(before) if before.index > index => {
                is_last = false;
                continue;
            }
            _ => {}
        }

        let Some(mut cursor) = open_cursor(disk, start.id)? else { continue };
        let mut highest = None;
        while let Some(found) = cursor.next_entry()? {
            if found.id.index == index {
                return Ok(EntryLookupResult::Found(found.id));
            }
            highest = highest.max(Some(found.id.index));
        }

        match start.prev_entry {
            Some(_) if is_last && highest < Some(index) => return Ok(EntryLookupResult::AfterLog),
            Some(_) => return Ok(EntryLookupResult::Corrupt),
            // A spare segment, or a segment whose start is corrupt.
            None => is_last &= highest.is_none(),
        }
    }

    // An empty log ends before any entry.
    Ok(if is_last { EntryLookupResult::AfterLog } else { EntryLookupResult::BeforeLog })
}

/// Opens segment `id` for reading. Returns `None` if its header is invalid, or if a trim has just deleted it.
fn open_cursor(disk: &dyn Disk, id: u64) -> io::Result<Option<SalvageCursor>> {
    match SegmentFile::open(disk, id) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        file => Ok(file?.map(|file| SalvageCursor::new(file.header, Some(file.handle)))),
    }
}

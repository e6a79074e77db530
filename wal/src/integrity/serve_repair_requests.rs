//! Serves entries to another broker that is repairing its log. The local files may themselves be corrupt.
//!
//! The log does not have to be open, so brokers that cannot start can still repair each other, provided that they are
//! corrupt in different places. The requester sends the position and chained checksum of the entry before its gap, and
//! receives only entries that continue that chain.

use std::{collections::BTreeMap, io};

use bytes::Bytes;

use crate::{
    Disk, Entry, EntryId, Index, MissingEntryRange,
    format::segment::{self, DecodedHeader, SegmentHeader},
    integrity::{
        repair::first_block,
        salvage_entries::{SalvagedEntry, salvage_entries},
    },
    recovery::segment_scan::segments_of,
};

/// Maximum number of segments to search: spare segments, the segment that should hold the entry, and the segments
/// before it if it starts with a truncation.
const SEGMENTS_MAX: usize = 8;

/// Returns the entries of `gap` that this disk holds, starting with the first, up to about `bytes_max` bytes. The
/// result is empty if the first entry is missing or corrupt.
///
/// # Errors
/// Returns an I/O error if the directory cannot be listed. Unreadable segments are skipped.
pub fn read_gap_entries(disk: &dyn Disk, gap: MissingEntryRange, bytes_max: usize) -> io::Result<Vec<Entry>> {
    let first = gap.prev_entry.index + 1;
    let names = disk.list()?;
    let segments: Vec<(&str, u64)> = segments_of(&names).collect();
    let (mut searched, mut last) = (0, Index::MAX);
    for (name, id) in segments.into_iter().rev() {
        // The index of the entry that precedes the segment's first block. `None` for a spare segment, or if the start
        // of the segment is corrupt.
        let before = first_block(disk, name, id).ok().flatten().map(|(_, before)| before.index);
        if before.is_none_or(|before| before < first) {
            let found = gap_entries_in_segment(disk, name, id, gap, last, bytes_max).unwrap_or_default();
            searched += 1;
            if !found.is_empty() || searched == SEGMENTS_MAX {
                return Ok(found);
            }
        }
        // The log continues where a later segment starts. Entries beyond that point in earlier segments were truncated.
        last = before.map_or(last, |before| before.min(last));
    }
    Ok(Vec::new())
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
    let names = disk.list()?;
    let segments: Vec<(&str, u64)> = segments_of(&names).collect();
    let mut is_last = true;
    for (name, id) in segments.into_iter().rev() {
        let before = first_block(disk, name, id).ok().flatten().map(|(_, before)| before);
        match before {
            Some(before) if before.index == index => return Ok(EntryLookupResult::Found(before)),
            Some(before) if before.index > index => {
                is_last = false;
                continue;
            }
            _ => {}
        }
        let salvaged = salvage_segment(disk, name, id)?;
        let highest = salvaged.last_key_value().map(|(highest, _)| *highest);
        match (salvaged.get(&index), before) {
            (Some(found), _) => return Ok(EntryLookupResult::Found(found.id)),
            (None, Some(before)) if is_last && highest.unwrap_or(before.index) < index => {
                return Ok(EntryLookupResult::AfterLog);
            }
            (None, Some(_)) => return Ok(EntryLookupResult::Corrupt),
            // A spare segment, or a segment whose start is corrupt.
            (None, None) => is_last &= highest.is_none(),
        }
    }
    // An empty log ends before any entry.
    Ok(if is_last { EntryLookupResult::AfterLog } else { EntryLookupResult::BeforeLog })
}

/// Returns the entries of a segment whose checksums verify, from both valid and corrupt blocks.
fn salvage_segment(disk: &dyn Disk, name: &str, id: u64) -> io::Result<BTreeMap<Index, SalvagedEntry>> {
    let (region, mut bytes) = (disk.open_cached(name)?, Vec::new());
    segment::read_whole(&*region, &mut bytes)?;
    let DecodedHeader::Valid(header) = SegmentHeader::read(&bytes, id, region.bytes()) else {
        return Ok(BTreeMap::new());
    };
    Ok(salvage_entries(&header, &Bytes::from(bytes)))
}

/// Returns the entries of `gap` that one segment holds, up to the index `last`.
fn gap_entries_in_segment(
    disk: &dyn Disk,
    name: &str,
    id: u64,
    gap: MissingEntryRange,
    last: Index,
    bytes_max: usize,
) -> io::Result<Vec<Entry>> {
    let salvaged = salvage_segment(disk, name, id)?;
    let (mut found, mut after, mut size) = (Vec::new(), gap.prev_entry, 0);
    while let Some(next) = salvaged.get(&(after.index + 1)).filter(|next| next.prev_entry == after) {
        size += next.entry.encoded_bytes();
        if after.index >= gap.last_entry.index.min(last) || size > bytes_max && !found.is_empty() {
            break;
        }
        // Copy the data, so that the entries do not keep the whole segment in memory.
        let data = Bytes::copy_from_slice(&next.entry.data);
        found.push(Entry { data, ..next.entry.clone() });
        after = next.id;
    }
    Ok(found)
}

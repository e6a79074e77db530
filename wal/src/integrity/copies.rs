//! Copies: finds entries for another broker that repairs its log, in files that may themselves be damaged.
//!
//! No log has to be open for this. So brokers that are damaged in different places, and cannot start, can still heal
//! each other. Whoever asks names the entry before the gap with its chain. Only entries that continue that chain are
//! given.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use crate::integrity::held::{Held, held};
use crate::integrity::repair::first_block;
use crate::format::segment::{self, Found, Header};
use crate::recovery::survey::segments_of;
use crate::{Disk, Entry, Gap, Index, Position};

/// At most so many segments are searched: spares, the one that should have the entry, and those before it, if that one
/// begins with a cut. Count.
const SEGMENTS_MAX: usize = 8;

/// Entries of the gap that are on this disk, from the first one on, up to about `bytes_max`. None if the first one is
/// not there, or is damaged.
///
/// # Errors
/// If the directory or a file cannot be read.
pub fn copies(disk: &dyn Disk, gap: Gap, bytes_max: usize) -> io::Result<Vec<Entry>> {
    let first = gap.after.index + 1;
    let names = disk.list()?;
    let segments: Vec<(&str, u64)> = segments_of(&names).collect();
    let (mut searched, mut last) = (0, Index::MAX);
    for (name, id) in segments.into_iter().rev() {
        // None of a spare, or if its beginning is damaged.
        let before = first_block(disk, name, id).ok().flatten().map(|(_, before)| before.index);
        if before.is_none_or(|before| before < first) {
            let found = copies_in(disk, name, id, gap, last, bytes_max).unwrap_or_default();
            searched += 1;
            if !found.is_empty() || searched == SEGMENTS_MAX {
                return Ok(found);
            }
        }
        // Where a later segment begins, the log goes on there: what the earlier ones have behind that was cut off.
        last = before.map_or(last, |before| before.min(last));
    }
    Ok(Vec::new())
}

/// Where a log has an entry, by a look at the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sought {
    /// It is there. The first block of a log also tells of the entry before it.
    Held(Position),
    /// The log begins later.
    BeforeLog,
    /// The log ends before it.
    AfterLog,
    /// It should be there, and is damaged.
    Damaged,
}

/// Looks for the entry at `index` in the segments that may hold it. No log has to be open.
///
/// # Errors
/// If the directory or a file cannot be read.
pub fn seek(disk: &dyn Disk, index: Index) -> io::Result<Sought> {
    let names = disk.list()?;
    let segments: Vec<(&str, u64)> = segments_of(&names).collect();
    let mut is_last = true;
    for (name, id) in segments.into_iter().rev() {
        let before = first_block(disk, name, id).ok().flatten().map(|(_, before)| before);
        match before {
            Some(before) if before.index == index => return Ok(Sought::Held(before)),
            Some(before) if before.index > index => {
                is_last = false;
                continue;
            }
            _ => {}
        }
        let held = held_in(disk, name, id)?;
        let highest = held.last_key_value().map(|(highest, _)| *highest);
        match (held.get(&index), before) {
            (Some(found), _) => return Ok(Sought::Held(found.position)),
            (None, Some(before)) if is_last && highest.unwrap_or(before.index) < index => {
                return Ok(Sought::AfterLog);
            }
            (None, Some(_)) => return Ok(Sought::Damaged),
            // A spare, or a segment whose beginning is damaged.
            (None, None) => is_last &= highest.is_none(),
        }
    }
    // If there is nothing at all, the log ends before any entry.
    Ok(if is_last { Sought::AfterLog } else { Sought::BeforeLog })
}

/// The entries of a segment that verify, in good blocks and in bad ones.
fn held_in(disk: &dyn Disk, name: &str, id: u64) -> io::Result<BTreeMap<Index, Held>> {
    let (region, mut bytes) = (disk.open_cached(name)?, Vec::new());
    segment::read_whole(&*region, &mut bytes)?;
    let Found::Header(header) = Header::read(&bytes, id, region.bytes()) else { return Ok(BTreeMap::new()) };
    Ok(held(&header, &Bytes::from(bytes)))
}

/// The entries of the gap up to `last` that a segment has.
fn copies_in(
    disk: &dyn Disk,
    name: &str,
    id: u64,
    gap: Gap,
    last: Index,
    bytes_max: usize,
) -> io::Result<Vec<Entry>> {
    let held = held_in(disk, name, id)?;
    let (mut found, mut after, mut size) = (Vec::new(), gap.after, 0);
    while let Some(next) = held.get(&(after.index + 1)).filter(|next| next.before == after) {
        size += next.entry.encoded_bytes();
        if after.index >= gap.until.index.min(last) || size > bytes_max && !found.is_empty() {
            break;
        }
        // The entries must not keep the whole segment in memory.
        let data = Bytes::copy_from_slice(&next.entry.data);
        found.push(Entry { data, ..next.entry.clone() });
        after = next.position;
    }
    Ok(found)
}

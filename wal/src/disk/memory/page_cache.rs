//! A model of which pages of a [`MemoryDisk`](super::MemoryDisk) can be read without waiting for the disk.

use std::{collections::BTreeSet, ops::Range};

use super::{FileId, PAGE_BYTES};

/// What was read from a disk since its page cache was emptied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ColdReadCounters {
    /// Bytes that [`FixedSizeFile::load`](crate::FixedSizeFile::load) has read, in whole pages.
    pub loaded_bytes: u64,
    /// Number of pages for which [`FixedSizeFile::read`](crate::FixedSizeFile::read) has blocked.
    pub page_faults: u64,
}

/// A page cache that starts empty.
#[derive(Debug, Default)]
pub(super) struct ColdPageCache {
    resident_pages: BTreeSet<(FileId, u64)>,
    pub(super) counters: ColdReadCounters,
}

impl ColdPageCache {
    /// Adds the pages of a range, and returns how many were missing.
    pub(super) fn insert_and_count_misses(&mut self, file: FileId, position: u64, bytes: u64) -> u64 {
        page_range(position, bytes).filter(|page| self.resident_pages.insert((file, *page))).count() as u64
    }

    pub(super) fn resident_bytes(&self, file: FileId, position: u64, bytes: u64) -> u64 {
        let missing = page_range(position, bytes).find(|page| !self.resident_pages.contains(&(file, *page)));
        missing.map_or(bytes, |page| (page * PAGE_BYTES as u64).saturating_sub(position))
    }
}

fn page_range(position: u64, bytes: u64) -> Range<u64> {
    match bytes {
        0 => 0..0,
        _ => position / PAGE_BYTES as u64..(position + bytes).div_ceil(PAGE_BYTES as u64),
    }
}

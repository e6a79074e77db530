//! Decides whether a read would block on the disk, with few system calls.
//!
//! Entries that were written a moment ago are assumed to be in the page cache, so the write path and the readers at
//! the end of the log never query the kernel. For other reads, one query covers the following small entries too.
//! Both kinds of knowledge expire: see [`Log::expire_page_cache_residency`](crate::Log::expire_page_cache_residency).

use std::cell::Cell;

use crate::{FixedSizeFile, Index};

/// Minimum number of bytes whose residency is queried at once.
const QUERY_BYTES_MIN: u64 = 32 << 10;
/// An entry counts as recent for one to two of these periods after its write, in microseconds.
const RECENT_PERIOD_US: u64 = 100_000;

/// Whether a read may block on the disk when a page is not in the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadBlockingPolicy {
    /// The read blocks until the page is loaded.
    Block,
    /// The read fails with [`ReadError::NotInMemory`](crate::ReadError::NotInMemory).
    Never,
}

/// What a log knows about the page cache.
#[derive(Debug, Default)]
pub(super) struct KnownResidency {
    /// The result of the last query: a segment, and the start and end of a resident range in it.
    last_resident_range: Cell<(u64, u64, u64)>,
    /// The number of the current period, and the last entry that was written before it.
    period_and_prev_index: Option<(u64, Index)>,
    /// The last entry that is not recent.
    recent_writes_after_index: Index,
}

impl KnownResidency {
    /// Discards what may be outdated at the time `now_us`. `last` is the last entry on disk.
    pub(super) fn expire(&mut self, now_us: u64, last: Index) {
        self.last_resident_range.take();
        let current = now_us / RECENT_PERIOD_US;
        self.recent_writes_after_index = match self.period_and_prev_index {
            Some((period, _)) if period == current => return,
            Some((period, before)) if period + 1 == current => before,
            _ => last,
        };
        self.period_and_prev_index = Some((current, last));
    }

    /// Returns whether the entry at `index` was written a moment ago.
    pub(super) fn is_recently_written(&self, index: Index) -> bool {
        self.period_and_prev_index.is_some() && index > self.recent_writes_after_index
    }

    /// Returns whether a range of a segment's file is in the page cache.
    pub(super) fn is_resident(
        &self,
        segment: u64,
        file: &dyn FixedSizeFile,
        position: u64,
        bytes: u64,
    ) -> bool {
        let (known_segment, start, end) = self.last_resident_range.get();
        if known_segment == segment && start <= position && position + bytes <= end {
            return true;
        }
        let resident = file.resident_bytes(position, bytes.max(QUERY_BYTES_MIN));
        self.last_resident_range.set((segment, position, position + resident));
        resident >= bytes
    }
}

//! Limits how much of the log stays in the page cache.
//!
//! Every log write goes through the page cache, and the pages stay there until the kernel needs the memory. That suits
//! a leader, whose log is read by followers and clients. A follower's log is read only by the follower itself, one or
//! two entries behind the end, so the kernel can reuse those pages for the next writes.
//!
//! On a virtual machine, reusing pages also saves time. The host must first supply any page that the guest has not used
//! before, which takes many times as long as copying the data into it. A recently used page is already backed by the
//! host.
//!
//! The caller sets a limit with [`Log::set_page_cache_limit`](crate::Log::set_page_cache_limit). With each block, the
//! log then evicts the oldest written pages. Eviction is only a hint to the kernel: a later read returns the same
//! bytes, but from disk.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Weak},
};

use crate::FixedSizeFile;

/// Granularity of eviction in bytes. Chunks are aligned to the start of the file.
const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of bytes evicted per block. The block's write waits for the eviction.
const EVICT_BYTES_MAX: u64 = 8 << 20;

/// Tracks the file ranges that were written since the log was opened and are not yet evicted from the page cache.
///
/// Invariants:
/// - `cached_bytes` is the sum of the lengths of the ranges, and the oldest range is at the front;
/// - each range starts at a multiple of `CHUNK_BYTES`.
#[derive(Debug, Default)]
pub struct PageCacheTracker {
    /// The handles are weak, because a deleted file occupies the disk for as long as it is open.
    written_ranges: VecDeque<(Weak<dyn FixedSizeFile>, Range<u64>)>,
    cached_bytes: u64,
    /// Maximum number of bytes to keep in the page cache; `None` means no limit.
    limit_bytes: Option<u64>,
}

/// A file range to evict from the page cache, because it is unlikely to be read soon.
#[derive(Debug)]
pub struct PageCacheEvictionRange {
    handle: Arc<dyn FixedSizeFile>,
    range: Range<u64>,
}

impl PageCacheTracker {
    /// Sets the number of bytes to keep in the page cache; `None` means no limit.
    pub fn set_limit(&mut self, limit: Option<u64>) {
        self.limit_bytes = limit;
    }

    /// Records that a block is about to be written to the byte range `block` of `handle`.
    pub fn record_write(&mut self, handle: &Arc<dyn FixedSizeFile>, block: Range<u64>) {
        if self
            .written_ranges
            .back()
            .is_none_or(|(newest, _)| !std::ptr::addr_eq(newest.as_ptr(), Arc::as_ptr(handle)))
        {
            while let Some((_, closed)) =
                self.written_ranges.pop_front_if(|(file, _)| file.strong_count() == 0)
            {
                self.cached_bytes -= closed.end - closed.start;
            }
            let from = block.start / CHUNK_BYTES * CHUNK_BYTES;
            self.written_ranges.push_back((Arc::downgrade(handle), from..from));
        }

        let (_, range) = self.written_ranges.back_mut().expect("the queue is not empty");
        self.cached_bytes += block.end - range.end;
        range.end = block.end;
    }

    /// Returns the range to evict before the next block is written, or `None` if the cache is within its limit.
    pub fn next_eviction(&mut self) -> Option<PageCacheEvictionRange> {
        let surplus = self.cached_bytes.checked_sub(self.limit_bytes?)?.min(EVICT_BYTES_MAX) / CHUNK_BYTES
            * CHUNK_BYTES;
        if surplus == 0 {
            return None;
        }

        let (handle, range) = self.written_ranges.front_mut()?;
        let stale = range.start..range.end.min(range.start + surplus);
        range.start = stale.end;
        self.cached_bytes -= stale.end - stale.start;
        let handle = handle.upgrade();
        if range.is_empty() {
            self.written_ranges.pop_front();
        }
        Some(PageCacheEvictionRange { handle: handle?, range: stale })
    }
}

impl PageCacheEvictionRange {
    /// Evicts the pages of this range from the page cache.
    pub fn evict(&self) {
        self.handle.evict(self.range.start, self.range.end - self.range.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk, disk::memory::MemoryDisk};

    const MIB: u64 = 1 << 20;

    fn test_file(name: &str) -> Arc<dyn FixedSizeFile> {
        MemoryDisk::default().create(name, 4 * MIB).unwrap()
    }

    /// Returns all pending evictions, as file names and ranges in MiB.
    fn drain_evictions(cached: &mut PageCacheTracker) -> Vec<(String, Range<u64>)> {
        let taken = std::iter::from_fn(|| cached.next_eviction());
        taken
            .map(|stale| (stale.handle.name().to_owned(), stale.range.start / MIB..stale.range.end / MIB))
            .collect()
    }

    #[test]
    fn nothing_is_evicted_without_a_limit() {
        let mut cached = PageCacheTracker::default();
        let only = test_file("a");
        cached.record_write(&only, 0..4 * MIB);
        assert!(cached.next_eviction().is_none());
    }

    #[test]
    fn oldest_writes_are_evicted_first_in_whole_chunks() {
        let mut cached = PageCacheTracker::default();
        let first = test_file("a");
        let second = test_file("b");
        cached.set_limit(Some(2 * MIB));
        cached.record_write(&first, 512..3 * MIB - 512);
        assert_eq!(drain_evictions(&mut cached), [], "the excess is less than one chunk");

        cached.record_write(&first, 3 * MIB - 512..4 * MIB);
        cached.record_write(&second, 512..MIB);
        assert_eq!(drain_evictions(&mut cached), [("a".into(), 0..3)]);

        cached.record_write(&second, MIB..4 * MIB);
        assert_eq!(drain_evictions(&mut cached), [("a".into(), 3..4), ("b".into(), 0..2)]);
        assert_eq!(cached.cached_bytes, 2 * MIB);
    }

    #[test]
    fn tracking_starts_at_the_first_write_to_an_existing_file() {
        let mut cached = PageCacheTracker::default();
        let only = test_file("a");
        cached.set_limit(Some(0));
        cached.record_write(&only, 2 * MIB + 512..3 * MIB);
        assert_eq!(drain_evictions(&mut cached), [("a".into(), 2..3)]);
        assert!(cached.written_ranges.is_empty());
    }

    #[test]
    fn tracker_neither_keeps_a_file_open_nor_remembers_a_closed_one() {
        let mut cached = PageCacheTracker::default();
        for name in ["a", "b", "c"] {
            let segment = test_file(name);
            cached.record_write(&segment, 0..MIB);
            assert_eq!(Arc::strong_count(&segment), 1);
        }
        assert_eq!((cached.written_ranges.len(), cached.cached_bytes), (1, MIB));
    }

    #[test]
    fn eviction_per_block_is_bounded() {
        let mut cached = PageCacheTracker::default();
        let files = ["a", "b", "c", "d"].map(test_file);
        for file in &files {
            cached.record_write(file, 0..4 * MIB);
        }
        cached.set_limit(Some(0));
        let each: Vec<_> =
            drain_evictions(&mut cached).into_iter().map(|(_, chunks)| chunks.end - chunks.start).collect();
        assert!(each.iter().all(|chunks| chunks * MIB <= EVICT_BYTES_MAX), "{each:?}");
        assert_eq!(each.iter().sum::<u64>(), 16);
    }
}

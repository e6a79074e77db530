//! Loads parts of the log into the page cache, for a reader that must not block on the disk.
//!
//! A task reads only the pages of its range and of the headers that lead to it. It avoids the kernel's read-ahead,
//! which would read hundreds of KiB for one small record. A reader that needs the adjacent bytes too asks for them.

use std::ops::Range;

use super::entry_lookup::{INDEX_INTERVAL_BYTES, PageAccess, SegmentExtent};
use crate::Index;

/// A task that loads an entry, or part of one, into the page cache. Like a [`WriteTask`](crate::WriteTask), it can run
/// on any thread.
#[derive(Debug)]
pub struct PrefetchTask {
    /// The extent that holds the entry. Its sparse index has only the block from which the entry is found.
    extent: SegmentExtent,
    entry_index: Index,
    /// The byte range within the entry's data, clamped to the end of the data.
    data_range: Range<usize>,
    read_behind_bytes: u64,
    read_ahead_bytes: u64,
}

impl PrefetchTask {
    pub(super) fn new(extent: SegmentExtent, entry_index: Index, data_range: Range<usize>) -> Self {
        Self { extent, entry_index, data_range, read_behind_bytes: 0, read_ahead_bytes: 0 }
    }

    /// Returns the index of the entry.
    #[must_use]
    pub fn entry_index(&self) -> Index {
        self.entry_index
    }

    /// Also loads the next `bytes` bytes of the segment. The task then requests as many again without waiting for
    /// them, so that the disk works while the reader does.
    #[must_use]
    pub fn with_read_ahead(self, bytes: u64) -> Self {
        Self { read_ahead_bytes: bytes, ..self }
    }

    /// Also loads the preceding `bytes` bytes of the segment.
    #[must_use]
    pub fn with_read_behind(self, bytes: u64) -> Self {
        Self { read_behind_bytes: bytes, ..self }
    }

    /// Blocks until the ranges of all tasks are in the page cache. Ignores errors, because the reader will get the same
    /// error and report it.
    pub fn run_all(tasks: &[Self]) {
        // All headers, and then all ranges, are requested before the first wait, so that the reads are concurrent.
        let mut previous = None;
        for Self { extent, .. } in tasks {
            let position = extent.sparse_index[0].position;
            let block = (extent.segment_id, position);
            let is_shared = previous.replace(block) == Some(block);
            extent.handle.prefetch(position, if is_shared { INDEX_INTERVAL_BYTES } else { 1 });
        }

        let requested: Vec<_> = tasks.iter().filter_map(|task| Some((task, task.request_pages()?))).collect();
        for (task, range) in requested {
            let _ = task.extent.handle.load(range.start, range.end - range.start);
            task.extent.handle.prefetch(range.end, task.read_ahead_bytes);
        }
    }

    /// Locates the bytes to load, and requests them from the disk.
    fn request_pages(&self) -> Option<Range<u64>> {
        let (position, bytes) = self
            .extent
            .locate_entry_data(self.entry_index, self.data_range.clone(), PageAccess::Load)
            .ok()?;
        let range =
            position.saturating_sub(self.read_behind_bytes)..position + bytes as u64 + self.read_ahead_bytes;
        self.extent.handle.prefetch(range.start, range.end - range.start);
        Some(range)
    }
}

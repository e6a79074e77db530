//! How much of the log stays in the page cache.
//!
//! Every write of the log goes through the page cache. The written pages stay there until the kernel needs
//! the memory. That is right for the log of a leader, because followers and clients read it. The log of a
//! follower is read only by the follower itself, one or two entries behind the end. So the kernel can reuse
//! those pages for the next writes.
//!
//! On a virtual machine this also saves time. A page that the guest has not used before must first come from
//! the host, which takes many times as long as copying the data into it. A page that was in use a moment ago
//! is already there.
//!
//! The caller sets a limit with [`Log::keep_cached`](crate::Log::keep_cached). With each block, the log then
//! releases the pages that were written longest ago. The release is only a hint to the kernel: a later read
//! returns the same bytes, but from the disk.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crate::Region;

/// The log releases pages in pieces of this size, counted from the start of the file. Bytes.
const PIECE_BYTES: u64 = 1 << 20;
/// Most that the log releases with one block. The write of the block waits for the release. Bytes.
const RELEASE_BYTES_MAX: u64 = 8 << 20;

/// The parts of the log that were written since the log was opened, and not released yet.
///
/// Invariants:
/// - `bytes` is the sum of the lengths of the ranges, and the oldest range is at the front;
/// - each range begins at a multiple of `PIECE_BYTES`.
#[derive(Debug, Default)]
pub struct Cached {
    written: VecDeque<(Arc<dyn Region>, Range<u64>)>,
    bytes: u64,
    /// Most bytes to keep in the page cache; `None` keeps all.
    limit: Option<u64>,
}

/// A part of a file that nobody is expected to read soon.
#[derive(Debug)]
pub struct Stale {
    region: Arc<dyn Region>,
    range: Range<u64>,
}

impl Cached {
    /// Sets how many bytes to keep from now on; `None` keeps all.
    pub fn limit_to(&mut self, limit: Option<u64>) {
        self.limit = limit;
    }

    /// Notes that a block is about to be written to this range.
    pub fn write(&mut self, region: &Arc<dyn Region>, block: Range<u64>) {
        if self.written.back().is_none_or(|(newest, _)| !Arc::ptr_eq(newest, region)) {
            let from = block.start / PIECE_BYTES * PIECE_BYTES;
            self.written.push_back((Arc::clone(region), from..from));
        }
        let (_, range) = self.written.back_mut().expect("one was just put there");
        self.bytes += block.end - range.end;
        range.end = block.end;
    }

    /// The range to release before the next block is written, if there is one.
    pub fn take_stale(&mut self) -> Option<Stale> {
        let surplus = self.bytes.checked_sub(self.limit?)?.min(RELEASE_BYTES_MAX) / PIECE_BYTES * PIECE_BYTES;
        if surplus == 0 {
            return None;
        }
        let (region, range) = self.written.front_mut()?;
        let stale = range.start..range.end.min(range.start + surplus);
        range.start = stale.end;
        self.bytes -= stale.end - stale.start;
        let region = Arc::clone(region);
        if range.is_empty() {
            self.written.pop_front();
        }
        Some(Stale { region, range: stale })
    }
}

impl Stale {
    /// Releases the pages of this range.
    pub fn forget(&self) {
        self.region.forget(self.range.start, self.range.end - self.range.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::memory::MemoryDisk;
    use crate::{Disk, Haste};

    const MIB: u64 = 1 << 20;

    fn file(name: &str) -> Arc<dyn Region> {
        MemoryDisk::default().create(name, 4 * MIB, &Haste::at_once()).unwrap()
    }

    /// All ranges that are released before a block is written, as file names and pieces.
    fn stale(cached: &mut Cached) -> Vec<(String, Range<u64>)> {
        let taken = std::iter::from_fn(|| cached.take_stale());
        taken
            .map(|stale| (stale.region.name().to_owned(), stale.range.start / MIB..stale.range.end / MIB))
            .collect()
    }

    #[test]
    fn without_a_limit_everything_is_kept() {
        let (mut cached, only) = (Cached::default(), file("a"));
        cached.write(&only, 0..4 * MIB);
        assert!(cached.take_stale().is_none());
    }

    #[test]
    fn what_was_written_longest_ago_goes_first_and_in_whole_pieces() {
        let (mut cached, first, second) = (Cached::default(), file("a"), file("b"));
        cached.limit_to(Some(2 * MIB));
        cached.write(&first, 512..3 * MIB - 512);
        assert_eq!(stale(&mut cached), [], "less than a piece too much");
        cached.write(&first, 3 * MIB - 512..4 * MIB);
        cached.write(&second, 512..MIB);
        assert_eq!(stale(&mut cached), [("a".into(), 0..3)]);
        cached.write(&second, MIB..4 * MIB);
        assert_eq!(stale(&mut cached), [("a".into(), 3..4), ("b".into(), 0..2)]);
        assert_eq!(cached.bytes, 2 * MIB);
    }

    #[test]
    fn a_log_that_goes_on_in_a_file_begins_there() {
        let (mut cached, only) = (Cached::default(), file("a"));
        cached.limit_to(Some(0));
        cached.write(&only, 2 * MIB + 512..3 * MIB);
        assert_eq!(stale(&mut cached), [("a".into(), 2..3)]);
        assert!(cached.written.is_empty());
    }

    #[test]
    fn whoever_waits_for_it_waits_for_a_few_pieces() {
        let mut cached = Cached::default();
        for name in ["a", "b", "c", "d"] {
            cached.write(&file(name), 0..4 * MIB);
        }
        cached.limit_to(Some(0));
        let each: Vec<_> =
            stale(&mut cached).into_iter().map(|(_, pieces)| pieces.end - pieces.start).collect();
        assert!(each.iter().all(|pieces| pieces * MIB <= RELEASE_BYTES_MAX), "{each:?}");
        assert_eq!(each.iter().sum::<u64>(), 16);
    }
}

//! Decides where the log writes zeros ahead of its blocks.
//!
//! A new segment is allocated, but not written. The first sync of each page must therefore also update file system
//! metadata. If blocks are small, it is cheaper to write many pages of zeros at once, so that only one sync updates the
//! metadata. If blocks are large, the zeros cost more than they save.
//!
//! The log divides a segment into chunks. If many blocks were needed to fill one chunk, the block that reaches the next
//! chunk zero-fills the rest of that chunk. The zeros belong to the write task of that block, and share its sync. The
//! next block is built only after that sync, so zeros never race with a block. They replace bytes that already read as
//! zeros, so it does not matter which of them survive a crash.

use std::ops::Range;

use crate::disk::PAGE_BYTES;

/// Size of a chunk in bytes, and thus the most zeros that one block waits for.
const CHUNK_BYTES: u64 = 256 << 10;
/// Minimum number of blocks in a chunk for the next chunk to be zero-filled. Their mean size is then about 64 KiB or
/// less. Without the zeros, each of their syncs would commit the journal of ext4 or XFS, which can halve the rate.
const BLOCKS_PER_CHUNK_MIN: u64 = 4;

/// Selects the ranges to zero-fill from the sizes of the recent blocks.
#[derive(Debug, Default)]
pub struct ZeroFillPolicy {
    /// Number of blocks since a block last reached a new chunk.
    block_count: u64,
}

impl ZeroFillPolicy {
    /// Records a block at the byte range `block` of a segment of `file_bytes` bytes. Returns the range to zero-fill
    /// with it, if any. That range starts at a page boundary behind the block, and has at most 256 KiB.
    pub fn record_block(&mut self, block: Range<u64>, file_bytes: u64) -> Option<Range<u64>> {
        self.block_count += 1;
        let chunk = block.end / CHUNK_BYTES;
        if block.start / CHUNK_BYTES == chunk {
            return None;
        }

        let are_blocks_small = std::mem::take(&mut self.block_count) >= BLOCKS_PER_CHUNK_MIN;
        let start = block.end.next_multiple_of(PAGE_BYTES as u64);
        let end = file_bytes.min((chunk + 1) * CHUNK_BYTES);
        (are_blocks_small && start < end).then_some(start..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1024;

    /// Returns the ranges that are zero-filled while blocks of these sizes fill a segment, as start and end in bytes.
    fn filled_ranges(file_bytes: u64, sizes: impl Iterator<Item = u64>) -> Vec<(u64, u64)> {
        let mut policy = ZeroFillPolicy::default();
        let mut ranges = Vec::new();
        let mut position = 0;
        for size in sizes {
            let end = position + size;
            if end > file_bytes {
                break;
            }
            ranges
                .extend(policy.record_block(position..end, file_bytes).map(|range| (range.start, range.end)));
            position = end;
        }
        ranges
    }

    #[test]
    fn small_blocks_fill_one_chunk_at_a_time_between_their_last_page_and_the_end_of_the_file() {
        let ranges = filled_ranges(801 * KIB, std::iter::repeat(3 * KIB));
        assert_eq!(ranges, [(260 * KIB, 512 * KIB), (516 * KIB, 768 * KIB), (768 * KIB, 801 * KIB)]);
        assert_eq!(filled_ranges(256 * KIB, std::iter::repeat(KIB)), []);
    }

    #[test]
    fn medium_blocks_fill_every_chunk_after_the_first() {
        assert_eq!(filled_ranges(1024 * KIB, std::iter::repeat(40 * KIB)).len(), 3);
    }

    #[test]
    fn large_blocks_fill_nothing() {
        assert_eq!(filled_ranges(64 << 20, std::iter::repeat(128 * KIB)), []);
        assert_eq!(filled_ranges(64 << 20, [512, 256 * KIB].into_iter().cycle()), []);
    }

    #[test]
    fn filling_follows_a_change_of_the_block_size_within_one_chunk() {
        let small = std::iter::repeat_n(KIB, 256);
        let sizes = small.clone().chain(std::iter::repeat_n(128 * KIB, 6)).chain(small);
        assert_eq!(filled_ranges(64 << 20, sizes), [(256 * KIB, 512 * KIB), (1280 * KIB, 1536 * KIB)]);
    }
}

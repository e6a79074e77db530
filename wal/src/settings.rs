//! The settings of a log and their validation.

use crate::{
    ENTRY_HEADER_BYTES,
    format::{block::HEADER_BYTES as BLOCK_HEADER_BYTES, segment},
};

/// Size settings of a log. They may change between restarts, because every segment stores its own size and alignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// Size of a segment file in bytes. Must be a multiple of the alignment, and at most 1 GiB.
    pub segment_bytes: u64,
    /// Maximum size of a block in bytes, unless a single entry is larger.
    pub block_bytes_max: usize,
    /// Block alignment in bytes: the physical sector size. Must be a power of two from 512 to 65536.
    pub alignment: u32,
    /// Number of preallocated spare segments to keep ready. Must be at least 1.
    pub spare_segment_count: usize,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, block_bytes_max: 4 << 20, alignment: 512, spare_segment_count: 2 }
    }
}

impl LogSettings {
    /// Returns the maximum payload size of an entry in bytes. A block with such an entry just fits into an empty
    /// segment.
    #[must_use]
    pub fn entry_data_bytes_max(&self) -> usize {
        let capacity = self.segment_bytes.saturating_sub(u64::from(self.alignment));
        usize::try_from(capacity)
            .unwrap_or(usize::MAX)
            .saturating_sub(BLOCK_HEADER_BYTES + ENTRY_HEADER_BYTES)
    }

    /// Returns why these settings are invalid, or `None` if they are valid.
    pub(crate) fn validation_error(&self) -> Option<String> {
        let Self { segment_bytes, block_bytes_max, alignment, spare_segment_count } = self;
        if !segment::is_valid_alignment(*alignment) {
            return Some(format!("an alignment of {alignment} is not a power of two from 512 to 65536"));
        }
        if !segment_bytes.is_multiple_of(u64::from(*alignment)) || *segment_bytes > segment::SEGMENT_BYTES_MAX
        {
            return Some(format!(
                "a segment size of {segment_bytes} bytes is not a multiple of the alignment or exceeds 1 GiB"
            ));
        }

        if self.entry_data_bytes_max() == 0 || *block_bytes_max == 0 || *spare_segment_count == 0 {
            return Some(
                "a segment must fit at least one entry, and the block size and the number of spare segments \
                 must not be 0"
                    .into(),
            );
        }
        None
    }
}

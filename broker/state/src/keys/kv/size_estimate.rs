//! Estimates how much space the keys in some ranges take, without reading each of them.

use sequor_protocol::KeyRanges;

use super::{quota_usage::for_each_stored_range, version_encoding::KeyVersion};
use crate::packed_map::PackedMap;

/// The values of a range are measured in about this many bytes of its blocks. A smaller range is measured exactly.
const SAMPLE_BYTES: usize = 256 << 10;

/// The approximate size of some current keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeySizeEstimate {
    /// The bytes that the keys take in a checkpoint.
    pub checkpoint_bytes: u64,
    /// The size of their values in bytes.
    pub value_bytes: u64,
}

impl KeySizeEstimate {
    pub(super) fn of_ranges(keys: &PackedMap, ranges: &KeyRanges) -> Self {
        let mut estimate = Self::default();
        for (from, until) in ranges.iter() {
            for_each_stored_range(keys, from, until.map(|until| &until[..]), |from, until| {
                let block_bytes = keys.block_bytes_in_range(from, until);
                let stride = 1 + block_bytes / SAMPLE_BYTES;
                let sample = keys.sample_range(from, until, stride);
                let sample_bytes: usize =
                    sample.map(|it| KeyVersion::decode(it.content).value.value_bytes()).sum();
                estimate.checkpoint_bytes += block_bytes as u64;
                estimate.value_bytes += (sample_bytes * stride) as u64;
            });
        }
        estimate
    }
}

//! A chain of stored batches, each of which has the location of its predecessor
//! ([`stored_batch`](sequor_protocol::stored_batch)).

use sequor_protocol::BatchLocation;
use serde::{Deserialize, Serialize};

/// Maximum number of batches in a chain. It bounds the reads that precede a reader's first record.
const BATCHES_MAX: u16 = 256;

/// The end and the size of a chain of batches. The state keeps one location per chain, instead of one per batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchChain {
    pub(crate) last_location: BatchLocation,
    pub(crate) total_bytes: u32,
    location_count: u16,
}

impl BatchChain {
    pub(crate) fn new(first: BatchLocation) -> Self {
        Self { last_location: first, total_bytes: first.bytes, location_count: 1 }
    }

    /// Creates a chain of `count` batches of `total_bytes` bytes in total.
    pub(crate) fn from_batches(last_location: BatchLocation, total_bytes: u32, count: usize) -> Self {
        Self { last_location, total_bytes, location_count: count.min(BATCHES_MAX.into()) as u16 }
    }

    pub(crate) fn has_several_batches(self) -> bool {
        self.location_count > 1
    }

    /// Returns the chain of a copy of all batches. One read finds them, but several count as two, so that a lowered
    /// size limit still splits them.
    pub(crate) fn copied_to(self, location: BatchLocation) -> Self {
        Self { location_count: self.location_count.min(2), ..Self::new(location) }
    }

    /// Returns a chain with the same batches, which are read from another location: a copy or a placement.
    pub(crate) fn ending_at(self, last_location: BatchLocation) -> Self {
        Self { last_location, ..self }
    }

    /// Returns the chain with the batches of `next`, or `None` if they would be too many or exceed `bytes_max`.
    pub(crate) fn with_chain_appended(self, next: Self, bytes_max: u32) -> Option<Self> {
        let longer = Self {
            last_location: next.last_location,
            total_bytes: self.total_bytes + next.total_bytes,
            location_count: self.location_count + next.location_count,
        };
        (longer.location_count <= BATCHES_MAX && longer.total_bytes <= bytes_max).then_some(longer)
    }

    pub(crate) fn hash_input(self) -> [u64; 3] {
        let pair = |high: u32, low: u32| u64::from(high) << 32 | u64::from(low);
        [
            self.last_location.index,
            pair(self.last_location.at, self.last_location.bytes),
            pair(self.total_bytes, self.location_count.into()),
        ]
    }
}

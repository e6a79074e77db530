//! The result of one read attempt, and the retry counter for disk reads.

use sequor_protocol::Response;
use sequor_wal::{Index, PrefetchTask, ReadBlockingPolicy};

/// Maximum number of times that a request or reader waits for a background disk read without making progress, before
/// the core blocks on the disk itself.
const DISK_RETRIES_MAX: u8 = 4;

/// The result of one attempt to serve a read or build a delivery.
#[derive(Debug)]
pub(in crate::core) enum ReadResult {
    /// The response or the next delivery.
    Ready(Response),
    /// A reader has nothing new, or another thread is preparing the response.
    Pending,
    /// This data must be read from disk first.
    NeedsDiskRead(Vec<PrefetchTask>),
}

/// The number of times that a request or reader has waited for a background disk read without making progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::core) struct DiskReadRetries {
    count: u8,
    /// The highest entry for which it has waited.
    highest_awaited_index: Index,
}

impl DiskReadRetries {
    pub(in crate::core) fn blocking_policy(self) -> ReadBlockingPolicy {
        if self.count < DISK_RETRIES_MAX { ReadBlockingPolicy::Never } else { ReadBlockingPolicy::Block }
    }

    pub(in crate::core) fn incremented(self) -> Self {
        Self { count: self.count.saturating_add(1), ..self }
    }

    /// Counts a wait for these disk reads. A scan that waits for a later entry than before has made progress.
    pub(in crate::core) fn after_disk_wait(self, fetches: &[PrefetchTask]) -> Self {
        match fetches.first().map(PrefetchTask::entry_index) {
            Some(index) if index > self.highest_awaited_index => {
                Self { count: 1, highest_awaited_index: index }
            }
            _ => self.incremented(),
        }
    }
}

//! The result of one read attempt, and the retry counter for disk reads.

use sequor_protocol::Response;
use sequor_wal::{PrefetchTask, ReadBlockingPolicy};

/// Maximum number of times that a request or reader waits for a background disk read before the core blocks on the disk
/// itself.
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

/// The number of times that a request or reader has waited for a background disk read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::core) struct DiskReadRetries(u8);

impl DiskReadRetries {
    pub(in crate::core) fn blocking_policy(self) -> ReadBlockingPolicy {
        if self.0 < DISK_RETRIES_MAX { ReadBlockingPolicy::Never } else { ReadBlockingPolicy::Block }
    }

    pub(in crate::core) fn incremented(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

//! The I/O priority of background file writes, such as the preallocation of a segment.
//!
//! Zero-filling a segment saturates the disk for a while, and every sync has to queue behind it. While all other spare
//! segments are ready, the new segment is not urgent, so the filling thread pauses between chunks. If the log takes
//! another spare segment meanwhile, it is outpacing that thread, so the rest of the new segment is only allocated, not
//! zero-filled.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// A shared flag that sets whether a file write is throttled (low priority, the default) or runs at full speed (high
/// priority). The log can raise the priority while another thread is preallocating a segment.
#[derive(Clone, Debug, Default)]
pub struct IoPriority {
    is_high: Arc<AtomicBool>,
    skips_zero_fill: bool,
}

impl IoPriority {
    /// Returns a high priority, for a file that a caller is waiting for.
    #[must_use]
    pub fn high() -> Self {
        let priority = Self::default();
        priority.set_high(true);
        priority
    }

    /// Returns a high priority for a file that is about to be filled with large blocks. The file is only allocated.
    pub(crate) fn high_without_zero_fill() -> Self {
        Self { skips_zero_fill: true, ..Self::high() }
    }

    /// Returns whether a new file should only be allocated, if the file system supports that.
    #[must_use]
    pub fn skips_zero_fill(&self) -> bool {
        self.skips_zero_fill
    }

    /// Raises or lowers the priority, also for a task that is running.
    pub fn set_high(&self, is_high: bool) {
        self.is_high.store(is_high, Ordering::Relaxed);
    }

    /// Returns whether the priority is high, because a caller may soon be waiting for the file.
    #[must_use]
    pub fn is_high(&self) -> bool {
        self.is_high.load(Ordering::Relaxed)
    }
}

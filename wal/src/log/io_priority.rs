//! The I/O priority of background file writes, such as that of a checkpoint.
//!
//! A large write saturates the disk for a while, and every sync has to queue behind it. Unless the file is urgent, the
//! writing thread therefore pauses between its parts.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// A shared flag that sets whether a file write is throttled (low priority, the default) or runs at full speed (high
/// priority). A caller can raise the priority while another thread is writing the file.
#[derive(Clone, Debug, Default)]
pub struct IoPriority {
    is_high: Arc<AtomicBool>,
}

impl IoPriority {
    /// Returns a high priority, for a file that a caller is waiting for.
    #[must_use]
    pub fn high() -> Self {
        let priority = Self::default();
        priority.set_high(true);
        priority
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

//! Haste: how urgently the log needs the segment that is being made.
//!
//! Filling a segment with zeros keeps the whole disk busy for a while, and every sync has to wait behind it.
//! While all other spares are ready, nobody waits for this segment, so the thread that fills it may pause
//! between pieces. Once the log takes another spare into use, the log writes faster than that thread, and the
//! rest of the segment is only reserved.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Shared between the log, which knows how many spares are ready, and the thread that makes the next one.
/// Starts without haste.
#[derive(Clone, Debug, Default)]
pub struct Haste(Arc<AtomicBool>);

impl Haste {
    /// Haste from the start, for a file that somebody waits for.
    #[must_use]
    pub fn at_once() -> Self {
        let haste = Self::default();
        haste.set(true);
        haste
    }

    pub(crate) fn set(&self, needed: bool) {
        self.0.store(needed, Ordering::Relaxed);
    }

    /// Whether somebody may soon wait for the file.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

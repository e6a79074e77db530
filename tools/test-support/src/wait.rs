//! Polling for a condition.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

/// Polls `condition` until it returns a value. Panics after 60 seconds.
pub fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(start.elapsed() < Duration::from_secs(60), "timed out waiting for: {what}");
        // A poll often starts a process, so a long wait backs off.
        sleep((start.elapsed() / 8).clamp(Duration::from_millis(20), Duration::from_millis(250)));
    }
}

//! Cursors for live reads. Each response carries a cursor, which the reader repeats in its next request. An HTTP cache
//! collapses requests with the same URL, so all readers that wait for the next message share one request. The cursor
//! increases with time, so that no reader gets the cached response to an older request.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time span that one cursor value covers.
const INTERVAL: Duration = Duration::from_secs(20);
/// The protocol's epoch for counting intervals: 2024-10-09, 00:00 UTC.
const EPOCH: Duration = Duration::from_secs(1_728_432_000);
/// Maximum random amount, in intervals, that is added to a client's cursor if the cursor is not behind the current
/// interval. Equals one hour.
const JITTER_MAX: u64 = 180;

/// Returns the cursor for the response to a reader that sent the cursor `sent`.
pub(super) fn next_cursor(sent: Option<u64>) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let interval = now.saturating_sub(EPOCH).as_secs() / INTERVAL.as_secs();
    match sent {
        Some(sent) if sent >= interval => sent.saturating_add(rand::random_range(1..=JITTER_MAX)),
        _ => interval,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_never_decreases() {
        let first = next_cursor(None);
        assert!(first > 3_000_000 && next_cursor(Some(first)) > first && next_cursor(Some(1)) >= first);
        assert!(next_cursor(Some(first + 5000)) > first + 5000);
    }
}

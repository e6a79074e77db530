//! Cursors. Each answer to a live reader has a number, and the reader's next request repeats it. A cache between
//! readers and gateway takes requests with the same address for one. So all who wait for the next message share a
//! request, and the number rises with time, so that nobody gets the answer to an older request.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Length of an interval.
const INTERVAL: Duration = Duration::from_secs(20);
/// The protocol counts intervals from here on: 2024-10-09, 00:00 UTC.
const BEGIN: Duration = Duration::from_secs(1_728_432_000);
/// A client that is ahead gets a cursor that is further ahead by at most an hour. Intervals.
const AHEAD_MAX: u64 = 180;

/// The cursor of an answer to a reader who has sent this one.
pub(crate) fn after(sent: Option<u64>) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let interval = now.saturating_sub(BEGIN).as_secs() / INTERVAL.as_secs();
    match sent {
        Some(sent) if sent >= interval => sent.saturating_add(rand::random_range(1..=AHEAD_MAX)),
        _ => interval,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_never_goes_back() {
        let first = after(None);
        assert!(first > 3_000_000 && after(Some(first)) > first && after(Some(1)) >= first);
        assert!(after(Some(first + 5000)) > first + 5000);
    }
}

//! Which program a broker runs, for how long, and how much it is asked. Part of its [`Report`](super::Report).

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What a broker runs, and what it has done since it started. Two reports give [`Rates`] of the counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The version of its program, such as `0.1.0`.
    pub version: String,
    /// For how long it has served. Milliseconds.
    pub uptime_ms: u64,
    /// The memory of its process, without the pages of the log. Bytes. None if the system does not tell.
    pub memory: Option<u64>,
    /// Requests for a change that it got, also those that keep a lease alive. Count.
    pub writes: u64,
    /// All other requests, but those for its status. A tail or a watch is one request. Count.
    pub reads: u64,
    /// Writes that it refused because a token was missing or old, or because a producer was replaced. Count.
    pub fenced: u64,
    /// How long it took to write and sync the log or the vote.
    pub syncs: Timed,
    /// How long it took, as leader, until a majority had an entry. It times one entry at a time.
    pub commits: Timed,
}

/// How often something was timed, and how long all of it took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timed {
    /// Count.
    pub count: u64,
    /// Microseconds.
    pub sum_us: u64,
}

impl Timed {
    /// The mean of what was timed since an earlier look.
    pub(super) fn mean_since(self, earlier: Self) -> Option<Duration> {
        let count = self.count.checked_sub(earlier.count)?;
        Some(Duration::from_micros(self.sum_us.checked_sub(earlier.sum_us)?.checked_div(count)?))
    }
}

/// What a broker did between two of its reports, from [`Report::rates_since`](super::Report::rates_since).
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Rates {
    /// Requests for a change, in a second.
    pub writes: f64,
    /// Other requests, in a second.
    pub reads: f64,
    /// Records that it took as leader, in a second.
    pub records: f64,
    /// The mean time of a sync. None if there was none.
    pub sync: Option<Duration>,
    /// The mean time until a majority had an entry. None if it has committed nothing as leader.
    pub commit: Option<Duration>,
}

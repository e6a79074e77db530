//! The version, uptime and request statistics of a broker. Part of its [`GetStatusResponse`](super::GetStatusResponse).

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The version of a broker, and its statistics since it started. [`BrokerRates`] are computed from two reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerActivityStats {
    /// The version of the broker, such as `0.1.0`.
    pub version: String,
    /// The uptime in milliseconds.
    pub uptime_ms: u64,
    /// The memory usage of the process in bytes, without the mapped pages of the log. `None` if the system does not
    /// report it.
    pub memory: Option<u64>,
    /// Number of write requests received, including keep-alives.
    pub writes: u64,
    /// Number of other requests, except status requests. A tail or a watch counts as one request.
    pub reads: u64,
    /// Number of writes rejected because of a missing or stale fencing token, or a stale producer epoch.
    pub fenced: u64,
    /// The latency of writing and fsyncing the log or the vote.
    pub syncs: LatencySummary,
    /// The latency until a quorum has stored an entry, measured as the leader. Only one entry is timed at a time.
    pub commits: LatencySummary,
}

/// The count and sum of latency samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencySummary {
    /// Number of samples.
    pub count: u64,
    /// Sum of the samples in microseconds.
    pub sum_us: u64,
}

impl LatencySummary {
    /// Returns the mean of the samples that were added since `earlier`.
    pub(super) fn mean_since(self, earlier: Self) -> Option<Duration> {
        let count = self.count.checked_sub(earlier.count)?;
        Some(Duration::from_micros(self.sum_us.checked_sub(earlier.sum_us)?.checked_div(count)?))
    }
}

/// The rates and mean latencies of a broker between two reports. See
/// [`GetStatusResponse::rates_since`](super::GetStatusResponse::rates_since).
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct BrokerRates {
    /// Write requests per second.
    pub writes_per_s: f64,
    /// Other requests per second.
    pub reads_per_s: f64,
    /// Records per second that the broker appended as the leader.
    pub records_per_s: f64,
    /// The mean fsync latency. `None` if there was no fsync.
    pub mean_fsync_latency: Option<Duration>,
    /// The mean commit latency. `None` if the broker committed nothing as the leader.
    pub mean_commit_latency: Option<Duration>,
}

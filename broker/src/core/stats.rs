//! The metrics that a broker reports in its status.

use sequor_protocol::{CertificateExpiry, ConnectionStats, DiskSpace, LatencySummary, ResourceUsage};

/// The counters of a broker's socket since it started.
///
/// The core has no socket. The driver submits these counters, so that the status includes all of the broker's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketStats {
    /// Number of system calls that sent data.
    pub send_calls: u64,
    /// Number of datagrams sent.
    pub datagrams_sent: u64,
    /// Total size of the datagrams sent, in bytes.
    pub bytes_sent: u64,
    /// Number of system calls that received data.
    pub receive_calls: u64,
    /// Number of datagrams received.
    pub datagrams_received: u64,
    /// Total size of the datagrams received, in bytes.
    pub bytes_received: u64,
}

/// The state of the broker's host and process, which only the driver can observe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IoDriverStats {
    /// The size and free space of the log's disk.
    pub disk_space: Option<DiskSpace>,
    /// The certificates that the broker uses.
    pub certificate_expiries: Vec<CertificateExpiry>,
    /// The connected clients, and the connections that the broker has rejected.
    pub connections: ConnectionStats,
    /// The memory usage of the process in bytes, excluding the log's mapped pages, and its limit.
    pub memory_usage: Option<ResourceUsage>,
    /// The latency of fsyncs.
    pub fsync_latency: LatencySummary,
    /// The latency until an entry is durable on a quorum.
    pub commit_latency: LatencySummary,
    /// The error of the last checkpoint, or `None` if it succeeded.
    pub checkpoint_error: Option<String>,
    /// The size of the last checkpoint, and its limit.
    pub checkpoint_size_usage: Option<ResourceUsage>,
}

/// The number of requests that a broker has received since it started. `BrokerActivityStats` documents the fields.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestCounters {
    pub(super) writes: u64,
    pub(super) reads: u64,
}

//! The health of a broker: readiness, disk space, certificates, clock and connections. Part of its
//! [`GetStatusResponse`](super::GetStatusResponse).

use serde::{Deserialize, Serialize};

use crate::{BrokerId, ResourceUsage};

/// The health indicators of one broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerHealth {
    /// Whether the broker is ready to take part in writes.
    pub readiness: BrokerReadiness,
    /// The space on the disk that holds the log. `None` if the system does not report it.
    pub disk_space: Option<DiskSpace>,
    /// The certificates that the broker uses.
    pub certificates: Vec<CertificateExpiry>,
    /// The usage of each cluster limit, as known to this broker. Of the storage quotas, it includes only the [fullest
    /// ones](crate::limits::STATUS_QUOTAS_MAX). The metrics have all of them.
    pub usage: Vec<ResourceUsage>,
    /// The reason why the oldest log segment cannot be deleted.
    pub retention_reason: SegmentRetentionReason,
    /// The cluster time, and the offset of the broker's clock.
    pub clock: ClockStatus,
    /// The connected clients, and the rejected clients and peers.
    pub connections: ConnectionStats,
    /// The panics that the broker has caught and survived since it started. Each one is a bug in sequor.
    pub panics: Vec<OperationPanicCount>,
    /// The error of the last checkpoint, or `None` if it succeeded. Without checkpoints, the broker cannot delete log
    /// segments.
    pub checkpoint_error: Option<String>,
    /// The mean duration of the broker's waits for a CPU in milliseconds, if they have taken at least a third of the
    /// last six seconds.
    pub starvation_delay_ms: Option<u64>,
}

/// How often one kind of operation has panicked. Each such operation has failed without any effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationPanicCount {
    /// The name of a request, such as `Txn`, or of the leader's internal operation, such as `LeaseExpiry`.
    pub operation: String,
    /// Number of panics.
    pub count: u64,
}

/// A system resource that a broker needs for each log segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SegmentResourceKind {
    /// Disk space.
    Disk,
    /// File descriptors.
    Files,
    /// Address space for memory maps.
    Memory,
}

/// The connected clients of a broker, and its rejected connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionStats {
    /// Number of connected clients.
    pub clients: u64,
    /// Maximum number of clients. A few administrators can connect beyond this limit.
    pub clients_max: u64,
    /// One item for each reason for which a client was rejected in the last minute.
    pub clients_rejected: Vec<RejectedClientStats>,
    /// The peers whose connections this broker rejects.
    pub peers_rejected: Vec<RejectedPeer>,
}

/// The client connections that a broker has rejected for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedClientStats {
    /// Why the connections were rejected.
    pub reason: ConnectionRejectReason,
    /// Number of rejected connection attempts. The count restarts after a minute without rejections.
    pub count: u64,
    /// A human-readable description of the last rejected client.
    pub last: String,
}

/// The reason why a broker rejects a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ConnectionRejectReason {
    /// The broker has reached its maximum number of clients.
    TooManyClients,
    /// The client has reached its connection quota.
    QuotaExceeded,
    /// The broker does not accept the client's certificate.
    Certificate,
}

/// A peer whose certificate or data directory this broker rejects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedPeer {
    /// The id of the peer.
    pub peer: BrokerId,
    /// A human-readable reason, with advice.
    pub reason: String,
}

/// The cluster time, and the offset of one broker's clock from it. The cluster time is determined by the clocks of a
/// majority of the brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStatus {
    /// The cluster time in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// How far the broker's clock is ahead of the cluster time, in milliseconds. Negative if it is behind.
    pub ahead_ms: i64,
}

impl ClockStatus {
    /// The clock skew in milliseconds from which a clock is considered wrong. Even synchronized clocks appear skewed by
    /// the message latency.
    pub const SKEW_THRESHOLD_MS: u64 = 5000;
}

/// The reason why a broker retains its oldest log segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentRetentionReason {
    /// The segment has readable records, or is the active segment.
    Readers,
    /// The segment has key changes that watchers can still request. See [`RetainRequest`](super::RetainRequest).
    Changes,
    /// The segment holds current values of keys or records that a topic keeps, and too many to relocate.
    Values,
    /// The broker must write more checkpoints before it can delete the segment.
    Checkpoints,
}

/// Whether a broker is ready to take part in writes, or what it is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerReadiness {
    /// The broker is the leader and accepts writes, or it follows the leader.
    Ready,
    /// The broker knows no leader, or it is the leader but has not committed the first entry of its term. In both cases
    /// it is waiting for a quorum.
    NoLeader,
    /// The broker is applying entries that were committed before it started or while it was disconnected.
    CatchingUp,
    /// The broker's disk is unresponsive.
    DiskStalled,
    /// The broker is preallocating its first log segments, to make sure that there is disk space for them.
    Preparing,
    /// The broker's log cannot grow, because it lacks this resource.
    Full(SegmentResourceKind),
}

/// The free and total space of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// The bytes that are available to the broker.
    pub free: u64,
    /// The size of the file system in bytes.
    pub size: u64,
}

/// The kind and expiry time of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateExpiry {
    /// The kind of certificate.
    pub kind: CertificateKind,
    /// The last second in which the certificate is valid, in seconds since the Unix epoch.
    pub expires: u64,
}

/// The kinds of certificates that a broker uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateKind {
    /// The broker's own certificate.
    Broker,
    /// The certificate of the CA that signs brokers.
    PeerCa,
    /// The certificate of the CA that signs clients.
    ClientCa,
    /// The broker's certificate files were replaced by unusable ones. The broker keeps using the old certificates, but
    /// would fail to restart. This kind is always reported as expired.
    UnusableFiles,
}

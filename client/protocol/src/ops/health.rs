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
    /// The certificates that the broker uses, and then those of its clients that expire first. There are at most
    /// [`STATUS_CERTIFICATES_MAX`](crate::limits::STATUS_CERTIFICATES_MAX).
    pub certificates: Vec<CertificateExpiry>,
    /// The usage of each cluster limit, as known to this broker. Of the storage quotas, it includes only the [fullest
    /// ones](crate::limits::STATUS_QUOTAS_MAX). The metrics have all of them.
    pub usage: Vec<ResourceUsage>,
    /// What keeps the broker's log segments on its disk.
    pub retention: RetentionStatus,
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

/// A resource that a broker needs for its log to grow.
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
    /// Room in a checkpoint, below `checkpoint_bytes_max`.
    Checkpoint,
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
    /// The processes that this broker has rejected in the last 10 seconds although they have a member's identity.
    pub duplicate_processes: Vec<DuplicateProcess>,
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

/// A process that has the identity of a member, but does not respond at that member's registered address. It is a copy
/// of the member, or the member has moved without a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuplicateProcess {
    /// The id of the member.
    pub peer: BrokerId,
    /// The address from which the process connects.
    pub source_address: String,
    /// The registered address of the member.
    pub registered_address: String,
    /// Whether another process responds at the registered address.
    pub is_member_responding: bool,
}

impl DuplicateProcess {
    /// Returns what an operator should do.
    #[must_use]
    pub fn advice(&self) -> String {
        let Self { peer, source_address, .. } = self;
        let action = if self.is_member_responding {
            format!("stop the process at {source_address}, and keep it from starting again")
        } else {
            format!(
                "if the process at {source_address} is a copy, stop it. If broker {peer} has moved, run `sequor \
                 member move {peer} HOST:PORT`, or without a leader `sequor member readdress`"
            )
        };
        format!("{action}; see docs/operations.md#duplicate-brokers")
    }
}

impl std::fmt::Display for DuplicateProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { peer, source_address, registered_address, is_member_responding } = self;
        let responder = if *is_member_responding { "another process" } else { "nothing" };
        write!(
            f,
            "a process at {source_address} claims to be broker {peer}, but {responder} responds at its registered \
             address {registered_address}"
        )
    }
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

/// What keeps the log segments of one broker on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionStatus {
    /// The holders that keep at least one segment. Those of keys and topics are as of the newest checkpoint.
    pub pins: Vec<LogPin>,
    /// Whether the broker is relocating data, writing checkpoints or deleting segments in order to free space.
    pub is_reclaiming: bool,
    /// Whether the broker has a checkpoint and the log that it needs. A backup and a snapshot require that.
    pub has_usable_checkpoint: bool,
    /// How much of the volume the retained data takes, if the broker knows its free space.
    pub space: Option<SpaceStatus>,
    /// The bytes that relocations have written in the entries that the broker has applied since it started.
    pub relocated_bytes: u64,
}

/// How much more data a broker can retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceStatus {
    /// The size in bytes of the retained records, values, key history and staged batches.
    pub live_bytes: u64,
    /// The broker rejects appends above this many live bytes, about three quarters of its log and its free space.
    pub live_bytes_max: u64,
    /// By how many bytes per hour the live data has grown in the last one to two hours, or since the broker started.
    pub growth_bytes_per_hour: u64,
    /// What the broker does about its free space.
    pub pressure: SpacePressure,
}

/// How scarce the disk space of a broker is. Each level includes the measures of the lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SpacePressure {
    /// The broker reclaims space only before its window, and copies at most one byte per byte freed.
    #[default]
    Normal,
    /// The broker also reclaims space within its window, and copies up to four bytes per byte freed.
    Short,
    /// Appends wait until the broker has reclaimed space.
    Backpressure,
    /// Appends are rejected until less data is retained.
    Full,
}

/// The part of a broker's log that one holder keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPin {
    /// What needs the segments.
    pub holder: LogPinHolder,
    /// The size of the segments in bytes. All holders but [`LogPinHolder::Window`] count only segments before the
    /// window, and several holders can keep the same ones.
    pub bytes: u64,
}

/// Something that needs old log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogPinHolder {
    /// The newest entries, which a broker keeps in place whether or not their data is retained.
    Window,
    /// The changes and old values of keys that clients can still read. See [`RetainRequest`](super::RetainRequest).
    KeyHistory,
    /// The current values of keys.
    Values,
    /// The records that topics keep, and those without a topic.
    Topics,
    /// The checkpoints from which the broker could restart.
    Checkpoints,
    /// A snapshot that this broker is receiving.
    Snapshot(BrokerId),
    /// A backup in progress.
    Backup,
    /// The staged batches of open transactions.
    Transactions,
}

impl LogPinHolder {
    /// The results of [`LogPinHolder::metric_label`].
    pub const LABELS: [&str; 8] =
        ["window", "key_history", "values", "topics", "checkpoints", "snapshot", "backup", "transactions"];

    /// Returns the name of this kind of holder in metrics.
    #[must_use]
    pub fn metric_label(self) -> &'static str {
        match self {
            Self::Window => "window",
            Self::KeyHistory => "key_history",
            Self::Values => "values",
            Self::Topics => "topics",
            Self::Checkpoints => "checkpoints",
            Self::Snapshot(_) => "snapshot",
            Self::Backup => "backup",
            Self::Transactions => "transactions",
        }
    }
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
    /// The broker has committed entries that the cluster has lost. It keeps its files, and serves only its status.
    Quarantined,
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateExpiry {
    /// The kind of certificate.
    pub kind: CertificateKind,
    /// The last second in which the certificate is valid, in seconds since the Unix epoch.
    pub expires: u64,
}

/// The kinds of certificates that a broker depends on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The certificate of the client with this name, which is connected or was connected in the last 25 hours.
    Client(String),
}

//! The state shared with the monitor thread: the broker's last published status, and resource samples.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Instant, SystemTime},
};

use sequor_protocol::{
    BrokerId, BrokerStatus, CertificateExpiry, ClockStatus, ClusterId, ConnectionRejectReason,
    ConnectionStats, DiskSpace, FeatureLevels, Offset, OperationPanicCount, ResourceUsage, RetentionStatus,
};
use sequor_state::state_machine::StateMachine;
use tokio::sync::watch;

use crate::{
    core::BrokerReadiness,
    io::{
        limits::LIVENESS_TIMEOUT, monitor::histogram::Histogram, process::systemd_notify, relay::RelayMetrics,
    },
};

/// The status that the driver publishes to the monitor.
#[derive(Clone, Debug)]
pub(in crate::io) struct StatusSnapshot {
    pub(in crate::io) taken_at: Instant,
    pub(in crate::io) cluster: ClusterId,
    pub(in crate::io) status: BrokerStatus,
    pub(in crate::io) readiness: BrokerReadiness,
    /// The first offset that clients can read.
    pub(in crate::io) first_offset: Offset,
    /// The wall-clock time that the brokers agree on, and the local clock's offset from it.
    pub(in crate::io) clock: ClockStatus,
    pub(in crate::io) feature_levels: FeatureLevels,
    pub(in crate::io) diverged_follower_count: u64,
    pub(in crate::io) panic_counts: Vec<OperationPanicCount>,
    pub(in crate::io) is_checkpoint_failing: bool,
    pub(in crate::io) checkpoint_size_usage: ResourceUsage,
    pub(in crate::io) memory_usage: Option<ResourceUsage>,
    pub(in crate::io) retention: RetentionStatus,
    /// The applied state, and the log time in milliseconds.
    pub(in crate::io) state_and_log_time: (StateMachine, u64),
    /// Whether entries committed more than `APPLY_LAG_MAX` ago are still unapplied.
    pub(in crate::io) is_apply_lagging: bool,
    pub(in crate::io) connections: ConnectionStats,
    /// Number of subscriptions and watches.
    pub(in crate::io) subscriber_count: u64,
    /// Number of rejected client connections since startup, by reason.
    pub(in crate::io) rejected_connection_counts: [(ConnectionRejectReason, u64); 3],
    /// Whether this broker has a connection to each of its peers.
    pub(in crate::io) is_connected_by_peer: Vec<(BrokerId, bool)>,
    pub(in crate::io) certificate_expiries: Vec<CertificateExpiry>,
    /// Latency of writing and fsyncing the log or the vote.
    pub(in crate::io) fsync_latency: Histogram,
    /// Duration of event-loop iterations.
    pub(in crate::io) iteration_durations: Histogram,
    /// Request latency on control streams, and on the other streams.
    pub(in crate::io) request_latencies: [Histogram; 2],
}

/// The state shared between the broker's thread and the monitor thread. The status lock is held only to copy a pointer.
#[derive(Debug)]
pub(super) struct MonitorState {
    /// When the process started, for the metrics.
    pub(super) start_time: SystemTime,
    pub(super) snapshot: Mutex<Option<Arc<StatusSnapshot>>>,
    /// The activity to report while the broker is not serving.
    pub(super) not_serving_reason: Mutex<String>,
    pub(super) disk_space: watch::Sender<Option<DiskSpace>>,
    pub(super) memory_usage: watch::Sender<Option<ResourceUsage>>,
    pub(super) relay: Arc<RelayMetrics>,
}

impl MonitorState {
    pub(super) fn snapshot(&self) -> Option<Arc<StatusSnapshot>> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns an error message if the broker's event loop is stuck.
    pub(super) fn liveness_error(&self) -> Option<String> {
        let age = self.snapshot()?.taken_at.elapsed();
        let is_stuck = age > LIVENESS_TIMEOUT;
        is_stuck.then(|| format!("the broker's event loop has made no progress for {} s", age.as_secs()))
    }

    /// Returns the broker's state if it is ready, or else the reason why it is not.
    pub(super) fn check_readiness(&self) -> Result<String, String> {
        let Some(snapshot) = self.snapshot() else {
            return Err(self.not_serving_reason.lock().unwrap_or_else(PoisonError::into_inner).clone());
        };

        let text = systemd_notify::status_text(&snapshot.status, snapshot.readiness);
        match (self.liveness_error(), snapshot.readiness, snapshot.is_apply_lagging) {
            (Some(fault), ..) => Err(fault),
            (None, BrokerReadiness::Ready, false) => Ok(text),
            (None, BrokerReadiness::Ready, true) => {
                let behind = snapshot.status.commit.saturating_sub(snapshot.status.applied);
                Err(format!("{text}, with {behind} committed entries left to apply"))
            }
            (None, ..) => Err(text),
        }
    }
}

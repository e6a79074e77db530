//! Per-broker metrics for the cluster overview. An unreachable broker keeps the metrics that it last reported.

use std::{collections::BTreeMap, time::Duration};

use sequor_client::protocol::{BrokerRates, BrokerReadiness, GetStatusResponse, RaftRole, SnapshotProgress};
use serde::Serialize;

use crate::{
    cluster_status::{BrokerStatusRow, describe_resource_shortage},
    terminal::sanitize::printable_excerpt,
};

/// Minimum time window over which rates are computed, in milliseconds, even if polls are more frequent.
const RATE_WINDOW_MIN_MS: u64 = 800;

/// The status and metrics of one broker in the cluster overview.
#[derive(Clone, Debug, Serialize)]
pub struct BrokerOverview {
    /// The broker's id.
    pub id: u64,
    /// The address at which clients reach the broker.
    pub address: String,
    /// Whether the broker is a voter.
    pub voter: bool,
    /// Whether the broker responded to this poll.
    pub reachable: bool,
    /// The progress of the snapshot that the broker is receiving. It does not respond to clients meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotProgress>,
    /// Number of committed entries missing from the broker's log. An upper bound for an unreachable broker.
    pub lag_entries: Option<u64>,
    /// The metrics that the broker last reported. `None` if it has never responded.
    pub metrics: Option<BrokerMetrics>,
}

/// The metrics that a broker reported about itself.
#[derive(Clone, Debug, Serialize)]
pub struct BrokerMetrics {
    /// When the metrics were reported, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The broker's Raft role.
    pub role: RaftRole,
    /// The broker's current Raft term.
    pub term: u64,
    /// The broker's software version.
    pub version: String,
    /// Uptime in milliseconds.
    pub uptime_ms: u64,
    /// Index of the last entry in the broker's log.
    pub last_index: u64,
    /// The broker's commit index.
    pub commit: u64,
    /// The offset after the last committed record that the broker has applied.
    pub end_offset: u64,
    /// Number of connected clients.
    pub clients: u64,
    /// Free disk space in bytes.
    pub disk_free: Option<u64>,
    /// Memory used by the broker's process, in bytes.
    pub memory: Option<u64>,
    /// Number of writes rejected since startup because of a stale fencing token or producer epoch.
    pub fenced: u64,
    /// A short description of why the broker is not ready, if it is not.
    pub condition: Option<&'static str>,
    /// Write requests per second.
    pub writes_per_s: Option<f64>,
    /// Non-write requests per second.
    pub reads_per_s: Option<f64>,
    /// Records appended per second as the leader.
    pub records_per_s: Option<f64>,
    /// Mean fsync latency in milliseconds.
    pub sync_ms: Option<f64>,
    /// Mean time in milliseconds until a quorum had stored an entry.
    pub commit_ms: Option<f64>,
}

impl BrokerOverview {
    /// Returns the broker's metrics if it responded to this poll.
    #[must_use]
    pub fn current_metrics(&self) -> Option<&BrokerMetrics> {
        self.metrics.as_ref().filter(|_| self.reachable)
    }
}

impl BrokerMetrics {
    fn from_report(
        GetStatusResponse { status, health, activity, .. }: &GetStatusResponse,
        rates: Option<BrokerRates>,
        at_ms: i64,
    ) -> Self {
        let ms = |time: Duration| time.as_micros() as f64 / 1000.0;
        Self {
            at_ms,
            role: status.role,
            term: status.term,
            version: printable_excerpt(activity.version.as_bytes()),
            uptime_ms: activity.uptime_ms,
            last_index: status.last_index,
            commit: status.commit,
            end_offset: status.end.0,
            clients: health.connections.clients,
            disk_free: health.disk_space.map(|space| space.free),
            memory: activity.memory,
            fenced: activity.fenced,
            condition: match health.readiness {
                BrokerReadiness::Ready | BrokerReadiness::NoLeader => None,
                BrokerReadiness::CatchingUp => Some("catching up"),
                BrokerReadiness::DiskStalled => Some("disk stalled"),
                BrokerReadiness::Quarantined => Some("quarantined"),
                BrokerReadiness::Preparing => Some("preallocating"),
                BrokerReadiness::Full(lacking) => Some(describe_resource_shortage(Some(lacking))),
            },
            writes_per_s: rates.map(|rates| rates.writes_per_s),
            reads_per_s: rates.map(|rates| rates.reads_per_s),
            records_per_s: rates.map(|rates| rates.records_per_s),
            sync_ms: rates.and_then(|rates| rates.mean_fsync_latency).map(ms),
            commit_ms: rates.and_then(|rates| rates.mean_commit_latency).map(ms),
        }
    }
}

/// The per-broker state that is kept between polls.
#[derive(Debug, Default)]
pub(super) struct BrokerTracker {
    last_metrics_by_broker: BTreeMap<u64, BrokerMetrics>,
    /// For each broker that responded to the last poll: the report at the start of the current rate window, and the
    /// latest rates.
    rate_windows_by_broker: BTreeMap<u64, (GetStatusResponse, Option<BrokerRates>)>,
}

impl BrokerTracker {
    /// Updates the tracker with the status reports of one poll, and returns the overview of every broker.
    pub(super) fn record_poll(
        &mut self,
        rows: &[BrokerStatusRow],
        reports: BTreeMap<u64, GetStatusResponse>,
        at_ms: i64,
    ) -> Vec<BrokerOverview> {
        self.last_metrics_by_broker.retain(|id, _| rows.iter().any(|row| row.id == *id));
        self.rate_windows_by_broker.retain(|id, _| reports.contains_key(id));
        for (id, report) in reports {
            let (base, rates) =
                self.rate_windows_by_broker.entry(id).or_insert_with(|| (report.clone(), None));
            let since_ms = report.activity.uptime_ms.checked_sub(base.activity.uptime_ms);
            if since_ms.is_none_or(|ms| ms >= RATE_WINDOW_MIN_MS) {
                *rates = report.rates_since(base);
                *base = report.clone();
            }
            self.last_metrics_by_broker.insert(id, BrokerMetrics::from_report(&report, *rates, at_ms));
        }

        let committed =
            self.last_metrics_by_broker.values().map(|metrics| metrics.commit).max().unwrap_or_default();
        let broker = |row: &BrokerStatusRow| {
            let metrics = self.last_metrics_by_broker.get(&row.id).cloned();
            BrokerOverview {
                id: row.id,
                address: printable_excerpt(row.address.as_bytes()),
                voter: row.voter,
                reachable: row.reachable,
                snapshot: row.snapshot,
                lag_entries: metrics.as_ref().map(|metrics| committed.saturating_sub(metrics.last_index)),
                metrics,
            }
        };
        rows.iter().map(broker).collect()
    }
}

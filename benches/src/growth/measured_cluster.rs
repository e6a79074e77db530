//! The cluster of one point, and the counters that the loads read from it.

use std::{path::PathBuf, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sequor_broker::setup::ClusterDir;
use sequor_cli::{
    broker_errors::to_failure,
    local_cluster::{bench_cluster::BenchCluster, network_latency::NetworkLatency},
};
use sequor_cli_common::{
    cluster_status,
    exit_codes::{CliError, CliExitCode},
    process_lifecycle::print_progress,
};
use sequor_client::{
    Client,
    protocol::{BrokerCounters, BrokerId, BrokerReadiness},
};
use tokio::time::sleep;

use super::{cpu_meter::CpuMeter, loads::PointSettings};

/// etcd's default timeouts. Compared with sequor's, they lower the idle CPU time, which is part of every measurement.
const TIMEOUTS: [(&str, &str); 2] = [("heartbeat_ms", "100"), ("election_ms", "1000")];
/// Small segments, so that a short run does not wait for preallocation.
const SHORT_SETTINGS: [(&str, &str); 1] = [("segment_bytes", "8388608")];
/// Timeout for the status of a broker, which may be overloaded.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of clients that connect at once, so that no handshake takes too long.
const CONCURRENT_CONNECTS_MAX: usize = 16;

/// A new cluster with a leader, and a client of it.
#[derive(Debug)]
pub(super) struct MeasuredCluster {
    pub(super) client: Client,
    brokers: BenchCluster,
    /// The leader and its term at the start.
    initial_leader_and_term: (BrokerId, Option<u64>),
}

impl MeasuredCluster {
    /// Starts the brokers, and waits until they have preallocated their segments.
    pub(super) async fn start(settings: &PointSettings<'_>) -> Result<Self, CliError> {
        let set = if settings.is_short_run { &SHORT_SETTINGS[..] } else { &TIMEOUTS };
        let set: Vec<_> = set.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        let latency = NetworkLatency { rtt: Duration::ZERO, remote_client: false };
        let dir = settings.dir.join("sequor");
        let start = BenchCluster::start(&dir, settings.server_count(), latency, &set, settings.global);
        let (brokers, client) = Box::pin(start).await?;
        let cluster =
            Self { initial_leader_and_term: fetch_leader_and_term(&client).await?, client, brokers };
        if !settings.is_short_run {
            cluster.wait_until_idle().await;
        }
        Ok(cluster)
    }

    /// Waits until the brokers have finished their background work, such as preallocating segments.
    pub(super) async fn wait_until_idle(&self) {
        if let Some(warning) = self.brokers.wait_until_disks_idle().await {
            print_progress(&warning);
        }
    }

    /// Waits until no broker is preallocating its first segments.
    pub(super) async fn wait_until_preallocated(&self) -> Result<(), CliError> {
        for broker in &self.brokers.client_config.brokers {
            while self.client.cluster().status(broker.id, STATUS_TIMEOUT).await?.health.readiness
                == BrokerReadiness::Preparing
            {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Connects `count` more clients, each with its own connections.
    pub(super) async fn connect_clients(&self, count: u64) -> Result<Vec<Client>, CliError> {
        let connects = stream::iter(0..count).map(|_| Client::connect(&self.brokers.client_config));
        Ok(connects.buffer_unordered(CONCURRENT_CONNECTS_MAX).try_collect().await?)
    }

    /// Returns the path of the context file.
    pub(super) fn context_file_path(&self) -> Result<PathBuf, CliError> {
        Ok(ClusterDir::open(self.brokers.dir()).map_err(to_failure)?.context_path())
    }

    pub(super) fn broker_pids(&self) -> Vec<u32> {
        self.brokers.broker_pids()
    }

    pub(super) fn leader_pid(&self) -> u32 {
        let position = self
            .brokers
            .client_config
            .brokers
            .iter()
            .position(|broker| broker.id == self.initial_leader_and_term.0);
        self.broker_pids()[position.expect("the leader is one of the brokers")]
    }

    /// Starts measuring the CPU time of all brokers.
    pub(super) fn start_cpu_meter(&self) -> Result<CpuMeter, CliError> {
        CpuMeter::start(&self.broker_pids())
    }

    pub(super) async fn leader_counters(&self) -> Result<BrokerCounters, CliError> {
        Ok(self
            .client
            .cluster()
            .status(self.initial_leader_and_term.0, STATUS_TIMEOUT)
            .await?
            .status
            .counters)
    }

    /// Fails if a broker has exited or an election has taken place, because either distorts the measurement.
    pub(super) async fn check_no_exit_or_election(&mut self) -> Result<(), CliError> {
        self.brokers.check_brokers_running()?;
        if fetch_leader_and_term(&self.client).await? != self.initial_leader_and_term {
            let text = "an election disturbed the measurement: repeat it on an idle machine";
            return Err(CliExitCode::Error.with_message(text));
        }
        Ok(())
    }
}

/// Returns the leader and the highest term.
async fn fetch_leader_and_term(client: &Client) -> Result<(BrokerId, Option<u64>), CliError> {
    let rows = cluster_status::fetch_status_rows(client, &client.config().brokers, STATUS_TIMEOUT).await;
    Ok((BrokerId(cluster_status::find_quorum_leader(&rows)?), rows.iter().filter_map(|row| row.term).max()))
}

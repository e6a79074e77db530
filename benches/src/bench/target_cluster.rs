//! The cluster under test: either child processes, optionally behind a latency-injecting UDP proxy, or the running
//! cluster of the current context.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::ValueHint;
use sequor_cli::local_cluster::{
    bench_cluster::{BenchCluster, bench_client_config},
    network_latency::{NetworkLatency, RaftTimeouts, parse_rtt},
    work_dir::WorkDir,
};
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    global_flags::GlobalArgs,
};
use sequor_client::{Client, Config};
use tokio::time::sleep;

use super::{
    latency_recorder::micros,
    load_generator::MeasurementWindow,
    output_format::format_micros,
    parameter_sweep::{ClusterSetup, bounded_integer_parser},
    progress_bar::SweepProgress,
    resource_usage::{BrokerResourceUsage, ResourceSample},
};

/// Name of a cluster's directory.
const CLUSTER: &str = "cluster";

/// Cluster flags for the commands that measure a single cluster.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ClusterArgs {
    /// Number of brokers.
    #[arg(long, default_value = "3", value_parser = bounded_integer_parser(1..=9))]
    pub(super) brokers: u64,

    /// Round-trip time between the brokers: 0, 500us, 5ms, up to 400ms.
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = parse_rtt)]
    rtt: Duration,

    /// Put the client one round trip away from the brokers, instead of beside the leader.
    #[arg(long, requires = "rtt")]
    remote_client: bool,

    /// Measure the running cluster of the current context instead of starting one. The records stay in its log.
    #[arg(long, conflicts_with_all = ["brokers", "rtt", "remote_client", "set"])]
    pub(super) existing: bool,

    /// Create the cluster in this existing directory. Choose a directory on the disk to measure.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(super) dir: Option<PathBuf>,

    /// Set a configuration key of the brokers. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = sequor_cli::admin::serve::parse_config_override)]
    pub(super) set: Vec<(String, String)>,
}

impl ClusterArgs {
    /// Starts the cluster, or connects to the existing one.
    pub(super) async fn start_or_connect(
        &self,
        work_dir: &WorkDir,
        global: &GlobalArgs,
        progress: &SweepProgress,
    ) -> Result<ClusterUnderTest, CliError> {
        if self.existing {
            return ClusterUnderTest::connect_to_existing(global).await;
        }
        let latency = NetworkLatency { rtt: self.rtt, remote_client: self.remote_client };
        let setup = ClusterSetup { broker_count: self.brokers, latency };
        progress.show_activity("starting a cluster");
        ClusterUnderTest::start(work_dir, setup, &self.set, (global, progress)).await
    }
}

/// Creates a temporary directory for clusters, inside `dir` if one is given.
pub(super) fn create_work_dir(dir: Option<&PathBuf>) -> Result<WorkDir, CliError> {
    let Some(dir) = dir else { return WorkDir::new(None, "sequor-bench-") };
    let named = dir.display().to_string();
    if !dir.is_dir() {
        return Err(CliExitCode::Usage.with_message(format!(
            "directory {named} does not exist: create it on the disk that you want to measure"
        )));
    }

    let own = tempfile::Builder::new().prefix("sequor-bench-").tempdir_in(dir);
    let own = own.map_err(wrap_action_error(format_args!("create a directory for clusters in {named}")))?;
    Ok(WorkDir::Temporary(own))
}

/// A cluster under test, with a connected client. The field order is the drop order: the client before the brokers.
#[derive(Debug)]
pub(super) struct ClusterUnderTest {
    pub(super) client: Client,
    pub(super) config: Config,
    /// `None` for an existing cluster.
    spawned_cluster: Option<BenchCluster>,
    pub(super) setup: ClusterSetup,
}

impl ClusterUnderTest {
    /// Starts the brokers and waits until they have a leader. Only one cluster at a time can use the directory.
    pub(super) async fn start(
        work_dir: &WorkDir,
        setup: ClusterSetup,
        set: &[(String, String)],
        (global, progress): (&GlobalArgs, &SweepProgress),
    ) -> Result<Self, CliError> {
        let dir = work_dir.path().join(CLUSTER);
        let count = usize::try_from(setup.broker_count).expect("the count is bounded");
        let (cluster, client) = BenchCluster::start(&dir, count, setup.latency, set, global).await?;
        if !setup.latency.rtt.is_zero() {
            let rtt = format_micros(micros(setup.latency.rtt));
            let RaftTimeouts { heartbeat_ms, election_ms } = cluster.timeouts;
            progress.print(&format!(
                "round trip {rtt}: heartbeats every {heartbeat_ms} ms, election timeout of at least {election_ms} ms"
            ));
        }
        Ok(Self { client, config: cluster.client_config.clone(), spawned_cluster: Some(cluster), setup })
    }

    /// Connects to the running cluster of the current context.
    pub(super) async fn connect_to_existing(global: &GlobalArgs) -> Result<Self, CliError> {
        let config = bench_client_config(connection::load_client_config(global)?, global)?;
        let client = Client::connect(&config).await?;
        let setup =
            ClusterSetup { broker_count: config.brokers.len() as u64, latency: NetworkLatency::default() };
        Ok(Self { client, config, spawned_cluster: None, setup })
    }

    /// Returns the emulated round-trip time between the brokers in microseconds, or `None` for an existing cluster.
    pub(super) fn broker_rtt_us(&self) -> Option<u64> {
        self.spawned_cluster.is_some().then(|| micros(self.setup.latency.rtt))
    }

    /// Returns the emulated round-trip time of the client in microseconds, or `None` for an existing cluster.
    pub(super) fn client_rtt_us(&self) -> Option<u64> {
        self.spawned_cluster.is_some().then(|| micros(self.setup.latency.client_rtt()))
    }

    /// Returns the brokers' timeouts, or `None` for an existing cluster.
    pub(super) fn timeouts(&self) -> Option<RaftTimeouts> {
        self.spawned_cluster.as_ref().map(|cluster| cluster.timeouts)
    }

    /// Returns the brokers' process IDs, or `None` for an existing cluster.
    pub(super) fn broker_pids(&self) -> Option<Vec<u32>> {
        self.spawned_cluster.as_ref().map(BenchCluster::broker_pids)
    }

    /// Waits until the brokers stop writing to disk, and prints a warning on timeout. Does nothing for an existing
    /// cluster.
    pub(super) async fn wait_until_disks_idle(&self, progress: &SweepProgress) {
        if let Some(cluster) = &self.spawned_cluster
            && let Some(warning) = cluster.wait_until_disks_idle().await
        {
            progress.print(&warning);
        }
    }

    /// Samples resource usage at the start and at the end of the window, and returns the difference.
    pub(super) async fn measure_resource_usage(
        &self,
        window: MeasurementWindow,
        size: u64,
    ) -> Result<BrokerResourceUsage, CliError> {
        let processes = self.broker_pids();
        let sample = || {
            ResourceSample::take(
                &self.client,
                &self.config,
                self.setup.latency.client_rtt(),
                processes.as_deref(),
            )
        };

        sleep(window.start.saturating_duration_since(Instant::now())).await;
        let before = sample().await?;
        sleep(window.end.saturating_duration_since(Instant::now())).await;
        let after = sample().await?;
        Ok(BrokerResourceUsage::between(&before, &after, self.setup.broker_count, size))
    }

    /// Checks that all broker processes are still running.
    pub(super) fn check_running(&mut self) -> Result<(), CliError> {
        self.spawned_cluster.as_mut().map_or(Ok(()), BenchCluster::check_brokers_running)
    }

    /// Returns the number of datagrams that the latency-injecting UDP proxy dropped because of overflow. These losses
    /// are an artefact of the emulation.
    pub(super) fn proxy_overflow_drops(&self) -> u64 {
        self.spawned_cluster.as_ref().map_or(0, BenchCluster::proxy_overflow_drops)
    }

    /// Stops the cluster and removes its data.
    pub(super) async fn shutdown(self) {
        self.client.close_without_flush().await;
        if let Some(cluster) = self.spawned_cluster {
            let dir = cluster.dir().to_owned();
            drop(cluster);
            // Ignore errors: any remaining files are in a temporary directory, or in one that the user chose.
            let _ignored = std::fs::remove_dir_all(dir);
        }
    }
}

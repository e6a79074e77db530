//! The cluster of a benchmark: local brokers, behind a UDP proxy if the benchmark adds network latency.

use std::{
    fs::{self, File},
    path::Path,
    time::{Duration, Instant},
};

use sequor_cli_common::{exit_codes::CliError, free_ports::reserve_free_addresses, global_flags::GlobalArgs};
use sequor_client::{Client, Config};
use tokio::time::sleep;

use crate::local_cluster::{
    cluster::{LocalCluster, POLL_INTERVAL, connect_with_retry, wait_for_leader},
    network_emulator::{LinkConditions, LinkEnd, UdpProxy},
    network_latency::{NetworkLatency, RaftTimeouts},
    process_stats::ProcessStats,
};

/// Maximum number of bytes in flight per producer. It exceeds what any broker accepts at once.
const IN_FLIGHT_BYTES: usize = 256 << 20;
/// The brokers count as idle, with their spare segments preallocated, after this long without a disk write.
const IDLE_AFTER: Duration = Duration::from_millis(200);
/// Timeout for the brokers to become idle. A disk that takes longer is slow, or busy with other work.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// A running cluster with a leader. Dropping it stops the brokers, and then the proxy.
#[derive(Debug)]
pub struct BenchCluster {
    brokers: LocalCluster,
    /// The proxy that delays the traffic. `None` if the round-trip time is zero.
    delay_proxy: Option<UdpProxy>,
    /// The configuration for the cluster's clients.
    pub client_config: Config,
    /// The timeouts that the brokers are configured with.
    pub timeouts: RaftTimeouts,
}

impl BenchCluster {
    /// Starts `count` brokers in `dir` with the configuration overrides `set`, waits until they have a leader, and
    /// connects a client.
    ///
    /// # Errors
    /// Fails if `dir` is not empty, if a broker or the proxy cannot start, or if the brokers elect no leader in time.
    pub async fn start(
        dir: &Path,
        count: usize,
        latency: NetworkLatency,
        set: &[(String, String)],
        global: &GlobalArgs,
    ) -> Result<(Self, Client), CliError> {
        let listens = reserve_free_addresses(count)?;
        let delay_proxy = (!latency.rtt.is_zero()).then(|| UdpProxy::start(&listens, 0)).transpose()?;
        let mut brokers = LocalCluster::create(
            dir,
            delay_proxy.as_ref().map_or(&listens[..], UdpProxy::frontend_addresses),
        )?;
        let timeouts = RaftTimeouts::DEFAULT.with_overrides(set);
        for (id, listen) in brokers.broker_ids().into_iter().zip(&listens) {
            brokers.set_config_override(id, "listen", listen.to_string());
            brokers.set_config_override(id, "heartbeat_ms", timeouts.heartbeat_ms.to_string());
            brokers.set_config_override(id, "election_ms", timeouts.election_ms.to_string());
            set.iter().for_each(|(key, value)| brokers.set_config_override(id, key, value));
        }
        let config = bench_client_config(Config::load(brokers.context_path())?, global)?;
        let mut cluster = Self { brokers, delay_proxy, client_config: config, timeouts };

        // The wait for a leader uses short status timeouts, so its client has no delay.
        cluster.delay_links(NetworkLatency { remote_client: false, ..latency });
        cluster.brokers.start_all_brokers()?;
        let observer = connect_with_retry(&mut cluster.brokers, &cluster.client_config).await?;
        wait_for_leader(&mut cluster.brokers, &observer, &cluster.client_config).await?;
        observer.close_without_flush().await;

        cluster.delay_links(latency);
        let client = connect_with_retry(&mut cluster.brokers, &cluster.client_config).await?;
        Ok((cluster, client))
    }

    /// Delays each direction of each link by half of its round-trip time.
    fn delay_links(&self, latency: NetworkLatency) {
        let Some(proxy) = &self.delay_proxy else { return };
        let one_way = |rtt: Duration| LinkConditions { delay: rtt / 2, ..LinkConditions::default() };
        proxy.set_all_link_conditions(one_way(latency.rtt));
        for broker in self.brokers.broker_ids().into_iter().map(LinkEnd::Broker) {
            proxy.set_link_conditions(LinkEnd::Clients, broker, one_way(latency.client_rtt()));
            proxy.set_link_conditions(broker, LinkEnd::Clients, one_way(latency.client_rtt()));
        }
    }

    /// Returns the brokers' process IDs.
    pub fn broker_pids(&self) -> Vec<u32> {
        self.brokers.broker_ids().into_iter().filter_map(|id| self.brokers.pid(id)).collect()
    }

    /// Waits until the brokers stop writing to disk, because preallocating segments slows down their fsyncs. Returns a
    /// warning if they still write after 20 s.
    pub async fn wait_until_disks_idle(&self) -> Option<String> {
        let processes = self.broker_pids();
        let start = Instant::now();
        let mut written = None;
        let mut since = start;
        while since.elapsed() < IDLE_AFTER {
            if start.elapsed() > IDLE_TIMEOUT {
                return Some(format!(
                    "the brokers are still writing to disk after {} s: this may affect the next measurement",
                    IDLE_TIMEOUT.as_secs()
                ));
            }

            let stats = ProcessStats::read(&processes);
            let now = Some(stats.map_or_else(|_| self.sync_data_files(), |stats| stats.written_bytes));
            if now != written {
                written = now;
                since = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Syncs the brokers' files, and returns their total size in bytes. On a system without I/O accounting, that size
    /// shows whether a segment is still being filled.
    fn sync_data_files(&self) -> u64 {
        let dirs = self.brokers.broker_ids().into_iter().map(|id| self.brokers.data_dir(id));
        let entries = dirs.flat_map(fs::read_dir).flatten().flatten();
        let files = entries.flat_map(|entry| File::open(entry.path()));
        files.flat_map(|file| file.sync_all().and_then(|()| file.metadata())).map(|file| file.len()).sum()
    }

    /// Checks that all brokers are still running.
    ///
    /// # Errors
    /// Fails if a broker has exited. The error includes the end of its log.
    pub fn check_brokers_running(&mut self) -> Result<(), CliError> {
        self.brokers.check_brokers_running()
    }

    /// Returns the number of datagrams that the proxy dropped because of overflow. These losses are an artefact of the
    /// emulation.
    pub fn proxy_overflow_drops(&self) -> u64 {
        self.delay_proxy.as_ref().map_or(0, |proxy| proxy.traffic_stats().overflowed)
    }

    /// Returns the directory of the cluster.
    pub fn dir(&self) -> &Path {
        self.brokers.dir()
    }
}

/// Adapts a client's configuration to benchmarks, so that only the load limits the batches in flight.
///
/// # Errors
/// Fails if the request timeout in the environment is invalid.
pub fn bench_client_config(config: Config, global: &GlobalArgs) -> Result<Config, CliError> {
    Ok(config.with_request_timeout(global.request_timeout.get()?).with_in_flight_bytes(IN_FLIGHT_BYTES))
}

//! The cluster under test: its processes, the network between them, and operations on both.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use rand::{RngExt as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;
use sequor_cli::local_cluster::{
    cluster::{LocalCluster, POLL_INTERVAL, wait_for_leader},
    network_emulator::UdpProxy,
};
use sequor_cli_common::{
    cluster_status::{self, BrokerStatusRow},
    exit_codes::{CliError, CliExitCode},
};
use sequor_client::{Client, Config, protocol::BrokerId};
use sequor_sim::consistency_check::HistoryEvent;
use tokio::time::sleep;

use super::{disk_images::BrokerDisks, leak_detection::ProcessResourceUsage, writer_workload::WorkloadState};

/// Timeout of a status request to one broker.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(150);
/// Timeout for the cluster to recover after all faults have been healed.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the writers' rate limiter gets more tokens while too few records have been acknowledged.
const GRANT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a broker to exit after SIGTERM.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(30);

/// The broker processes, UDP proxy and disks of a chaos test, with a client that monitors them.
#[derive(Debug)]
pub(super) struct ChaosCluster {
    pub(super) cluster: LocalCluster,
    pub(super) proxy: UdpProxy,
    /// The brokers' disk images. Present only if a fault needs them.
    pub(super) disks: Option<BrokerDisks>,
    pub(super) config: Config,
    pub(super) client: Client,
    pub(super) workload: Arc<WorkloadState>,
    pub(super) rng: ChaCha8Rng,
    /// Number of producers.
    pub(super) producer_count: u64,
    /// The peak resource usage of any broker while the cluster was healthy. `None` without `/proc`.
    pub(super) peak_usage: Option<ProcessResourceUsage>,
}

impl ChaosCluster {
    pub(super) fn brokers(&self) -> Vec<BrokerId> {
        self.cluster.broker_ids()
    }

    /// Returns a random broker.
    pub(super) fn random_broker(&mut self) -> BrokerId {
        let brokers = self.brokers();
        brokers[self.rng.random_range(0..brokers.len())]
    }

    /// Returns all brokers in random order.
    pub(super) fn shuffled_brokers(&mut self) -> Vec<BrokerId> {
        let mut brokers = self.brokers();
        brokers.shuffle(&mut self.rng);
        brokers
    }

    /// Returns a random duration from a range of milliseconds.
    pub(super) fn random_duration(&mut self, ms: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(ms))
    }

    /// Records a fault description in the history.
    pub(super) fn record_fault(&self, what: impl Into<String>) {
        self.workload.recorder.record(&HistoryEvent::Fault { what: what.into() });
    }

    /// Waits until a quorum follows a leader, and returns that leader.
    pub(super) async fn wait_for_leader(&mut self) -> Result<BrokerId, CliError> {
        wait_for_leader(&mut self.cluster, &self.client, &self.config).await
    }

    /// Heals the network and waits for recovery: every broker follows one leader, has applied the first commit index
    /// that this leader reported, and has disk space. Then checks the brokers for resource leaks.
    pub(super) async fn heal_and_await_recovery(&mut self) -> Result<(), CliError> {
        self.proxy.clear_link_faults();
        let start = Instant::now();
        let mut wanted = None;
        loop {
            self.cluster.check_brokers_running()?;
            let rows = self.statuses().await;
            if let Some(leader) = agreed_leader(&rows) {
                let commit = *wanted.get_or_insert(leader.commit);
                if rows.iter().all(|row| row.applied >= commit && row.reachable && row.exhausted.is_none()) {
                    return self.check_for_leaks();
                }
            }

            if start.elapsed() > RECOVERY_TIMEOUT {
                return Err(recovery_failure(&rows));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks each broker's resource usage against the limits, and records the peak.
    fn check_for_leaks(&mut self) -> Result<(), CliError> {
        for id in self.brokers() {
            let Some(footprint) = self.cluster.pid(id).and_then(ProcessResourceUsage::read) else { continue };
            footprint.check_limits(id, &self.cluster.data_dir(id), self.producer_count)?;
            self.peak_usage = Some(self.peak_usage.unwrap_or_default().fieldwise_max(footprint));
        }
        Ok(())
    }

    /// Returns whether any of these brokers reports a full disk.
    pub(super) async fn has_full_disk(&self, brokers: &[BrokerId]) -> bool {
        let is_full = |row: &BrokerStatusRow| row.exhausted.is_some() && brokers.contains(&BrokerId(row.id));
        self.statuses().await.iter().any(is_full)
    }

    /// Waits until `more` additional records are acknowledged. Meanwhile, keeps adding `grant` records to the writers'
    /// rate limit budget, because writes with an unknown outcome use up budget without being acknowledged.
    pub(super) async fn wait_for_acked_records(&mut self, more: u64, grant: u64) -> Result<(), CliError> {
        let before = self.workload.acked_records.load(Ordering::Relaxed);
        let start = Instant::now();
        let mut granted = None;
        while self.workload.acked_records.load(Ordering::Relaxed) < before + more {
            if granted.is_none_or(|granted: Instant| granted.elapsed() > GRANT_INTERVAL) {
                self.workload.limiter.add_budget(grant);
                granted = Some(Instant::now());
            }

            if start.elapsed() > RECOVERY_TIMEOUT {
                return Err(CliExitCode::Unhealthy.with_message(format!(
                    "the cluster did not resume writes within {} s after all faults were healed: fewer than {more} \
                     records were acknowledged",
                    RECOVERY_TIMEOUT.as_secs()
                )));
            }

            self.cluster.check_brokers_running()?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until all brokers have the same, fully committed log, and returns its last index. Call it after the
    /// writers have stopped.
    pub(super) async fn wait_for_convergence(&mut self) -> Result<u64, CliError> {
        let start = Instant::now();
        loop {
            self.cluster.check_brokers_running()?;
            let rows = self.statuses().await;
            if let Some(last) = agreed_leader(&rows).and_then(|leader| leader.last_index)
                && rows.iter().all(|row| [row.last_index, row.commit, row.applied] == [Some(last); 3])
            {
                return Ok(last);
            }
            if start.elapsed() > RECOVERY_TIMEOUT {
                return Err(recovery_failure(&rows));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGTERM to all brokers, and waits until they have exited cleanly.
    pub(super) async fn stop(&mut self) -> Result<(), CliError> {
        for id in self.brokers() {
            self.cluster.signal(id, Signal::TERM)?;
        }
        for id in self.brokers() {
            self.cluster.wait_for_clean_exit(id, STOPPING_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Sends SIGTERM to one broker, and waits until it has exited cleanly.
    pub(super) async fn stop_broker(&mut self, id: BrokerId) -> Result<(), CliError> {
        self.cluster.signal(id, Signal::TERM)?;
        self.cluster.wait_for_clean_exit(id, STOPPING_TIMEOUT).await
    }

    async fn statuses(&self) -> Vec<BrokerStatusRow> {
        cluster_status::fetch_status_rows(&self.client, &self.config.brokers, RESPONSE_TIMEOUT).await
    }
}

/// Returns the leader's status if every broker responds and follows it in the same term.
fn agreed_leader(rows: &[BrokerStatusRow]) -> Option<&BrokerStatusRow> {
    let leader = cluster_status::find_quorum_leader(rows).ok()?;
    let leader = rows.iter().find(|row| row.id == leader)?;
    rows.iter().all(|row| row.leader == Some(leader.id) && row.term == leader.term).then_some(leader)
}

fn recovery_failure(rows: &[BrokerStatusRow]) -> CliError {
    CliExitCode::Unhealthy.with_message(format!(
        "the brokers did not recover within {} s after all faults were healed: {}",
        RECOVERY_TIMEOUT.as_secs(),
        describe_statuses(rows)
    ))
}

fn describe_statuses(rows: &[BrokerStatusRow]) -> String {
    let number = |number: Option<u64>| number.map_or_else(|| "?".to_owned(), |number| number.to_string());
    let row = |row: &BrokerStatusRow| {
        let [term, leader, applied, last] = [row.term, row.leader, row.applied, row.last_index].map(number);
        if !row.reachable {
            format!("broker {} does not respond", row.id)
        } else if row.exhausted.is_some() {
            format!("the disk of broker {} is full", row.id)
        } else {
            format!("broker {} has applied {applied} of {last}, in term {term} with leader {leader}", row.id)
        }
    };
    rows.iter().map(row).collect::<Vec<_>>().join("; ")
}

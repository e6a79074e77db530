//! One run of the chaos test: starts the cluster and the clients, injects faults until the goal is reached, reads
//! everything back, and stops.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_cli::local_cluster::{
    cluster::{LocalCluster, connect_with_retry},
    network_emulator::UdpProxy,
    work_dir::WorkDir,
};
use sequor_cli_common::{exit_codes::CliError, free_ports::reserve_free_addresses, global_flags::GlobalArgs};
use sequor_client::{Config, protocol::Offset};
use sequor_sim::consistency_check::HistoryEvent;
use tokio::{sync::watch, task::JoinSet};

use super::{
    args::TortureArgs,
    cluster::{ChaosCluster, RECOVERY_TIMEOUT},
    disk_images::BrokerDisks,
    fault_kinds::Fault,
    history::HistoryWriter,
    kv_workload, log_scan,
    nemesis::Nemesis,
    progress_bar::{ProgressReporter, print_line},
    rate_limit::RateLimiter,
    reader_workload,
    report::RunSummary,
    stop_conditions::{RunProgress, StopCondition},
    wait_for_clients::{TaskDrainer, reap_finished_tasks},
    writer_workload::{AppendClient, WorkloadState, WriterConfig},
};

/// Name of the cluster's directory within the run's directory.
const CLUSTER: &str = "cluster";
/// Segment size in bytes. It is the minimum, so that there are many segments and a restart has little to preallocate.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Percentage of rounds in which no fault is injected.
const QUIET_PERCENT: u32 = 25;
/// Number of clients that write keys.
const KV_CLIENTS: u64 = 3;
/// Percentage of faults that are combined with a degraded network.
const BAD_NETWORK_PERCENT: u32 = 25;
/// Interval between progress lines when stderr is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// A chaos test run: the cluster, the nemesis, the goal, and the statistics so far.
#[derive(Debug)]
pub(super) struct ChaosTest {
    chaos_cluster: ChaosCluster,
    nemesis: Nemesis,
    stop_condition: StopCondition,
    faults: Vec<Fault>,
    /// Number of records that the writers may write in each round. `None` if the writers are limited by a rate.
    records_per_round: Option<u64>,
    summary: RunSummary,
    writer_config: WriterConfig,
    start: Instant,
}

impl ChaosTest {
    /// Starts the UDP proxy and the brokers.
    ///
    /// # Errors
    /// Fails if the UDP proxy or a broker cannot be started.
    pub(super) async fn prepare(
        args: &TortureArgs,
        global: &GlobalArgs,
        (faults, skipped): (Vec<Fault>, BTreeMap<String, String>),
        work_dir: &WorkDir,
        history: &Path,
    ) -> Result<Self, CliError> {
        let seed = args.seed.unwrap_or_else(|| rand::rng().random_range(0..1 << 32));
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let goal = args.stop_condition();
        let records_per_round = goal.records_per_round(mean_rounds_per_leader_kill(&faults));
        let listen = reserve_free_addresses(args.brokers)?;
        let proxy = UdpProxy::start(&listen, rng.next_u64())?;
        let mut cluster = LocalCluster::create(&work_dir.path().join(CLUSTER), proxy.frontend_addresses())?;
        for (id, address) in cluster.broker_ids().into_iter().zip(&listen) {
            cluster.set_config_override(id, "listen", address.to_string());
            cluster.set_config_override(id, "segment_bytes", SEGMENT_BYTES.to_string());
        }

        let disks = if faults.contains(&Fault::Full) {
            Some(BrokerDisks::create_and_mount(&mut cluster).await?)
        } else {
            None
        };
        let mut config = Config::load(cluster.context_path())?;
        config.request_timeout = global.request_timeout.get()?;

        let workload = Arc::new(WorkloadState {
            recorder: HistoryWriter::create(history)?,
            limiter: RateLimiter::new(records_per_round.is_none().then_some(args.rate)),
            acked_records: AtomicU64::new(0),
            client_crash_count: AtomicU64::new(0),
        });
        workload.recorder.record(&HistoryEvent::Started { brokers: args.brokers as u64 });
        cluster.start_all_brokers()?;

        let client = connect_with_retry(&mut cluster, &config).await?;
        let load = WriterConfig {
            mean_batch_records: args.batch,
            in_flight_batches_max: args.in_flight as usize,
            simulates_crashes: true,
        };

        let summary = RunSummary {
            seed,
            brokers: args.brokers,
            producers: args.producers,
            seconds: 0.0,
            faults: BTreeMap::new(),
            skipped,
            client_crashes: 0,
            slowest_recovery_ms: 0,
            footprint: None,
            relay: proxy.traffic_stats(),
        };

        let producer_count = args.producers;
        let chaos_cluster = ChaosCluster {
            cluster,
            proxy,
            disks,
            config,
            client,
            workload,
            rng,
            producer_count,
            peak_usage: None,
        };
        chaos_cluster.record_fault(format!("seed {seed}, {goal:?}, {faults:?}"));

        let nemesis = Nemesis::default();
        let start = Instant::now();
        Ok(Self {
            chaos_cluster,
            nemesis,
            stop_condition: goal,
            faults,
            records_per_round,
            summary,
            writer_config: load,
            start,
        })
    }

    /// Runs the test until its goal is reached or it fails, and closes the history. Returns a summary of the run.
    ///
    /// # Errors
    /// Fails if the cluster does not recover, or if the client library or a broker misbehaves.
    pub(super) async fn run(mut self) -> Result<RunSummary, CliError> {
        let result = self.run_workload().await;
        let closed = self.chaos_cluster.workload.recorder.close();
        if let (Err(_), Err(error)) = (&result, &closed) {
            print_line(&format!("the history is incomplete: {error}"));
        }
        result?;
        closed?;
        Ok(self.summary)
    }

    async fn run_workload(&mut self) -> Result<(), CliError> {
        self.chaos_cluster.heal_and_await_recovery().await?;
        // Start the clock now, so that a slow broker startup cannot use up the run's duration before the first fault.
        self.start = Instant::now();
        let (ended, until) = watch::channel(None);
        let mut writers = JoinSet::new();
        for number in 1..=self.summary.producers {
            let config = self.chaos_cluster.config.clone();
            let shared = Arc::clone(&self.chaos_cluster.workload);
            let writer = AppendClient::new(number, self.summary.seed, config, self.writer_config, shared);
            writers.spawn(writer.run());
        }
        let mut readers = JoinSet::new();
        let own = || (self.chaos_cluster.config.clone(), Arc::clone(&self.chaos_cluster.workload));
        let (config, shared) = own();
        readers.spawn(reader_workload::run_reader(1, config, shared, until.clone()));
        let (config, shared) = own();
        readers.spawn(async {
            reader_workload::poll_end_offset(config, shared).await;
            Ok(())
        });
        // The key-value clients count as writers, because their writes must be in the log before it is read.
        for kv_client in 0..KV_CLIENTS {
            let (config, shared) = own();
            let seed = self.summary.seed.wrapping_add(kv_client);
            writers.spawn(async move {
                kv_workload::run_client(seed, config, shared).await;
                Ok(())
            });
        }
        let (config, shared) = own();
        readers.spawn(async {
            kv_workload::run_watcher(config, shared).await;
            Ok(())
        });

        let result = self.inject_faults_and_finish(&mut writers, &mut readers, (ended, until)).await;
        if result.is_err() {
            // Report a client's failure first, because it may have caused the run's error.
            reap_finished_tasks(&mut writers)?;
            reap_finished_tasks(&mut readers)?;
        }
        result
    }

    /// Injects faults until the goal is reached, waits for all clients to finish, and reads all disks.
    async fn inject_faults_and_finish(
        &mut self,
        writers: &mut JoinSet<Result<(), CliError>>,
        readers: &mut JoinSet<Result<(), CliError>>,
        (ended, until): (watch::Sender<Option<Offset>>, watch::Receiver<Option<Offset>>),
    ) -> Result<(), CliError> {
        let progress = ProgressReporter::new();
        self.inject_faults(writers, readers, &progress).await?;
        self.summary.seconds = self.start.elapsed().as_secs_f64();

        progress.set_status("waiting for the last writes");
        self.chaos_cluster.workload.limiter.stop();
        self.drain_tasks("the in-flight writes", writers).await?;
        let committed = self.chaos_cluster.wait_for_convergence().await?;
        progress.set_status("reading the log from all disks");
        let end = self.chaos_cluster.client.end().await?.end;
        let config = self.chaos_cluster.config.clone();
        let shared = Arc::clone(&self.chaos_cluster.workload);
        readers.spawn(reader_workload::run_reader(2, config, shared, until));
        // The send fails only if all readers have already exited.
        let _ignored = ended.send(Some(end));
        self.drain_tasks("the readers", readers).await?;
        self.stop_brokers_and_scan_logs(committed).await?;
        progress.finish();
        Ok(())
    }

    /// Waits until all tasks have finished. They record everything in the history, so its growth measures their
    /// progress.
    async fn drain_tasks(
        &mut self,
        task_description: &'static str,
        tasks: &mut JoinSet<Result<(), CliError>>,
    ) -> Result<(), CliError> {
        let ChaosCluster { cluster, workload, .. } = &mut self.chaos_cluster;
        let drain = TaskDrainer { task_description, stall_timeout: RECOVERY_TIMEOUT };
        drain.wait(tasks, || workload.recorder.event_count(), || cluster.check_brokers_running()).await
    }

    /// Injects faults until the goal is reached.
    async fn inject_faults(
        &mut self,
        writers: &mut JoinSet<Result<(), CliError>>,
        readers: &mut JoinSet<Result<(), CliError>>,
        progress: &ProgressReporter,
    ) -> Result<(), CliError> {
        let mut last_report = Instant::now();
        loop {
            let run_progress = self.current_progress();
            progress.set_progress(&self.stop_condition, &run_progress);
            if last_report.elapsed() >= PROGRESS_INTERVAL {
                last_report = Instant::now();
                progress.print_periodic(&run_progress);
            }
            if self.stop_condition.is_reached(&run_progress) {
                return Ok(());
            }

            reap_finished_tasks(writers)?;
            reap_finished_tasks(readers)?;
            if let Some(records) = self.records_per_round {
                // Half of the records are written before the fault, and the rest during it.
                self.chaos_cluster.wait_for_acked_records(records.div_ceil(2), records).await?;
            }
            self.run_round(&run_progress).await?;
        }
    }

    async fn run_round(&mut self, run_progress: &RunProgress) -> Result<(), CliError> {
        let chaos = &mut self.chaos_cluster;
        let only_kills = self.records_per_round.is_some() && self.faults == [Fault::Leader];
        let quiet = if only_kills {
            !self.stop_condition.needs_more_leader_kills(run_progress)
        } else {
            chaos.rng.random_ratio(QUIET_PERCENT, 100)
        };
        if self.faults.is_empty() || quiet {
            return self.nemesis.run_fault_free_round(chaos).await;
        }

        let fault = self.faults[chaos.rng.random_range(0..self.faults.len())];
        let bad = self.faults.contains(&Fault::Network)
            && fault != Fault::Network
            && chaos.rng.random_ratio(BAD_NETWORK_PERCENT, 100);
        self.nemesis.inject_and_heal(chaos, fault, bad).await
    }

    fn current_progress(&self) -> RunProgress {
        RunProgress {
            elapsed: self.start.elapsed(),
            leader_kills: self.nemesis.injection_counts.get(&Fault::Leader).copied().unwrap_or(0),
            acked_records: self.chaos_cluster.workload.acked_records.load(Ordering::Relaxed),
        }
    }

    /// Stops the brokers and reads their logs from disk, up to an index that all of them knew to be committed.
    async fn stop_brokers_and_scan_logs(&mut self, committed: u64) -> Result<(), CliError> {
        let chaos = &mut self.chaos_cluster;
        chaos.stop().await?;
        for broker in chaos.brokers() {
            log_scan::record_log_in_history(
                &chaos.workload.recorder,
                broker,
                &chaos.cluster.data_dir(broker),
                committed,
            )?;
        }

        let summary = &mut self.summary;
        summary.faults =
            self.nemesis.injection_counts.iter().map(|(fault, times)| (fault.to_string(), *times)).collect();
        summary.client_crashes = chaos.workload.client_crash_count.load(Ordering::Relaxed);
        summary.slowest_recovery_ms = self.nemesis.slowest_recovery.as_millis();
        summary.footprint = chaos.peak_usage;
        summary.relay = chaos.proxy.traffic_stats();
        Ok(())
    }
}

/// Returns the average number of rounds between two kills of the leader.
fn mean_rounds_per_leader_kill(faults: &[Fault]) -> f64 {
    match faults {
        // With only leader kills, every round kills the leader: there are no fault-free rounds.
        [Fault::Leader] => 1.0,
        _ => faults.len() as f64 * 100.0 / f64::from(100 - QUIET_PERCENT),
    }
}

//! `sequor-lab bench failover`: measures the time from SIGKILL of the leader to the next acknowledged append, under
//! load.
//!
//! ```text
//!   load    ─ batches, many in flight, all the time ───────────────────────────────►
//!   probe      one record ────────────────────────────────────► acknowledged
//!              ▲ SIGKILL to the leader                 │ failover time
//! ```
//!
//! The failover time is measured from just before SIGKILL is sent. A separate probe client appends a new record as soon
//! as the leader's process has exited, and must detect the failure and find the new leader on its own. The killed
//! broker is then restarted, and the next kill waits until it has caught up, so all brokers are healthy before each
//! kill.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use clap::ValueHint;
use hdrhistogram::Histogram;
use sequor_cli::local_cluster::{
    cluster::{
        LEADER_TIMEOUT, LocalCluster, POLL_INTERVAL, STATUS_TIMEOUT, connect_with_retry, wait_for_leader,
    },
    load_generator,
    work_dir::WorkDir,
};
use sequor_cli_common::{
    cluster_status,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        humanize::format_count_with_noun,
        table::{RowStyle, Table},
    },
};
use sequor_client::{AppendError, Client, Config, Producer, Record, protocol::batch::BatchBuilder};
use serde::Serialize;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

/// Number of significant digits of the histogram.
const DIGITS: u8 = 3;
/// Largest latency that the histogram can record, in microseconds.
const LATENCY_US_MAX: u64 = 600_000_000;
/// Number of batches that must be acknowledged before each kill, so that the load is at full speed.
const WARM_BATCHES: u64 = 100;
/// Segment size in bytes: the smallest allowed, so that a restarted broker has little to preallocate.
const SEGMENT_BYTES: u64 = 8 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers, without a proxy between them. They use the default election timeout unless you \
set another one. Their segments have 8 MiB, so a killed broker is ready again soon.

Examples:
  sequor-lab bench failover
  sequor-lab bench failover --kills 200 --brokers 5 -o json
  sequor-lab bench failover --set election_ms=500 --set heartbeat_ms=100")]
pub(super) struct FailoverArgs {
    /// Number of times to kill the leader.
    #[arg(long, value_name = "COUNT", default_value = "50", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    kills: u64,

    /// Number of brokers.
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u64).range(3..=9))]
    brokers: u64,

    /// Records per batch of the background load.
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    batch: u64,

    /// Batches in flight for the background load.
    #[arg(long, default_value = "16", value_parser = clap::value_parser!(u64).range(1..=1024))]
    in_flight: u64,

    /// Size of a record in bytes.
    #[arg(long, default_value = "128", value_parser = clap::value_parser!(u64).range(0..=64 << 10))]
    size: u64,

    /// Set a configuration key of the brokers. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = sequor_cli::admin::serve::parse_config_override)]
    set: Vec<(String, String)>,

    /// Create the cluster in this directory, and keep it.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    keep: Option<PathBuf>,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// The results of the failover benchmark.
#[derive(Debug, Serialize)]
struct FailoverResults {
    kills: u64,
    brokers: u64,
    batch: u64,
    in_flight: u64,
    size: u64,
    /// Number of acknowledged batches of the background load.
    batches: u64,
    p50_ms: f64,
    p90_ms: f64,
    max_ms: f64,
    /// The duration of each failover in milliseconds, in order.
    each_ms: Vec<f64>,
}

pub(super) async fn run(args: FailoverArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut signals = ShutdownSignalListener::listen()?;
    signals.run_until_signal(measure(args, global)).await
}

async fn measure(args: FailoverArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let FailoverArgs { batch, size, .. } = args;
    let batch = load_generator::build_batch(batch, size)?;
    let work_dir = WorkDir::new(args.keep.clone(), "sequor-bench-")?;
    let addresses = sequor_cli_common::free_ports::reserve_free_addresses(args.brokers as usize)?;
    let mut cluster = LocalCluster::create(work_dir.path(), &addresses)?;
    for id in cluster.broker_ids() {
        cluster.set_config_override(id, "segment_bytes", SEGMENT_BYTES.to_string());
        args.set.iter().for_each(|(key, value)| cluster.set_config_override(id, key, value));
    }
    cluster.start_all_brokers()?;
    let mut config = Config::load(cluster.context_path())?;
    config.request_timeout = global.request_timeout.get()?;

    let status_client = connect_with_retry(&mut cluster, &config).await?;
    wait_for_leader(&mut cluster, &status_client, &config).await?;
    let load = BackgroundLoad::start(&config, args.in_flight as usize, batch).await?;
    let probe_client = Client::connect(&config).await?;
    let probe_producer = probe_client.producer("bench/failover/probe").in_flight(1).open().await?;
    let mut bench = FailoverBench {
        cluster,
        config,
        status_client,
        load,
        probe_producer,
        record_value: vec![b'x'; args.size as usize],
    };

    let mut each = Vec::new();
    for _ in 0..args.kills {
        each.push(bench.measure_failover().await?);
    }
    let batches = bench.load.stop().await?;
    print_report(&args, batches, &each)
}

/// The cluster under test, and the clients that load and probe it.
struct FailoverBench {
    cluster: LocalCluster,
    config: Config,
    status_client: Client,
    load: BackgroundLoad,
    probe_producer: Producer,
    record_value: Vec<u8>,
}

impl FailoverBench {
    /// Kills the leader and returns the time until the next append is acknowledged.
    async fn measure_failover(&mut self) -> Result<Duration, CliError> {
        self.load.wait_until_warm().await?;
        // Make sure that the probe is connected to the current leader, as an active client would be.
        self.append_probe_record().await?;
        let leader = wait_for_leader(&mut self.cluster, &self.status_client, &self.config).await?;

        // Start the clock first: `kill` waits for the process to exit, and the cluster already has no leader during
        // that wait.
        let start = Instant::now();
        self.cluster.kill(leader)?;
        self.append_probe_record().await?;
        let took = start.elapsed();
        self.cluster.start_broker(leader)?;
        self.wait_until_caught_up().await?;
        Ok(took)
    }

    async fn append_probe_record(&self) -> Result<(), AppendError> {
        self.probe_producer.append(Record::new(self.record_value.clone())).await.map(drop)
    }

    /// Waits until every broker has applied the entries up to the first commit index that the leader reports.
    async fn wait_until_caught_up(&mut self) -> Result<(), CliError> {
        let start = Instant::now();
        let mut wanted = None;
        loop {
            self.cluster.check_brokers_running()?;
            let rows =
                cluster_status::fetch_status_rows(&self.status_client, &self.config.brokers, STATUS_TIMEOUT)
                    .await;
            if let Ok(leader) = cluster_status::find_quorum_leader(&rows) {
                let commit = rows.iter().find(|row| row.id == leader).and_then(|row| row.commit);
                let wanted = *wanted.get_or_insert(commit);
                if rows.iter().all(|row| row.leader == Some(leader) && row.applied >= wanted) {
                    return Ok(());
                }
            }

            if start.elapsed() > LEADER_TIMEOUT {
                let text = format!(
                    "the brokers have not all caught up {} s after a restart",
                    LEADER_TIMEOUT.as_secs()
                );
                return Err(CliExitCode::Unhealthy.with_message(text));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// A background task that appends continuously.
struct BackgroundLoad {
    task: JoinHandle<Result<(), AppendError>>,
    stop: Arc<AtomicBool>,
    acked_batch_count: watch::Receiver<u64>,
}

impl BackgroundLoad {
    async fn start(config: &Config, in_flight: usize, batch: BatchBuilder) -> Result<Self, CliError> {
        let client = Client::connect(config).await?;
        let producer = client.producer("bench/failover/load").in_flight(in_flight).open().await?;
        let (acknowledged, acked_batch_count) = watch::channel(0);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let work = async move {
            let keep_running = |_| !stopped.load(Ordering::Relaxed);
            let on_ack = |_| acknowledged.send_modify(|acked_batch_count| *acked_batch_count += 1);
            load_generator::send_batches(&producer, &batch, in_flight, keep_running, on_ack).await
        };
        Ok(Self { task: tokio::spawn(work), stop, acked_batch_count })
    }

    /// Waits until the background load has warmed up: `WARM_BATCHES` more batches are acknowledged.
    async fn wait_until_warm(&mut self) -> Result<(), CliError> {
        let wanted = *self.acked_batch_count.borrow() + WARM_BATCHES;
        let warm =
            timeout(LEADER_TIMEOUT, self.acked_batch_count.wait_for(|batches| *batches >= wanted)).await;
        match warm {
            Ok(Ok(_)) => Ok(()),
            // The load task has failed or stalled.
            Ok(Err(_)) | Err(_) => {
                let text = format!(
                    "the background load has made too little progress in {} s",
                    LEADER_TIMEOUT.as_secs()
                );
                Err(CliExitCode::Unhealthy.with_message(text))
            }
        }
    }

    /// Stops the load and returns the number of acknowledged batches.
    async fn stop(self) -> Result<u64, CliError> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        Ok(*self.acked_batch_count.borrow())
    }
}

fn print_report(args: &FailoverArgs, batches: u64, each: &[Duration]) -> Result<(), CliError> {
    let mut histogram = Histogram::<u64>::new_with_max(LATENCY_US_MAX, DIGITS).expect("the bounds are valid");
    for took in each {
        histogram.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    let ms = |us: u64| us as f64 / 1e3;
    let FailoverArgs { kills, brokers, batch, in_flight, size, .. } = *args;
    let results = FailoverResults {
        kills,
        brokers,
        batch,
        in_flight,
        size,
        batches,
        p50_ms: ms(histogram.value_at_quantile(0.5)),
        p90_ms: ms(histogram.value_at_quantile(0.9)),
        max_ms: ms(histogram.max()),
        each_ms: each.iter().map(|took| took.as_secs_f64() * 1e3).collect(),
    };
    buffered_stdout::print_best_effort(&match args.output {
        OutputFormat::Json => serde_json::to_string(&results).expect("the results serialize to JSON") + "\n",
        OutputFormat::Table => format_text(&results),
    })
}

fn format_text(results: &FailoverResults) -> String {
    let FailoverResults { kills, brokers, batch, in_flight, p50_ms, p90_ms, max_ms, .. } = results;
    let mut table = Table::new(["kills", "brokers", "p50 ms", "p90 ms", "max ms"]);
    let ms = |ms: &f64| format!("{ms:.0}");
    table.add_row(
        RowStyle::Plain,
        [kills.to_string(), brokers.to_string(), ms(p50_ms), ms(p90_ms), ms(max_ms)],
    );
    format!(
        "SIGKILL of the leader to the next acknowledged append, under a load of {} of {} in flight:\n\n{}",
        format_count_with_noun(*in_flight, "batch"),
        format_count_with_noun(*batch, "record"),
        table.render_text(..),
    )
}

//! `sequor-lab bench failover`: measures the time from SIGKILL of the leader to the next acknowledged append, under
//! load.
//!
//! ```text
//!   load    ─ batches, many in flight, all the time ───────────────────────────────►
//!   probe      one record ────────────────────────────────────► acknowledged
//!              ▲ SIGKILL to the leader                 │ this long
//! ```
//!
//! The clock starts before the signal is sent. The measured record is a new one: a separate client sends it as soon as
//! the process is gone. That client must notice by itself that the leader is gone, and find the next one. Then the dead
//! broker is started again. The next kill waits until that broker has caught up, so all brokers are well before each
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
use serde::Serialize;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

use sequor_client::{AppendError, Client, Config, Producer, Record, protocol::batch::BatchBuilder};

use sequor_cli_common::{global::{Global, Shape}, exit::{Exit, Failure}, interruption::Interruptions, cluster_status, terminal::{output, table::{Table, Tone}, words::count}};
use sequor_cli::local::{cluster::{ANSWER_TIMEOUT, Cluster, LOOK, PATIENCE, connect, wait_for_leader}, load, place::Place};

/// Significant digits of the histogram.
const DIGITS: u8 = 3;
/// Longest time that it tells from longer ones. Microseconds.
const LATENCY_US_MAX: u64 = 600_000_000;
/// Batches that have to be acknowledged before each kill: so many that the load is at its usual speed. Count.
const WARM_BATCHES: u64 = 100;
/// Size of the brokers' segments: the smallest, so that a start has little to fill with zeros. Bytes.
const SEGMENT_BYTES: u64 = 8 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers, without a relay between them. They use the default election timeout unless you \
set another one. Their segments have 8 MiB, so a killed broker is ready again soon.

Examples:
  sequor-lab bench failover
  sequor-lab bench failover --kills 200 --brokers 5 -o json
  sequor-lab bench failover --set election_ms=500 --set heartbeat_ms=100")]
pub(super) struct FailoverArgs {
    /// How often to kill the leader.
    #[arg(long, value_name = "COUNT", default_value = "50", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    kills: u64,

    /// Number of brokers.
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u64).range(3..=9))]
    brokers: u64,

    /// Records in a batch of the load.
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    batch: u64,

    /// Batches of the load in flight.
    #[arg(long, default_value = "16", value_parser = clap::value_parser!(u64).range(1..=1024))]
    in_flight: u64,

    /// Size of a record. Bytes.
    #[arg(long, default_value = "128", value_parser = clap::value_parser!(u64).range(0..=64 << 10))]
    size: u64,

    /// Set a configuration key of the brokers. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = sequor_cli::operation::serve::assignment)]
    set: Vec<(String, String)>,

    /// Create the cluster in this directory, and keep it.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    keep: Option<PathBuf>,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// What came of it.
#[derive(Debug, Serialize)]
struct Measured {
    kills: u64,
    brokers: u64,
    batch: u64,
    in_flight: u64,
    size: u64,
    /// Batches of the load that were acknowledged.
    batches: u64,
    p50_ms: f64,
    p90_ms: f64,
    max_ms: f64,
    /// Each of them, in their order.
    each_ms: Vec<f64>,
}

pub(super) async fn run(args: FailoverArgs, global: &Global) -> Result<(), Failure> {
    let mut interruptions = Interruptions::listen()?;
    interruptions.during(measure(args, global)).await
}

async fn measure(args: FailoverArgs, global: &Global) -> Result<(), Failure> {
    let FailoverArgs { batch, size, .. } = args;
    let batch = load::batch(batch, size)?;
    let place = Place::new(args.keep.clone(), "sequor-bench-")?;
    let addresses = sequor_cli_common::ports::free_addresses(args.brokers as usize)?;
    let mut cluster = Cluster::make(place.path(), &addresses)?;
    for id in cluster.ids() {
        cluster.set(id, "segment_bytes", SEGMENT_BYTES.to_string());
        args.set.iter().for_each(|(key, value)| cluster.set(id, key, value));
    }
    cluster.launch_all()?;
    let mut config = Config::load(cluster.context())?;
    config.deadline = global.deadline.get()?;

    let watching = connect(&mut cluster, &config).await?;
    wait_for_leader(&mut cluster, &watching, &config).await?;
    let load = Load::start(&config, args.in_flight as usize, batch).await?;
    let probing = Client::connect(&config).await?;
    let probe = probing.producer("bench/failover/probe").in_flight(1).open().await?;
    let mut bench = Bench { cluster, config, watching, load, probe, value: vec![b'x'; args.size as usize] };

    let mut each = Vec::new();
    for _ in 0..args.kills {
        each.push(bench.kill().await?);
    }
    let batches = bench.load.stop().await?;
    report(&args, batches, &each)
}

/// What is measured, and with what.
struct Bench {
    cluster: Cluster,
    config: Config,
    watching: Client,
    load: Load,
    probe: Producer,
    value: Vec<u8>,
}

impl Bench {
    /// Kills the leader; how long it took until something was acknowledged again.
    async fn kill(&mut self) -> Result<Duration, Failure> {
        self.load.warm().await?;
        // The way to this leader is known to the probe, as it is to a client at work.
        self.append().await?;
        let leader = wait_for_leader(&mut self.cluster, &self.watching, &self.config).await?;
        // Before the kill: that waits until the process is gone, and the cluster is without a leader meanwhile.
        let start = Instant::now();
        self.cluster.kill(leader)?;
        self.append().await?;
        let took = start.elapsed();
        self.cluster.launch(leader)?;
        self.whole().await?;
        Ok(took)
    }

    async fn append(&self) -> Result<(), AppendError> {
        self.probe.append(Record::new(self.value.clone())).await.map(drop)
    }

    /// Waits until every broker has applied what the leader had committed when it was first seen.
    async fn whole(&mut self) -> Result<(), Failure> {
        let (start, mut wanted) = (Instant::now(), None);
        loop {
            self.cluster.check()?;
            let rows = cluster_status::ask(&self.watching, &self.config.brokers, ANSWER_TIMEOUT).await;
            if let Ok(leader) = cluster_status::leader(&rows) {
                let commit = rows.iter().find(|row| row.id == leader).and_then(|row| row.commit);
                let wanted = *wanted.get_or_insert(commit);
                if rows.iter().all(|row| row.leader == Some(leader) && row.applied >= wanted) {
                    return Ok(());
                }
            }
            if start.elapsed() > PATIENCE {
                let text = format!("the brokers are not all well {} s after a restart", PATIENCE.as_secs());
                return Err(Exit::Unhealthy.because(text));
            }
            sleep(LOOK).await;
        }
    }
}

/// Somebody who appends all the time.
struct Load {
    task: JoinHandle<Result<(), AppendError>>,
    stop: Arc<AtomicBool>,
    batches: watch::Receiver<u64>,
}

impl Load {
    async fn start(config: &Config, in_flight: usize, batch: BatchBuilder) -> Result<Self, Failure> {
        let client = Client::connect(config).await?;
        let producer = client.producer("bench/failover/load").in_flight(in_flight).open().await?;
        let (acknowledged, batches) = watch::channel(0);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let work = async move {
            let goes_on = |_| !stopped.load(Ordering::Relaxed);
            let note = |_| acknowledged.send_modify(|batches| *batches += 1);
            load::run(&producer, &batch, in_flight, goes_on, note).await
        };
        Ok(Self { task: tokio::spawn(work), stop, batches })
    }

    /// Waits until it is at its usual speed.
    async fn warm(&mut self) -> Result<(), Failure> {
        let wanted = *self.batches.borrow() + WARM_BATCHES;
        let warm = timeout(PATIENCE, self.batches.wait_for(|batches| *batches >= wanted)).await;
        match warm {
            Ok(Ok(_)) => Ok(()),
            // It is over: by its error, if it has one.
            Ok(Err(_)) | Err(_) => {
                let text = format!("no batch of the load is acknowledged for {} s", PATIENCE.as_secs());
                Err(Exit::Unhealthy.because(text))
            }
        }
    }

    /// Ends it; how many batches were acknowledged.
    async fn stop(self) -> Result<u64, Failure> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        Ok(*self.batches.borrow())
    }
}

fn report(args: &FailoverArgs, batches: u64, each: &[Duration]) -> Result<(), Failure> {
    let mut histogram =
        Histogram::<u64>::new_with_max(LATENCY_US_MAX, DIGITS).expect("the bounds are possible");
    for took in each {
        histogram.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }
    let ms = |us: u64| us as f64 / 1e3;
    let FailoverArgs { kills, brokers, batch, in_flight, size, .. } = *args;
    let measured = Measured {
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
    output::tell(&match args.output {
        Shape::Json => serde_json::to_string(&measured).expect("it has string keys") + "\n",
        Shape::Table => text(&measured),
    })
}

fn text(measured: &Measured) -> String {
    let Measured { kills, brokers, batch, in_flight, p50_ms, p90_ms, max_ms, .. } = measured;
    let mut table = Table::new(["kills", "brokers", "p50 ms", "p90 ms", "max ms"]);
    let ms = |ms: &f64| format!("{ms:.0}");
    table.row(Tone::Plain, [kills.to_string(), brokers.to_string(), ms(p50_ms), ms(p90_ms), ms(max_ms)]);
    format!(
        "SIGKILL of the leader to the next acknowledged append, under a load of {} of {} in flight:\n\n{}",
        count(*in_flight, "batch"),
        count(*batch, "record"),
        table.text(..),
    )
}

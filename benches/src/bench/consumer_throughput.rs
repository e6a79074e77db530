//! `sequor-lab bench tail`: measures the read throughput of consumers.
//!
//! ```text
//!   one session fills the log ─►  leader ─► consumer 1: connection, thread, tail from offset 0 to the end
//!                                        ─► consumer 2
//!                                        ─► …
//! ```
//!
//! Each consumer has its own thread and connection, like a separate program. All start once the last one is connected.
//! The library verifies every checksum, and the consumer visits every record. The log has just been written and is in
//! the page cache, so the result shows the speed of the brokers, the network and the library, not of the disk.

use std::{
    sync::{Arc, Barrier},
    time::{Duration, Instant},
};

use sequor_cli::{
    bench_report::host_info::HostInfo,
    local_cluster::{
        load_generator::{self, SESSION_TTL},
        process_stats::ProcessStats,
    },
};
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        humanize::{format_count_with_noun, format_number, format_thousands},
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, Config, protocol::Offset};
use serde::Serialize;
use tokio::{runtime, task::JoinSet};

use super::{
    output_format::{ResultFormat, format_micros},
    parameter_sweep::bounded_integer_parser,
    progress_bar::SweepProgress,
    target_cluster::{ClusterArgs, ClusterUnderTest, create_work_dir},
};

/// Number of requests in flight while the log is filled.
const FILL_IN_FLIGHT: usize = 16;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each consumer is a thread with its own connection. It reads the whole log, up to the record that was the last when \
it started, and verifies the checksums of all batches.

Examples:
  sequor-lab bench tail
  sequor-lab bench tail --consumers 1,2,8 --bytes 2000000000 -o json
  sequor-lab --context demo/context.toml bench tail --existing --consumers 1")]
pub(super) struct TailArgs {
    /// Number of simultaneous consumers.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,4")]
    #[arg(value_parser = bounded_integer_parser(1..=256))]
    consumers: Vec<u64>,

    /// Bytes of record values to write before reading. An existing cluster's log is read as it is.
    #[arg(long, default_value = "100000000")]
    #[arg(value_parser = bounded_integer_parser(1..=1_000_000_000_000), conflicts_with = "existing")]
    bytes: u64,

    /// Records in each batch of the log.
    #[arg(long, default_value = "100", value_parser = bounded_integer_parser(1..=65_536), conflicts_with = "existing")]
    batch: u64,

    /// Size of a record's value in bytes.
    #[arg(long, default_value = "256", value_parser = bounded_integer_parser(1..=900_000), conflicts_with = "existing")]
    size: u64,

    #[command(flatten)]
    cluster: ClusterArgs,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: ResultFormat,
}

/// The totals and timing of one consumer.
#[derive(Clone, Copy, Debug)]
struct ConsumerStats {
    record_count: u64,
    value_bytes: u64,
    batch_bytes: u64,
    started_at: Instant,
    finished_at: Instant,
}

/// The read throughput with a given number of concurrent consumers.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct TailMeasurement {
    consumers: u64,
    brokers: u64,
    rtt_us: Option<u64>,
    client_rtt_us: Option<u64>,
    /// Number of records that each consumer read.
    records: u64,
    /// Time until the last consumer finished.
    seconds: f64,
    /// Records per second, summed over all consumers.
    records_per_s: f64,
    /// Bytes of record values per second.
    bytes_per_s: f64,
    /// Bytes of batches per second, including framing.
    batch_bytes_per_s: f64,
    /// The duration of the fastest consumer, in seconds.
    fastest_s: f64,
    slowest_s: f64,
    /// Total CPU time of all brokers per record read, in microseconds. `None` for an existing cluster.
    broker_cpu_us_per_record: Option<f64>,
}

/// The columns of the CSV.
const COLUMNS: [&str; 12] = [
    "consumers",
    "brokers",
    "rtt_us",
    "records",
    "seconds",
    "records_per_s",
    "bytes_per_s",
    "batch_bytes_per_s",
    "fastest_s",
    "slowest_s",
    "broker_cpu_us_per_record",
    "client_rtt_us",
];

/// The results of `bench tail`.
#[derive(Debug, Serialize)]
struct TailResults {
    machine: HostInfo,
    results: Vec<TailMeasurement>,
}

pub(super) async fn run(args: TailArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut signals = ShutdownSignalListener::listen()?;
    let findings = signals.run_until_signal(measure(&args, global)).await?;
    buffered_stdout::print_best_effort(&match args.output {
        ResultFormat::Table => format_text(&findings.results),
        ResultFormat::Json => serde_json::to_string(&findings).expect("the results serialize to JSON") + "\n",
        ResultFormat::Csv => format_csv(&findings.results),
    })
}

async fn measure(args: &TailArgs, global: &GlobalArgs) -> Result<TailResults, CliError> {
    let work_dir = create_work_dir(args.cluster.dir.as_ref())?;
    let machine = HostInfo::read((!args.cluster.existing).then(|| work_dir.path()));
    let mut progress = SweepProgress::new(args.consumers.len());
    machine.reliability_warnings().iter().for_each(|warning| progress.print(warning));
    let mut target = args.cluster.start_or_connect(&work_dir, global, &progress).await?;
    if !args.cluster.existing {
        progress.show_activity("filling the log");
        fill_log(args, &target).await?;
        target.wait_until_disks_idle(&progress).await;
    }

    let end = target.client.end().await?;
    if end.first == end.end {
        return Err(CliExitCode::Precondition.with_message("the log is empty: there is nothing to read"));
    }

    let mut results = Vec::new();
    for consumers in &args.consumers {
        progress.show_activity(&format_count_with_noun(*consumers, "consumer"));
        let outcome = measure_consumers(&target, *consumers, end.first, end.end).await?;
        target.check_running()?;
        progress.finish_measurement(&format!(
            "{}: {} records/s",
            format_count_with_noun(*consumers, "consumer"),
            format_number(outcome.records_per_s)
        ));
        results.push(outcome);
    }

    progress.finish();
    target.shutdown().await;
    Ok(TailResults { machine, results })
}

/// Writes enough batches to reach `--bytes`.
async fn fill_log(args: &TailArgs, target: &ClusterUnderTest) -> Result<(), CliError> {
    let TailArgs { batch, size, bytes, .. } = *args;
    let builder = load_generator::build_batch(batch, size)?;
    let producer = target.client.anonymous_producer(SESSION_TTL).in_flight(FILL_IN_FLIGHT).open().await?;
    let mut last = None;
    for _ in 0..bytes.div_ceil(batch * size) {
        // The send waits under backpressure. The flush reports any error.
        last = Some(producer.send_batch(builder.clone()).await?);
    }
    drop(last);
    Ok(producer.flush().await?)
}

/// Runs `consumers` concurrent consumers that each read from `from` to `to`.
async fn measure_consumers(
    target: &ClusterUnderTest,
    consumers: u64,
    from: Offset,
    to: Offset,
) -> Result<TailMeasurement, CliError> {
    let barrier = Arc::new(Barrier::new(usize::try_from(consumers).expect("the count is bounded")));
    let processes = target.broker_pids();
    let sample = || processes.as_deref().map(ProcessStats::read).transpose();
    let before = sample()?;

    let mut reading = JoinSet::new();
    for _ in 0..consumers {
        let config = target.config.clone();
        let barrier = Arc::clone(&barrier);
        reading.spawn_blocking(move || {
            let runtime = runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(wrap_action_error("start the runtime"))?;
            runtime.block_on(run_consumer(&config, &barrier, from, to))
        });
    }

    let mut reads = Vec::new();
    while let Some(read) = reading.join_next().await {
        reads.push(read.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?);
    }

    let after = sample()?;
    let cpu_us = before.zip(after).map(|(before, after)| after.cpu_us_since(&before));
    Ok(TailMeasurement::new(target, &reads, cpu_us))
}

/// Runs one consumer, on its own thread.
async fn run_consumer(
    config: &Config,
    barrier: &Barrier,
    from: Offset,
    to: Offset,
) -> Result<ConsumerStats, CliError> {
    // Reach the barrier even if connecting fails, or the other consumers would wait forever.
    let client = Client::connect(config).await;
    barrier.wait();
    let client = client?;
    let started_at = Instant::now();

    let mut tail = client.tail(from).await?;
    let mut record_count = 0;
    let mut value_bytes = 0;
    let mut batch_bytes = 0;
    while tail.position() < to {
        let batch = connection::with_timeout(config.request_timeout, tail.next_raw_batch()).await??;
        batch_bytes += batch.batch.bytes().len() as u64;
        for record in batch.borrowed_records() {
            record_count += 1;
            value_bytes += record.value.map_or(0, |value| value.len() as u64);
        }
    }

    let finished_at = Instant::now();
    drop(tail);
    client.close_without_flush().await;
    Ok(ConsumerStats { record_count, value_bytes, batch_bytes, started_at, finished_at })
}

impl TailMeasurement {
    fn new(target: &ClusterUnderTest, reads: &[ConsumerStats], cpu_us: Option<u64>) -> Self {
        let seconds = |took: Option<Duration>| took.unwrap_or_default().as_secs_f64();
        let took = || reads.iter().map(|read| read.finished_at - read.started_at);

        // The elapsed time runs from the start of the first consumer to the end of the last.
        let span = reads
            .iter()
            .map(|read| read.finished_at)
            .max()
            .zip(reads.iter().map(|read| read.started_at).min());

        let total_seconds = seconds(span.map(|(end, start)| end - start));
        let sum = |of: fn(&ConsumerStats) -> u64| reads.iter().map(of).sum::<u64>();
        let per_s = |of: fn(&ConsumerStats) -> u64| sum(of) as f64 / total_seconds;
        Self {
            consumers: reads.len() as u64,
            brokers: target.setup.broker_count,
            rtt_us: target.broker_rtt_us(),
            client_rtt_us: target.client_rtt_us(),
            records: reads.first().map_or(0, |read| read.record_count),
            seconds: total_seconds,
            records_per_s: per_s(|read| read.record_count),
            bytes_per_s: per_s(|read| read.value_bytes),
            batch_bytes_per_s: per_s(|read| read.batch_bytes),
            fastest_s: seconds(took().min()),
            slowest_s: seconds(took().max()),
            broker_cpu_us_per_record: cpu_us
                .map(|cpu| cpu as f64 / sum(|read| read.record_count).max(1) as f64),
        }
    }
}

fn format_csv(outcomes: &[TailMeasurement]) -> String {
    let mut text = COLUMNS.join(",") + "\n";
    for outcome in outcomes {
        let value = serde_json::to_value(outcome).expect("it has string keys");
        let cells = COLUMNS.map(|column| match &value[column] {
            serde_json::Value::Null => String::new(),
            number => number.to_string(),
        });
        text.push_str(&(cells.join(",") + "\n"));
    }
    text
}

fn format_text(outcomes: &[TailMeasurement]) -> String {
    let mut table = Table::new([
        "consumers",
        "brokers",
        "client rtt",
        "records each",
        "s",
        "records/s",
        "MB/s",
        "fastest s",
        "cpu us/rec",
    ]);

    for outcome in outcomes {
        table.add_row(
            RowStyle::Plain,
            [
                outcome.consumers.to_string(),
                outcome.brokers.to_string(),
                outcome.client_rtt_us.map_or_else(|| "-".to_owned(), format_micros),
                format_thousands(outcome.records),
                format_number(outcome.seconds),
                format_number(outcome.records_per_s),
                format_number(outcome.bytes_per_s / 1e6),
                format_number(outcome.fastest_s),
                outcome.broker_cpu_us_per_record.map_or_else(|| "-".to_owned(), format_number),
            ],
        );
    }
    table.render_text(0..9)
}

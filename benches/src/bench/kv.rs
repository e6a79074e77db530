//! `sequor-lab bench kv`: measures key-value throughput, the memory that keys use, and how long a change takes to reach
//! every watcher.
//!
//! ```text
//!   write the keys ─► for each operation and number in flight: warm-up ─► measurement window
//!                  └► with watchers: one change at a time, timed until the last watcher has received it
//! ```

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::{ValueEnum, ValueHint};
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_cli::{
    bench_report::{self, PAGE_FILE, host_info::HostInfo},
    local_cluster::process_stats::ProcessStats,
};
use sequor_cli_common::{
    exit_codes::CliError,
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        humanize::{format_number, format_thousands},
        sanitize::sanitize_path,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    Client, Compare, CompareOp, KeyRange, Kv, KvError, Op, RangeQuery, Transaction, WatchEvent, WatchQuery,
    protocol::Revision,
};
use serde::Serialize;
use tokio::task::JoinSet;

use super::{
    latency_recorder::{micros, new_latency_histogram},
    load_generator::MeasurementWindow,
    output_format::{ResultFormat, format_latency},
    parameter_sweep::bounded_integer_parser,
    progress_bar::SweepProgress,
    report,
    target_cluster::{ClusterArgs, ClusterUnderTest, create_work_dir},
};

/// Duration of the warm-up before the measurement window.
const WARM_UP: Duration = Duration::from_millis(500);
/// Approximate maximum size in bytes of one transaction that writes the initial keys.
const FILL_BYTES: u64 = 500_000;
const FILL_KEYS: u64 = 1_000;
/// Number of transactions in flight while the initial keys are written.
const FILL_IN_FLIGHT: usize = 8;
/// Number of watchers per connection.
const WATCHERS_PER_CLIENT: u64 = 500;
/// Number of changes whose delivery to the watchers is timed.
const CHANGES: u64 = 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers as child processes on this machine, and writes --keys keys of 32 bytes. It then \
measures each operation at each number of requests in flight, in a closed loop on random keys.

  put    write one key
  get    read one key, linearizably
  txn    compare two keys and write two, in one transaction

--watchers starts this number of watches on all keys. The command then writes 20 changes, and measures how long each \
takes to reach the last watcher.

Examples:
  sequor-lab bench kv
  sequor-lab bench kv --keys 2000000 --op get
  sequor-lab bench kv --watchers 10000 --op put --in-flight 1
  sequor-lab bench kv --in-flight 1,16,256 --report out")]
pub(super) struct KvArgs {
    /// Operations to measure.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "put,get,txn")]
    op: Vec<KvOp>,

    /// Requests in flight.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,256")]
    #[arg(value_parser = bounded_integer_parser(1..=4096))]
    in_flight: Vec<u64>,

    /// Number of keys to write before measuring.
    #[arg(long, default_value = "10000", value_parser = bounded_integer_parser(2..=100_000_000))]
    keys: u64,

    /// Size of a value in bytes.
    #[arg(long, default_value = "256", value_parser = bounded_integer_parser(1..=500_000))]
    size: u64,

    /// Number of watchers of all keys.
    #[arg(long, default_value = "0", value_parser = bounded_integer_parser(0..=100_000))]
    watchers: u64,

    /// How long to measure each load after its warm-up, in seconds.
    #[arg(long, value_name = "S", default_value = "3", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,

    /// Write a report with a chart to DIR/index.html.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    report: Option<PathBuf>,

    #[command(flatten)]
    cluster: ClusterArgs,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: ResultFormat,
}

/// A key-value operation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum KvOp {
    /// Write one key.
    Put,
    /// Read one key.
    Get,
    /// Compare two keys and write two, in one transaction.
    Txn,
}

/// The throughput and latency of one key-value operation at one concurrency level.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct OpMeasurement {
    op: KvOp,
    in_flight: u64,
    ops_per_s: f64,
    p50_us: u64,
    p99_us: u64,
    /// Total CPU time of all brokers per operation in microseconds. `None` for an existing cluster.
    broker_cpu_us_per_op: Option<f64>,
}

/// The latency with which changes reach all watchers.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct WatchLatency {
    watchers: u64,
    /// Median time from sending a write until the last watcher has received it.
    p50_us: u64,
    max_us: u64,
    /// Memory per watcher in the largest broker, in bytes.
    memory_each: Option<u64>,
}

/// The results of `bench kv`.
#[derive(Debug, Serialize)]
struct KvResults {
    machine: HostInfo,
    brokers: u64,
    keys: u64,
    size: u64,
    /// Memory of the largest broker after startup, in bytes, excluding file-backed pages. The next two fields are the
    /// same measure with all keys written, and at the end.
    memory_before: Option<u64>,
    memory_filled: Option<u64>,
    memory_after: Option<u64>,
    results: Vec<OpMeasurement>,
    watched: Option<WatchLatency>,
}

pub(super) async fn run(args: KvArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut signals = ShutdownSignalListener::listen()?;
    args.report.as_deref().map(bench_report::prepare_report_dir).transpose()?;
    let kv_results = signals.run_until_signal(run_all(&args, global)).await?;
    buffered_stdout::print_best_effort(&match args.output {
        ResultFormat::Table => kv_results.to_text(),
        ResultFormat::Json => {
            serde_json::to_string(&kv_results).expect("the results serialize to JSON") + "\n"
        }
        ResultFormat::Csv => kv_results.to_csv(),
    })?;

    if let Some(dir) = &args.report {
        let speed = |it: &OpMeasurement| (format!("{:?}", it.op).to_lowercase(), it.in_flight, it.ops_per_s);
        let speeds: Vec<_> = kv_results.results.iter().map(speed).collect();
        let page = report::render_kv_report(&kv_results.machine, &speeds, &kv_results.to_text());
        let path = bench_report::write_report_file(dir, PAGE_FILE, &page)?;
        if args.output == ResultFormat::Table {
            buffered_stdout::print_best_effort(&format!("\nWrote the report to {}\n", sanitize_path(&path)))?;
        }
    }
    Ok(())
}

async fn run_all(args: &KvArgs, global: &GlobalArgs) -> Result<KvResults, CliError> {
    let work_dir = create_work_dir(args.cluster.dir.as_ref())?;
    let machine = HostInfo::read((!args.cluster.existing).then(|| work_dir.path()));
    let mut progress = SweepProgress::new(args.op.len() * args.in_flight.len());
    machine.reliability_warnings().iter().for_each(|warning| progress.print(warning));
    let mut target = args.cluster.start_or_connect(&work_dir, global, &progress).await?;
    let memory_before = broker_memory_bytes(&target)?;
    progress.show_activity(&format!("writing {} keys", format_thousands(args.keys)));
    populate_keys(&target.client, args.keys, args.size).await?;
    target.wait_until_disks_idle(&progress).await;
    let memory_filled = broker_memory_bytes(&target)?;

    let mut results = Vec::new();
    for op in &args.op {
        for in_flight in &args.in_flight {
            let title = format!("{op:?} with {in_flight} in flight").to_lowercase();
            progress.show_activity(&title);
            let outcome = measure_operation(&target, args, *op, *in_flight).await?;
            target.check_running()?;
            progress.finish_measurement(&format!("{title}: {} ops/s", format_number(outcome.ops_per_s)));
            results.push(outcome);
        }
    }

    let memory_after = broker_memory_bytes(&target)?;
    let watched = match args.watchers {
        0 => None,
        watchers => {
            progress.show_activity(&format!("starting {} watchers", format_thousands(watchers)));
            Some(measure_watch_latency(&target, args, watchers).await?)
        }
    };

    progress.finish();
    let brokers = target.setup.broker_count;
    target.shutdown().await;

    let KvArgs { keys, size, .. } = *args;
    Ok(KvResults {
        machine,
        brokers,
        keys,
        size,
        memory_before,
        memory_filled,
        memory_after,
        results,
        watched,
    })
}

fn broker_memory_bytes(target: &ClusterUnderTest) -> Result<Option<u64>, CliError> {
    Ok(target
        .broker_pids()
        .map(|processes| ProcessStats::read(&processes))
        .transpose()?
        .map(|all| all.largest_process_memory_bytes))
}

/// Returns a 32-byte key.
fn numbered_key(number: u64) -> String {
    format!("bench/{number:026}")
}

fn random_value(size: u64, random: &mut ChaCha8Rng) -> Vec<u8> {
    let mut value = vec![0; usize::try_from(size).expect("the size is bounded")];
    random.fill_bytes(&mut value);
    value
}

/// Writes `keys` keys, in large transactions.
pub(super) async fn populate_keys(client: &Client, keys: u64, size: u64) -> Result<(), CliError> {
    let kv = client.kv();
    let mut random = ChaCha8Rng::seed_from_u64(0);
    let each = (FILL_BYTES / (size + 64)).clamp(1, FILL_KEYS);
    let mut tasks = JoinSet::new();
    for first in (0..keys).step_by(usize::try_from(each).expect("the count is bounded")) {
        let numbers = first..(first + each).min(keys);
        let puts = numbers.fold(Transaction::new(), |puts, number| {
            puts.then(Op::put(numbered_key(number), random_value(size, &mut random)))
        });
        let kv = kv.clone();
        tasks.spawn(async move { kv.transact(puts).await });
        if tasks.len() == FILL_IN_FLIGHT {
            join_next(&mut tasks).await?;
        }
    }

    while !tasks.is_empty() {
        join_next(&mut tasks).await?;
    }
    Ok(())
}

async fn join_next<T: 'static>(tasks: &mut JoinSet<Result<T, KvError>>) -> Result<T, CliError> {
    let next = tasks.join_next().await.expect("a task is in flight");
    Ok(next.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?)
}

async fn measure_operation(
    target: &ClusterUnderTest,
    args: &KvArgs,
    op: KvOp,
    in_flight: u64,
) -> Result<OpMeasurement, CliError> {
    let from = Instant::now() + WARM_UP;
    let window = MeasurementWindow { start: from, end: from + Duration::from_secs(args.seconds) };
    let processes = target.broker_pids();
    let sample = || processes.as_deref().map(ProcessStats::read).transpose();
    let kv = target.client.kv();
    let mut tasks = JoinSet::new();
    for slot in 0..in_flight {
        let worker =
            KvLoadClient { kv: kv.clone(), key_count: args.keys, random: ChaCha8Rng::seed_from_u64(slot) };
        tasks.spawn(worker.repeat_operation(op, args.size, window));
    }

    tokio::time::sleep_until(window.start.into()).await;
    let before = sample()?;
    tokio::time::sleep_until(window.end.into()).await;
    let after = sample()?;
    let mut times = new_latency_histogram();
    while !tasks.is_empty() {
        for took in join_next(&mut tasks).await? {
            times.saturating_record(took);
        }
    }

    let cpu = before.zip(after).map(|(before, after)| after.cpu_us_since(&before));
    Ok(OpMeasurement {
        op,
        in_flight,
        ops_per_s: times.len() as f64 / args.seconds as f64,
        p50_us: times.value_at_quantile(0.5),
        p99_us: times.value_at_quantile(0.99),
        broker_cpu_us_per_op: cpu.map(|cpu| cpu as f64 / times.len().max(1) as f64),
    })
}

/// A load generator task that sends key-value requests one at a time.
struct KvLoadClient {
    kv: Kv,
    key_count: u64,
    random: ChaCha8Rng,
}

impl KvLoadClient {
    fn random_key(&mut self) -> String {
        numbered_key(self.random.random_range(0..self.key_count))
    }

    /// Repeats an operation until the window ends. Returns the latencies in microseconds of those that completed in the
    /// window.
    async fn repeat_operation(
        mut self,
        op: KvOp,
        size: u64,
        window: MeasurementWindow,
    ) -> Result<Vec<u64>, KvError> {
        let kv = self.kv.clone();
        let mut times = Vec::new();
        let value = random_value(size, &mut self.random);
        loop {
            let started = Instant::now();
            if started >= window.end {
                return Ok(times);
            }
            match op {
                KvOp::Put => _ = kv.put(self.random_key(), value.clone()).await?,
                KvOp::Get => _ = kv.get(self.random_key()).await?,
                KvOp::Txn => _ = kv.transact(self.random_transaction(&value)).await?,
            }
            let at = Instant::now();
            times.extend(window.contains(at).then(|| micros(at - started)));
        }
    }

    /// Returns a transaction with two compares that always succeed, and two puts.
    fn random_transaction(&mut self, value: &[u8]) -> Transaction {
        let one = self.random_key();
        let mut other = self.random_key();
        if one == other {
            other.push('+');
        }

        let is_old =
            |key: &String| Compare::Created(KeyRange::one(key.clone()), CompareOp::Less, Revision(u64::MAX));
        Transaction::new()
            .when(is_old(&one))
            .when(is_old(&other))
            .then(Op::put(one, value.to_vec()))
            .then(Op::put(other, value.to_vec()))
    }
}

/// Starts `watchers` watches, and measures how long each change takes to reach the last of them.
async fn measure_watch_latency(
    target: &ClusterUnderTest,
    args: &KvArgs,
    watchers: u64,
) -> Result<WatchLatency, CliError> {
    let before = broker_memory_bytes(target)?;
    let (event_sender, mut event_receiver) = tokio::sync::mpsc::unbounded_channel();
    let mut clients = Vec::new();
    let mut listening = JoinSet::new();
    for first in (0..watchers).step_by(WATCHERS_PER_CLIENT as usize) {
        let client = Client::connect(&target.config).await?;
        for _ in first..(first + WATCHERS_PER_CLIENT).min(watchers) {
            let mut watcher = client.kv().watch(WatchQuery::new(KeyRange::prefix("watched/"))).await?;
            let event_sender = event_sender.clone();
            listening.spawn(async move {
                while let Ok(event) = watcher.recv().await {
                    if matches!(event, WatchEvent::Changed(_)) && event_sender.send(()).is_err() {
                        break;
                    }
                }
            });
        }
        clients.push(client);
    }

    let kv = target.client.kv();
    let mut times = new_latency_histogram();
    let value = random_value(args.size, &mut ChaCha8Rng::seed_from_u64(1));
    // The first change is not timed: it only confirms that all watches are established.
    for change in 0..=CHANGES {
        let started = Instant::now();
        kv.put("watched/key", value.clone()).await?;
        for _ in 0..watchers {
            event_receiver.recv().await.expect("this function holds a sender");
        }
        if change > 0 {
            times.saturating_record(micros(started.elapsed()));
        }
    }

    let after = broker_memory_bytes(target)?;
    let memory_each = before.zip(after).map(|(before, after)| after.saturating_sub(before) / watchers);
    listening.abort_all();
    for client in clients {
        client.close_without_flush().await;
    }
    let _any = kv.range(RangeQuery::new(KeyRange::one("watched/key"))).await?;
    Ok(WatchLatency { watchers, p50_us: times.value_at_quantile(0.5), max_us: times.max(), memory_each })
}

impl KvResults {
    fn to_text(&self) -> String {
        let mut table = Table::new(["operation", "in flight", "ops/s", "p50", "p99", "broker cpu us/op"]);
        for outcome in &self.results {
            let cpu = outcome.broker_cpu_us_per_op.map_or_else(|| "-".to_owned(), format_number);
            table.add_row(
                RowStyle::Plain,
                [
                    format!("{:?}", outcome.op).to_lowercase(),
                    outcome.in_flight.to_string(),
                    format_number(outcome.ops_per_s),
                    format_latency(Some(outcome.p50_us), 0),
                    format_latency(Some(outcome.p99_us), 0),
                    cpu,
                ],
            );
        }

        let mut text = table.render_text(1..6) + "\n";
        let mb = |bytes: u64| format_number(bytes as f64 / 1e6);
        if let (Some(before), Some(filled), Some(after)) =
            (self.memory_before, self.memory_filled, self.memory_after)
        {
            text += &format!(
                "A broker uses {} MB of anonymous memory at startup, {} MB with {} keys, and {} MB at the end.\n",
                mb(before),
                mb(filled),
                format_thousands(self.keys),
                mb(after)
            );
        }

        if let Some(WatchLatency { watchers, p50_us, max_us, memory_each }) = self.watched {
            let p50 = format_latency(Some(p50_us), 0);
            let max = format_latency(Some(max_us), 0);
            text += &format!(
                "A change reaches the last of {} watchers in {p50}, at most {max}",
                format_thousands(watchers)
            );
            text += &memory_each
                .map_or(String::new(), |bytes| format!("; each takes {} bytes", format_thousands(bytes)));
            text += ".\n";
        }
        text
    }

    fn to_csv(&self) -> String {
        let mut text = "op,in_flight,ops_per_s,p50_us,p99_us,broker_cpu_us_per_op\n".to_owned();
        for outcome in &self.results {
            let OpMeasurement { op, in_flight, ops_per_s, p50_us, p99_us, broker_cpu_us_per_op } = outcome;
            let op = format!("{op:?}").to_lowercase();
            let cpu = broker_cpu_us_per_op.map_or(String::new(), |cpu| cpu.to_string());
            text += &format!("{op},{in_flight},{ops_per_s},{p50_us},{p99_us},{cpu}\n");
        }
        text
    }
}

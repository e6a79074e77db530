//! `sequor-lab bench kv`: measures operations a second on keys, the memory of the keys, and how long a change takes to
//! reach every watcher.
//!
//! ```text
//!   fill keys ─► for each operation and number in flight: warm-up ─► window: answers count
//!             └► watchers, if there are any: one change after the other, timed until the last watcher has it
//! ```

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::{ValueEnum, ValueHint};
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use tokio::task::JoinSet;

use sequor_client::{
    Client, Compare, Keys, Kv, KvError, Query, Relation, Step, Transaction, Watch, Watched,
    protocol::Revision,
};

use super::{
    form::{Form, late, short},
    gauges::Processes,
    lists::between,
    load::Window,
    machine::Machine,
    meter::{histogram, micros},
    progress::Progress,
    report,
    target::{OneCluster, Target, place},
};
use sequor_cli_common::{global::Global, exit::Failure, interruption::Interruptions, terminal::{output, table::{Table, Tone}, visible::visible_path, words::grouped}};

/// Time before the window.
const WARM_UP: Duration = Duration::from_millis(500);
/// Most of what one transaction of the filling has, about. Bytes, and count.
const FILL_BYTES: u64 = 500_000;
const FILL_KEYS: u64 = 1_000;
/// Transactions of the filling that are on their way at once. Count.
const FILL_IN_FLIGHT: usize = 8;
/// Watchers of one connection. Count.
const WATCHERS_PER_CLIENT: u64 = 500;
/// Changes that are timed with watchers. Count.
const CHANGES: u64 = 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers as child processes on this machine, and writes --keys keys of 32 bytes. Then it \
measures each operation with each number of requests in flight. The next request leaves when an answer arrives. The \
keys are random.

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
    op: Vec<Op>,

    /// Requests in flight.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,256", value_parser = between(1..=4096))]
    in_flight: Vec<u64>,

    /// Number of keys to write first.
    #[arg(long, default_value = "10000", value_parser = between(2..=100_000_000))]
    keys: u64,

    /// Size of a value. Bytes.
    #[arg(long, default_value = "256", value_parser = between(1..=500_000))]
    size: u64,

    /// Number of watchers of all keys.
    #[arg(long, default_value = "0", value_parser = between(0..=100_000))]
    watchers: u64,

    /// How long to measure each load, after a warm-up. Seconds.
    #[arg(long, value_name = "S", default_value = "3", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,

    /// Write a report with a chart to DIR/index.html.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    report: Option<PathBuf>,

    #[command(flatten)]
    cluster: OneCluster,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: Form,
}

/// An operation that is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Op {
    /// Write one key.
    Put,
    /// Read one key.
    Get,
    /// Compare two keys and write two, in one transaction.
    Txn,
}

/// What came of one load.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Outcome {
    op: Op,
    in_flight: u64,
    ops_per_s: f64,
    p50_us: u64,
    p99_us: u64,
    /// Of all brokers, for each operation. Absent if they are not ours.
    broker_cpu_us_per_op: Option<f64>,
}

/// How changes reached watchers.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Heard {
    watchers: u64,
    /// From the moment a write was sent until the last watcher had heard of it.
    p50_us: u64,
    max_us: u64,
    /// What each of them takes in the largest broker. Bytes.
    memory_each: Option<u64>,
}

/// All that came of it.
#[derive(Debug, Serialize)]
struct Findings {
    machine: Machine,
    brokers: u64,
    keys: u64,
    size: u64,
    /// Of the largest broker: its own memory, in no file. After it had started, with all keys, and at the end. Bytes.
    memory_before: Option<u64>,
    memory_filled: Option<u64>,
    memory_after: Option<u64>,
    results: Vec<Outcome>,
    watched: Option<Heard>,
}

pub(super) async fn run(args: KvArgs, global: &Global) -> Result<(), Failure> {
    let mut interruptions = Interruptions::listen()?;
    args.report.as_deref().map(report::prepare).transpose()?;
    let findings = interruptions.during(find(&args, global)).await?;
    output::tell(&match args.output {
        Form::Table => findings.text(),
        Form::Json => serde_json::to_string(&findings).expect("it has string keys") + "\n",
        Form::Csv => findings.csv(),
    })?;
    if let Some(dir) = &args.report {
        let speed = |it: &Outcome| (format!("{:?}", it.op).to_lowercase(), it.in_flight, it.ops_per_s);
        let speeds: Vec<_> = findings.results.iter().map(speed).collect();
        let path = report::write(dir, &report::Page::of_keys(&speeds, &findings.text()))?;
        if args.output == Form::Table {
            output::tell(&format!("\nThe report is {}\n", visible_path(&path)))?;
        }
    }
    Ok(())
}

async fn find(args: &KvArgs, global: &Global) -> Result<Findings, Failure> {
    let place = place(args.cluster.dir.as_ref())?;
    let machine = Machine::read((!args.cluster.existing).then(|| place.path()));
    let mut progress = Progress::new(args.op.len() * args.in_flight.len());
    machine.doubts().iter().for_each(|doubt| progress.news(doubt));
    let mut target = args.cluster.target(&place, global, &progress).await?;
    let memory_before = memory(&target)?;
    progress.begin(&format!("{} keys are written", grouped(args.keys)));
    fill(&target.client, args.keys, args.size).await?;
    target.rest(&progress).await?;
    let memory_filled = memory(&target)?;
    let mut results = Vec::new();
    for op in &args.op {
        for in_flight in &args.in_flight {
            let title = format!("{op:?} with {in_flight} in flight").to_lowercase();
            progress.begin(&title);
            let outcome = measure(&target, args, *op, *in_flight).await?;
            target.check()?;
            progress.end(&format!("{title}: {} a second", grouped(outcome.ops_per_s as u64)));
            results.push(outcome);
        }
    }
    let memory_after = memory(&target)?;
    let watched = match args.watchers {
        0 => None,
        watchers => {
            progress.begin(&format!("{} watch", grouped(watchers)));
            Some(watch(&target, args, watchers).await?)
        }
    };
    progress.finish();
    let brokers = target.stage.brokers;
    target.end().await;
    let KvArgs { keys, size, .. } = *args;
    Ok(Findings {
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

fn memory(target: &Target) -> Result<Option<u64>, Failure> {
    Ok(target.processes().map(|processes| Processes::read(&processes)).transpose()?.map(|all| all.memory()))
}

/// A key of 32 bytes.
fn key(number: u64) -> String {
    format!("bench/{number:026}")
}

fn value(size: u64, random: &mut ChaCha8Rng) -> Vec<u8> {
    let mut value = vec![0; usize::try_from(size).expect("it has a limit")];
    random.fill_bytes(&mut value);
    value
}

/// Writes so many keys, many in a transaction.
pub(super) async fn fill(client: &Client, keys: u64, size: u64) -> Result<(), Failure> {
    let (kv, mut random) = (client.kv(), ChaCha8Rng::seed_from_u64(0));
    let each = (FILL_BYTES / (size + 64)).clamp(1, FILL_KEYS);
    let mut flying = JoinSet::new();
    for first in (0..keys).step_by(usize::try_from(each).expect("less than its bytes")) {
        let numbers = first..(first + each).min(keys);
        let puts = numbers.fold(Transaction::new(), |puts, number| {
            puts.then(Step::put(key(number), value(size, &mut random)))
        });
        let kv = kv.clone();
        flying.spawn(async move { kv.transact(puts).await });
        if flying.len() == FILL_IN_FLIGHT {
            landed(&mut flying).await?;
        }
    }
    while !flying.is_empty() {
        landed(&mut flying).await?;
    }
    Ok(())
}

async fn landed<T: 'static>(flying: &mut JoinSet<Result<T, KvError>>) -> Result<T, Failure> {
    let next = flying.join_next().await.expect("somebody flies");
    Ok(next.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?)
}

async fn measure(target: &Target, args: &KvArgs, op: Op, in_flight: u64) -> Result<Outcome, Failure> {
    let from = Instant::now() + WARM_UP;
    let window = Window { from, to: from + Duration::from_secs(args.seconds) };
    let processes = target.processes();
    let look = || processes.as_deref().map(Processes::read).transpose();
    let (kv, mut flying) = (target.client.kv(), JoinSet::new());
    for slot in 0..in_flight {
        let worker = Worker { kv: kv.clone(), keys: args.keys, random: ChaCha8Rng::seed_from_u64(slot) };
        flying.spawn(worker.work(op, args.size, window));
    }
    tokio::time::sleep_until(window.from.into()).await;
    let before = look()?;
    tokio::time::sleep_until(window.to.into()).await;
    let after = look()?;
    let mut times = histogram();
    while !flying.is_empty() {
        for took in landed(&mut flying).await? {
            times.saturating_record(took);
        }
    }
    let cpu = before.zip(after).map(|(before, after)| after.cpu_us_since(&before));
    Ok(Outcome {
        op,
        in_flight,
        ops_per_s: times.len() as f64 / args.seconds as f64,
        p50_us: times.value_at_quantile(0.5),
        p99_us: times.value_at_quantile(0.99),
        broker_cpu_us_per_op: cpu.map(|cpu| cpu as f64 / times.len().max(1) as f64),
    })
}

/// One of those in flight.
struct Worker {
    kv: Kv,
    keys: u64,
    random: ChaCha8Rng,
}

impl Worker {
    fn draw(&mut self) -> String {
        key(self.random.random_range(0..self.keys))
    }

    /// Does the same until the window is over. How long each took that was answered in it, in microseconds.
    async fn work(mut self, op: Op, size: u64, window: Window) -> Result<Vec<u64>, KvError> {
        let (kv, mut times, value) = (self.kv.clone(), Vec::new(), value(size, &mut self.random));
        loop {
            let begun = Instant::now();
            if begun >= window.to {
                return Ok(times);
            }
            match op {
                Op::Put => _ = kv.put(self.draw(), value.clone()).await?,
                Op::Get => _ = kv.get(self.draw()).await?,
                Op::Txn => _ = kv.transact(self.transaction(&value)).await?,
            }
            let at = Instant::now();
            times.extend(window.contains(at).then(|| micros(at - begun)));
        }
    }

    /// Two compares that hold, and two puts.
    fn transaction(&mut self, value: &[u8]) -> Transaction {
        let (one, mut other) = (self.draw(), self.draw());
        if one == other {
            other.push('+');
        }
        let is_old =
            |key: &String| Compare::Created(Keys::one(key.clone()), Relation::Less, Revision(u64::MAX));
        Transaction::new()
            .when(is_old(&one))
            .when(is_old(&other))
            .then(Step::put(one, value.to_vec()))
            .then(Step::put(other, value.to_vec()))
    }
}

/// Lets so many watch, and times changes until the last has heard of them.
async fn watch(target: &Target, args: &KvArgs, watchers: u64) -> Result<Heard, Failure> {
    let before = memory(target)?;
    let (heard, mut hears) = tokio::sync::mpsc::unbounded_channel();
    let (mut clients, mut listening) = (Vec::new(), JoinSet::new());
    for first in (0..watchers).step_by(WATCHERS_PER_CLIENT as usize) {
        let client = Client::connect(&target.config).await?;
        for _ in first..(first + WATCHERS_PER_CLIENT).min(watchers) {
            let mut watcher = client.kv().watch(Watch::new(Keys::prefix("watched/"))).await?;
            let heard = heard.clone();
            listening.spawn(async move {
                while let Ok(event) = watcher.next().await {
                    if matches!(event, Watched::Changed(_)) && heard.send(()).is_err() {
                        break;
                    }
                }
            });
        }
        clients.push(client);
    }
    let (kv, mut times) = (target.client.kv(), histogram());
    let value = value(args.size, &mut ChaCha8Rng::seed_from_u64(1));
    // The first one only shows that all are there.
    for change in 0..=CHANGES {
        let begun = Instant::now();
        kv.put("watched/key", value.clone()).await?;
        for _ in 0..watchers {
            hears.recv().await.expect("we have a sender, too");
        }
        if change > 0 {
            times.saturating_record(micros(begun.elapsed()));
        }
    }
    let after = memory(target)?;
    let memory_each = before.zip(after).map(|(before, after)| after.saturating_sub(before) / watchers);
    listening.abort_all();
    for client in clients {
        client.close().await;
    }
    let _any = kv.range(Query::new(Keys::one("watched/key"))).await?;
    Ok(Heard { watchers, p50_us: times.value_at_quantile(0.5), max_us: times.max(), memory_each })
}

impl Findings {
    fn text(&self) -> String {
        let mut table = Table::new(["operation", "in flight", "ops/s", "p50", "p99", "broker cpu us/op"]);
        for outcome in &self.results {
            let cpu = outcome.broker_cpu_us_per_op.map_or_else(|| "-".to_owned(), short);
            table.row(
                Tone::Plain,
                [
                    format!("{:?}", outcome.op).to_lowercase(),
                    outcome.in_flight.to_string(),
                    grouped(outcome.ops_per_s as u64),
                    late(Some(outcome.p50_us), 0),
                    late(Some(outcome.p99_us), 0),
                    cpu,
                ],
            );
        }
        let mut text = table.text(1..6) + "\n";
        let mb = |bytes: u64| short(bytes as f64 / 1e6);
        if let (Some(before), Some(filled), Some(after)) =
            (self.memory_before, self.memory_filled, self.memory_after)
        {
            text += &format!(
                "A broker has {} MB of memory of its own when it starts, {} MB with {} keys, {} MB at the end.\n",
                mb(before),
                mb(filled),
                grouped(self.keys),
                mb(after)
            );
        }
        if let Some(Heard { watchers, p50_us, max_us, memory_each }) = self.watched {
            let (p50, max) = (late(Some(p50_us), 0), late(Some(max_us), 0));
            text += &format!(
                "A change reaches the last of {} watchers in {p50}, at most {max}",
                grouped(watchers)
            );
            text +=
                &memory_each.map_or(String::new(), |bytes| format!("; each takes {} bytes", grouped(bytes)));
            text += ".\n";
        }
        text
    }

    fn csv(&self) -> String {
        let mut text = "op,in_flight,ops_per_s,p50_us,p99_us,broker_cpu_us_per_op\n".to_owned();
        for outcome in &self.results {
            let Outcome { op, in_flight, ops_per_s, p50_us, p99_us, broker_cpu_us_per_op } = outcome;
            let op = format!("{op:?}").to_lowercase();
            let cpu = broker_cpu_us_per_op.map_or(String::new(), |cpu| cpu.to_string());
            text += &format!("{op},{in_flight},{ops_per_s},{p50_us},{p99_us},{cpu}\n");
        }
        text
    }
}

//! `sequor-lab bench standstill`: whether the work of some clients holds up everybody else.
//!
//! Each case has a cluster of its own with default settings. Everybody shares the processors of this machine: the
//! brokers, those who cause the work, and a bystander who writes one key again and again.
//!
//! ```text
//!   prepare ─► the bystander writes beside threads that only spin ─► the bystander writes beside the work
//!                               "busy p99"                             p99, term, memory, time, done
//! ```
//!
//! | file | noun |
//! |---|---|
//! | `work.rs` | the cases |
//! | `bystander.rs` | who writes beside them |

mod bystander;
mod work;

use std::{path::PathBuf, time::Duration};

use clap::{ValueEnum, ValueHint, builder::ArgPredicate};
use hdrhistogram::Histogram;
use tokio::time::{Instant, sleep};

use sequor_client::{Client, Config, protocol::BrokerId};

use self::{bystander::Bystander, work::Tally};
use super::{
    gauges::Processes, lists::between, meter::micros, outcome::time, progress::Progress, target::place,
};
use sequor_cli::{
    exit::Failure,
    interruption::Interruptions,
    local::{
        cluster::{Cluster, connect, wait_for_leader},
        ports::free_addresses,
    },
    operation::status,
    terminal::{
        output,
        table::{Table, Tone},
        words::grouped,
    },
};

/// Pause between two looks at the memory of the leader.
const LOOK: Duration = Duration::from_millis(20);
/// Longest wait for one broker to say its term, when the work is over.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const MB: u64 = 1_000_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each case runs on a cluster of its own, three brokers with default settings, beside somebody who writes one key \
again and again:

  delete        one deletion of all --keys keys
  transactions  --transactions transactions of 10,000 puts, one after the other
  listings      ten clients that list all --keys keys at once
  watchers      --watchers watchers of --values values of 100 kB
  large-values  --watchers watchers of a fifth as many values of 900 kB
  follower      a broker that was away while --missed MB were written
  reads         --reads reads of 500 kB in flight
  semaphore     --waiters clients that wait for a lock with two slots
  limits        100 clients that ask for ten times as much as their limit allows

\"p99\" is how long 99 of 100 writers would have waited who come at any moment, \"busy p99\" the same beside threads \
that only spin, as many as the case has clients; for `limits` there are none. \"Memory\" is the leader's own (RssAnon), before and at its peak. The \
last column names what misses its goal.

Examples:
  sequor-lab bench standstill --quick
  sequor-lab bench standstill --case delete,listings --keys 100000")]
pub(super) struct StandstillArgs {
    /// Cases to run.
    #[arg(
        long = "case",
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "delete,transactions,listings,watchers,large-values,follower,reads,semaphore,limits"
    )]
    cases: Vec<Case>,

    /// Run all cases in small sizes, to see whether everything works.
    #[arg(long)]
    quick: bool,

    /// Number of keys to delete, and to list.
    #[arg(
        long,
        default_value = "1000000",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "20000"),
        value_parser = between(1..=100_000_000),
    )]
    keys: u64,

    /// Number of transactions.
    #[arg(
        long,
        default_value = "100",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "5"),
        value_parser = between(1..=100_000),
    )]
    transactions: u64,

    /// Number of watchers.
    #[arg(
        long,
        default_value = "170",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "20"),
        value_parser = between(1..=1000),
    )]
    watchers: u64,

    /// Number of values of 100 kB that they watch. Of 900 kB there are a fifth as many.
    #[arg(
        long,
        default_value = "300",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "20"),
        value_parser = between(5..=100_000),
    )]
    values: u64,

    /// What a follower missed. MB.
    #[arg(
        long,
        value_name = "MB",
        default_value = "2000",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "100"),
        value_parser = between(1..=100_000),
    )]
    missed: u64,

    /// Number of reads in flight.
    #[arg(
        long,
        default_value = "2000",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "100"),
        value_parser = between(1..=16_000),
    )]
    reads: u64,

    /// Number of clients that wait for a semaphore.
    #[arg(
        long,
        default_value = "400",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "40"),
        value_parser = between(1..=10_000),
    )]
    waiters: u64,

    /// Longest time for the work of a case. What is not done by then is given up. Seconds.
    #[arg(
        long,
        value_name = "S",
        default_value = "300",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "20"),
        value_parser = between(1..=600),
    )]
    seconds: u64,

    /// How long the bystander writes beside threads that only spin. Seconds.
    #[arg(
        long,
        value_name = "S",
        default_value = "10",
        default_value_if("quick", ArgPredicate::Equals("true".into()), "1"),
        value_parser = between(1..=600),
    )]
    busy_seconds: u64,

    /// Run the brokers with this `sequor` program, for example that of another version.
    #[arg(long, value_name = "PATH", value_hint = ValueHint::FilePath)]
    program: Option<PathBuf>,

    /// Create the clusters in this existing directory.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,
}

/// What is done beside the bystander. See `work.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Case {
    Delete,
    Transactions,
    Listings,
    Watchers,
    LargeValues,
    Follower,
    Reads,
    Semaphore,
    Limits,
}

/// What a case has to keep to. The term must not change in any.
#[derive(Clone, Copy, Debug, Default)]
struct Goal {
    p99: Option<Patience>,
    /// What the leader may need beyond what it had. MB.
    memory_mb: Option<u64>,
    within: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
enum Patience {
    Ms(u64),
    /// So many times the busy p99.
    Busy(u64),
}

impl Case {
    fn goal(self) -> Goal {
        let minute = Some(Duration::from_secs(60));
        let goal = |p99, memory_mb, within| Goal { p99, memory_mb: Some(memory_mb), within };
        match self {
            Self::Delete | Self::Transactions => goal(Some(Patience::Ms(100)), 64, None),
            Self::Listings | Self::Follower => goal(Some(Patience::Busy(3)), 64, minute),
            Self::Watchers | Self::LargeValues => goal(None, 128, None),
            Self::Reads => goal(Some(Patience::Busy(3)), 128, None),
            Self::Limits => goal(Some(Patience::Busy(2)), 64, minute),
            // Its preparation finds out how long it may take.
            Self::Semaphore => Goal::default(),
        }
    }
}

/// A cluster under work.
struct Stage {
    cluster: Cluster,
    config: Config,
    client: Client,
    leader: BrokerId,
    tally: Tally,
    /// Longest time for the work.
    limit: Duration,
}

/// What came of a case.
struct Outcome {
    case: Case,
    goal: Goal,
    done: u64,
    total: u64,
    took: Duration,
    terms: (u64, u64),
    waits: Histogram<u64>,
    busy: Histogram<u64>,
    /// Before, and at its peak. Bytes.
    memory: (u64, u64),
}

pub(super) async fn run(args: StandstillArgs) -> Result<(), Failure> {
    let mut interruptions = Interruptions::listen()?;
    tokio::select! {
        biased;
        interruption = interruptions.next() => Err(interruption.into()),
        done = run_all(&args) => done,
    }
}

async fn run_all(args: &StandstillArgs) -> Result<(), Failure> {
    let mut progress = Progress::new(args.cases.len());
    let mut table =
        Table::new(["case", "done", "took", "term", "p99", "longest", "busy p99", "memory, MB", "misses"]);
    for &case in &args.cases {
        progress.begin(case.name().as_str());
        let (tone, row) = match run_case(case, args, &progress).await {
            Ok(outcome) => outcome.row(),
            // The others can still be run.
            Err(failure @ Failure::Told { .. }) => {
                let mut row = [const { String::new() }; 9];
                (row[0], row[8]) = (case.name(), failure.to_string());
                (Tone::Bad, row)
            }
            Err(failure) => return Err(failure),
        };
        progress.end(&row.join("  "));
        table.row(tone, row);
    }
    progress.finish();
    output::tell(&table.text(1..8))
}

async fn run_case(case: Case, args: &StandstillArgs, progress: &Progress) -> Result<Outcome, Failure> {
    let place = place(args.dir.as_ref())?;
    let mut stage = Stage::begin(place.path(), args).await?;
    progress.begin(&format!("{}: it is prepared", case.name()));
    let mut goal = case.goal();
    if let Some(within) = case.prepare(&mut stage, args).await? {
        goal.within = Some(within);
    }
    progress.begin(&format!("{}: somebody writes beside threads that spin", case.name()));
    let busy = stage.busy(case.clients(), Duration::from_secs(args.busy_seconds)).await?;
    progress.begin(&case.name());
    let before = (stage.term().await, stage.memory()?);
    let bystander = Bystander::begin(&stage.config, stage.limit).await?;
    let (begun, mut peak) = (Instant::now(), before.1);
    let (process, tally) = (stage.process(), stage.tally.clone());
    let worked = {
        let mut work = std::pin::pin!(case.work(&mut stage, args));
        loop {
            tokio::select! {
                worked = &mut work => break worked,
                () = sleep(LOOK) => peak = peak.max(memory(process)?),
            }
        }
    };
    let took = begun.elapsed();
    let waits = bystander.end().await?;
    stage.cluster.check()?;
    if let Err(Failure::Told { text, .. }) = &worked {
        progress.news(&format!("{}: {text}", case.name()));
    }
    let terms = (before.0, stage.term().await);
    let total = case.total(args);
    Ok(Outcome { case, goal, done: tally.get(), total, took, terms, waits, busy, memory: (before.1, peak) })
}

impl Stage {
    async fn begin(dir: &std::path::Path, args: &StandstillArgs) -> Result<Self, Failure> {
        let mut cluster = Cluster::make(&dir.join("cluster"), &free_addresses(3)?)?;
        args.program.iter().for_each(|program| cluster.run_by(program));
        cluster.launch_all()?;
        let limit = Duration::from_secs(args.seconds);
        let config = Config { deadline: limit, ..Config::load(cluster.context())? };
        let client = connect(&mut cluster, &config).await?;
        let leader = wait_for_leader(&mut cluster, &client, &config).await?;
        Ok(Self { cluster, config, client, leader, tally: Tally::default(), limit })
    }

    /// The process of the broker that led at first.
    fn process(&self) -> Option<u32> {
        self.cluster.process(self.leader)
    }

    fn memory(&self) -> Result<u64, Failure> {
        memory(self.process())
    }

    /// The newest term that a broker knows, once there is a leader again.
    async fn term(&mut self) -> u64 {
        // Without a leader, the term still says something.
        let _nobody = wait_for_leader(&mut self.cluster, &self.client, &self.config).await;
        let rows = status::ask(&self.client, &self.config.brokers, ANSWER_TIMEOUT).await;
        rows.iter().filter_map(|row| row.term).max().unwrap_or(0)
    }

    /// How long a bystander waits beside so many threads that only spin.
    async fn busy(&self, threads: u64, length: Duration) -> Result<Histogram<u64>, Failure> {
        let bystander = Bystander::begin(&self.config, self.limit).await?;
        let until = Instant::now() + length;
        for _ in 0..threads {
            std::thread::spawn(move || while Instant::now() < until {});
        }
        tokio::time::sleep_until(until).await;
        bystander.end().await
    }
}

fn memory(process: Option<u32>) -> Result<u64, Failure> {
    Ok(Processes::read(process.as_slice())?.memory())
}

impl Outcome {
    fn p99(waits: &Histogram<u64>) -> Duration {
        Duration::from_micros(waits.value_at_quantile(0.99))
    }

    /// What misses its goal.
    fn misses(&self) -> Vec<&'static str> {
        let Self { goal, waits, busy, .. } = self;
        let patience = goal.p99.map_or(Duration::MAX, |patience| match patience {
            Patience::Ms(ms) => Duration::from_millis(ms),
            Patience::Busy(times) => Self::p99(busy) * u32::try_from(times).expect("a few"),
        });
        let grown = self.memory.1 - self.memory.0;
        [
            ("done", self.done < self.total),
            ("time", goal.within.is_some_and(|within| self.took > within)),
            ("term", self.terms.0 != self.terms.1),
            ("p99", Self::p99(waits) > patience),
            ("memory", goal.memory_mb.is_some_and(|most| grown > most * MB)),
        ]
        .into_iter()
        .filter_map(|(what, misses)| misses.then_some(what))
        .collect()
    }

    fn row(&self) -> (Tone, [String; 9]) {
        let misses = self.misses();
        let wait = |wait| time(micros(wait));
        let done = match self.done >= self.total {
            true => "all".to_owned(),
            false => format!("{} of {}", grouped(self.done), grouped(self.total)),
        };
        let row = [
            self.case.name(),
            done,
            wait(self.took),
            format!("{} > {}", self.terms.0, self.terms.1),
            wait(Self::p99(&self.waits)),
            time(self.waits.max()),
            wait(Self::p99(&self.busy)),
            format!("{} > {}", self.memory.0 / MB, self.memory.1 / MB),
            if misses.is_empty() { "-".to_owned() } else { misses.join(", ") },
        ];
        (if misses.is_empty() { Tone::Plain } else { Tone::Bad }, row)
    }
}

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
//! | `args.rs` | the flags |
//! | `work.rs` | the cases, and their cluster |
//! | `bystander.rs` | who writes beside them |

mod args;
mod bystander;
mod work;

use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::{Instant, sleep};

pub(super) use self::args::StandstillArgs;
use self::{
    args::{Case, MB},
    bystander::Bystander,
    work::Stage,
};
use super::{form::time, gauges::Processes, meter::micros, progress::Progress, target::place};
use sequor_cli_common::{exit::Failure, interruption::Interruptions, terminal::{output, table::{Table, Tone}, words::grouped}};

/// Pause between two looks at the memory of the leader.
const LOOK: Duration = Duration::from_millis(20);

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
    interruptions.during(run_all(&args)).await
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
    let busy = busy(&stage, case.clients(), Duration::from_secs(args.busy_seconds)).await?;
    progress.begin(&case.name());
    let before = (stage.term().await, memory(stage.process())?);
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

/// How long a bystander waits beside so many threads that only spin.
async fn busy(stage: &Stage, threads: u64, length: Duration) -> Result<Histogram<u64>, Failure> {
    let bystander = Bystander::begin(&stage.config, stage.limit).await?;
    let until = Instant::now() + length;
    for _ in 0..threads {
        std::thread::spawn(move || while Instant::now() < until {});
    }
    tokio::time::sleep_until(until).await;
    bystander.end().await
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

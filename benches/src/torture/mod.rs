//! `sequor-lab torture`: attacks real processes under load, and checks that every promise was kept.
//!
//! ```text
//!   writers, readers ─► relay ─► brokers: processes        nemesis: kills, stops, cuts, loses
//!        │                                                        │
//!        └───────────────► history, a file ◄──────────────────────┘ ─► checker ─► verdict
//!   disks of the stopped brokers ─┘
//! ```
//!
//! | file | noun |
//! |---|---|
//! | `faults.rs` | the faults, by name |
//! | `nemesis.rs` | the attacker: one fault after the other |
//! | `arena.rs` | the cluster under attack |
//! | `disks.rs` | disks that can lose their power, and be full |
//! | `writer.rs`, `content.rs` | the writers, and the records that they write |
//! | `reader.rs` | readers of the log, and requests for its end |
//! | `keeper.rs` | clients that write, read and watch keys |
//! | `attack.rs`, `progress.rs` | one run, and its progress |
//! | `allowance.rs`, `goal.rs` | how much is written between two faults, and when the run ends |
//! | `history.rs` | the file of all events |
//! | `survey.rs` | the content of each broker's disk at the end |
//! | `vigil.rs` | the wait for tasks that end by themselves |
//! | `footprint.rs` | files, threads and memory of a broker's process |
//! | `report.rs` | the report |
//!
//! One seed decides the faults, their order, and which datagrams are lost. But processes and machines keep their own
//! time: the same seed gives the same attack, not the same run. The simulator checks what must be the same every time.
//! The torture checks the parts that the simulator replaces: sockets, threads, files and the kernel.

mod allowance;
mod arena;
mod attack;
mod content;
mod disks;
mod faults;
mod footprint;
mod goal;
mod history;
mod keeper;
mod nemesis;
mod progress;
mod reader;
mod report;
mod survey;
mod vigil;
mod writer;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueHint;

use self::{
    attack::Attack,
    faults::{Chosen, Fault},
    goal::Goal,
    progress::complain,
    report::Report,
};
use sequor_cli::{
    command_line::global::{Global, Shape},
    exit::{Exit, Failure},
    interruption::Interruptions,
    local::place::Place,
    terminal::{output, visible::visible_path},
};

/// Name of the history in the directory of a run.
const HISTORY: &str = "history.ndjson";
/// Time, if nothing else is asked for.
const SECONDS: u64 = 60;
/// Records a second, if the load is not spread over kills.
const RATE: u64 = 10_000;
/// Most producers that can be asked for: each has a connection to a broker, and a thousand are allowed.
const PRODUCERS_MAX: u64 = 200;
/// Most records in a batch, on average.
const BATCH_MAX: u32 = 1_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers behind a relay that delays, loses, duplicates and reorders datagrams. Clients \
write and read through the library while faults happen one after the other, drawn from the seed. At the end, the \
command compares what clients were told, and what readers received, with the log on every broker's disk.

The run ends when it has reached all given limits of --seconds, --kills and --records. With both --kills and \
--records, the records are spread over the kills.

The faults:
  leader, broker, cluster   SIGKILL to the leader, to any broker, to all at once
  restart                   SIGTERM to a broker
  pause                     SIGSTOP to a broker, and SIGCONT later
  partition, one-way        brokers cannot reach each other; or in one direction only
  network                   delay, loss, duplication, reordering
  power                     power cut of one broker or of all, from copied images of their disks
  full                      the disk of the leader, or of all, is full for a while
  sync                      a sync of a broker fails

`power` and `full` need root and loop devices. `sync` needs strace and the right to trace. If a fault cannot happen \
on this machine, the command skips it, and the report says so. If none of the given faults can happen, the command \
ends with exit code 2.

Exit code 1: a promise was broken, or this machine prevented the run; the message says which. The directory with the \
history and all data is kept. 5: a broker ended by itself, did not stop cleanly, or holds too many open files, \
threads or memory; or the cluster did not recover after the last fault.

Examples:
  sequor-lab torture
  sequor-lab torture --seconds 600 --seed 7 --brokers 5 --history run.ndjson
  sequor-lab torture --faults all --seconds 300
  sequor-lab torture --faults leader --kills 1000 --records 10000000 --batch 9
  sequor-lab torture --check run.ndjson -o json")]
pub(crate) struct TortureArgs {
    /// Run until the leader was killed this often.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    kills: Option<u64>,

    /// Run until this number of records is acknowledged.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    records: Option<u64>,

    /// Shortest run, in seconds. Default: 60, if neither --kills nor --records is given.
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    seconds: Option<u64>,

    /// Seed of all random decisions. Default: a new one for each run.
    #[arg(long)]
    seed: Option<u64>,

    /// Faults, separated by commas, or `all`. Default: all faults that need neither root nor a tool.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = Fault::parse)]
    faults: Vec<Chosen>,

    /// Number of brokers: 3 or 5.
    #[arg(long, default_value = "3", value_parser = brokers)]
    brokers: usize,

    /// Number of simultaneous producers.
    #[arg(long, default_value = "4", value_parser = clap::value_parser!(u64).range(1..=PRODUCERS_MAX))]
    producers: u64,

    /// Average number of records in a batch.
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u32).range(1..=i64::from(BATCH_MAX)))]
    batch: u32,

    /// Batches in flight for each producer.
    #[arg(long, default_value = "16", value_parser = clap::value_parser!(u64).range(1..=128))]
    in_flight: u64,

    /// Maximum number of records a second. With both --kills and --records, it does not apply.
    #[arg(long, default_value_t = RATE, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: u64,

    /// Write the history to this file, and keep it.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    history: Option<PathBuf>,

    /// Create the cluster and the history in this directory, and keep both.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    keep: Option<PathBuf>,

    /// Only check the history of an earlier run.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath,
          conflicts_with_all = ["kills", "records", "seconds", "seed", "faults", "history", "keep"])]
    check: Option<PathBuf>,

    /// How to print the report.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

pub(crate) async fn run(args: TortureArgs, global: &Global) -> Result<(), Failure> {
    if let Some(path) = &args.check {
        let verdict = history::check(path)?;
        return tell(&Report::new(None, &verdict), args.output);
    }
    if args.kills.is_some() && !asked(&args.faults).contains(&Fault::Leader) {
        return Err(Exit::Usage.because("--kills counts the fault `leader`: name it in --faults too"));
    }
    let mut interruptions = Interruptions::listen()?;
    // `select!` drops an unfinished run, which stops and removes its cluster.
    tokio::select! {
        biased;
        interruption = interruptions.next() => Err(interruption.into()),
        played = play(args, global) => played,
    }
}

fn tell(report: &Report<'_>, shape: Shape) -> Result<(), Failure> {
    output::tell(&match shape {
        Shape::Table => report.text(),
        Shape::Json => report.json(),
    })?;
    report.verdict()
}

async fn play(args: TortureArgs, global: &Global) -> Result<(), Failure> {
    let (faults, skipped) = chosen(&args.faults);
    if faults.is_empty() {
        let each: Vec<_> = skipped.iter().map(|(fault, why)| format!("`{fault}`: {why}")).collect();
        return Err(Exit::Usage.because(format!(
            "nothing would go wrong, as none of the faults of --faults can be had here ({}): provide that, or name another \
             fault",
            each.join("; ")
        )));
    }
    let place = Place::new(args.keep.clone(), "sequor-torture-")?;
    let path = args.history.clone().unwrap_or_else(|| place.path().join(HISTORY));
    let outcome = match Attack::prepare(&args, global, (faults, skipped), &place, &path).await {
        Ok(attack) => play_and_judge(attack, &path, args.output).await,
        Err(failure) => Err(failure),
    };
    if outcome.is_err() {
        let dir = place.keep();
        let history = match path.exists() {
            true => format!(", and its history {}", visible_path(&path)),
            false => String::new(),
        };
        complain(&format!("kept: {}{history}", visible_path(&dir)));
    }
    outcome
}

async fn play_and_judge(attack: Attack, history: &Path, shape: Shape) -> Result<(), Failure> {
    match attack.play().await {
        Ok(done) => tell(&Report::new(Some(&done), &history::check(history)?), shape),
        Err(failure) => {
            tell_contradiction(history);
            Err(failure)
        }
    }
}

/// If a run fails, the history may also show a broken promise, which matters more.
fn tell_contradiction(history: &Path) {
    // Without a history, the failure itself is all there is to report.
    if let Ok(Some(violation)) = history::contradiction(history) {
        complain(&format!("a promise was broken before it ended: {violation}"));
    }
}

/// The given faults.
fn asked(faults: &[Chosen]) -> Vec<Fault> {
    let mut asked: Vec<_> = faults.iter().flat_map(|chosen| chosen.0.iter().copied()).collect();
    if faults.is_empty() {
        asked.extend(Fault::USUAL);
    }
    asked.sort_unstable();
    asked.dedup();
    asked
}

/// The given faults that can happen here, and the reasons against the others. Trying them takes a moment.
fn chosen(faults: &[Chosen]) -> (Vec<Fault>, BTreeMap<String, String>) {
    let mut wanted = asked(faults);
    let missing = wanted.iter().filter_map(|fault| Some((*fault, fault.missing()?)));
    let skipped: BTreeMap<_, _> = missing.collect();
    wanted.retain(|fault| !skipped.contains_key(fault));
    (wanted, skipped.into_iter().map(|(fault, why)| (fault.to_string(), why)).collect())
}

fn wanted(args: &TortureArgs) -> Goal {
    let else_seconds = (args.kills.is_none() && args.records.is_none()).then_some(SECONDS);
    let time = args.seconds.or(else_seconds).map(Duration::from_secs);
    Goal { time, kills: args.kills, records: args.records }
}

fn brokers(text: &str) -> Result<usize, String> {
    match text {
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("it is 3 or 5".to_owned()),
    }
}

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
//! | `args.rs`, `faults.rs` | the flags; the faults, by name |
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
mod args;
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

use std::{collections::BTreeMap, path::Path};

pub(crate) use self::args::TortureArgs;
use self::{
    attack::Attack,
    faults::{Chosen, Fault},
    progress::complain,
    report::Report,
};
use sequor_cli_common::{global::{Global, Shape}, exit::{Exit, Failure}, interruption::Interruptions, terminal::{output, visible::visible_path}};
use sequor_cli::local::place::Place;

/// Name of the history in the directory of a run.
const HISTORY: &str = "history.ndjson";

pub(crate) async fn run(args: TortureArgs, global: &Global) -> Result<(), Failure> {
    if let Some(path) = &args.check {
        let verdict = history::check(path)?;
        return tell(&Report::new(None, &verdict), args.output);
    }
    if args.kills.is_some() && !asked(&args.faults).contains(&Fault::Leader) {
        return Err(Exit::Usage.because("--kills counts the fault `leader`: name it in --faults too"));
    }
    let mut interruptions = Interruptions::listen()?;
    // A signal drops an unfinished run, which stops and removes its cluster.
    interruptions.during(play(args, global)).await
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

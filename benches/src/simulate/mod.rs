//! `sequor-lab simulate`: runs whole clusters in virtual time, injects faults from seeds, and checks every promise.
//!
//! Seeds are independent of each other, so each processor takes the next one as soon as it has finished the last. The
//! first seed that breaks a promise ends the run. The command then removes faults from it as long as it still breaks a
//! promise, and prints the remaining ones.

mod crew;
mod report;

use std::{
    io::{self, IsTerminal as _},
    num::NonZeroUsize,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Instant,
};

use clap::{ValueEnum, builder::RangedU64ValueParser};
use indicatif::{ProgressBar, ProgressStyle};
use sequor_broker::sim::{self, Violation};
use tokio::task::{self, JoinError};

use self::{
    crew::Ended,
    report::{Broken, Report},
};
use sequor_cli_common::{global::{Shape, number}, exit::{Exit, Failure}, interruption::{Interruption, Interruptions}, terminal::output};

/// A run of at least this many seeds must reach every expected state.
const SEEDS_THAT_REACH_ALL: u64 = 300;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
For a failure, the command prints the seed and the smallest set of its faults that still causes one. With the same \
build of the program, a seed gives the same run on every machine.

Ctrl-C and SIGTERM end the run early. The command then prints the results so far, and the number of seeds.

Exit code 1: a promise was broken, or a run of 1,000 seeds or more did not reach every expected state.

Examples:
  sequor-lab simulate                          a thousand seeds
  sequor-lab simulate --seeds 100000 --start 1000000
  sequor-lab simulate --profile loss           disks that lose a file or bring an old one back
  sequor-lab simulate --replay 4711            one seed, with its faults and results
  sequor-lab simulate --seeds 20000 -o json | jq .reached")]
pub(crate) struct SimulateArgs {
    /// Number of seeds to run.
    #[arg(long, default_value = "1000", value_parser = RangedU64ValueParser::<u64>::new().range(1..), value_name = "N")]
    seeds: u64,
    /// The first seed. The others follow it.
    #[arg(long, default_value = "0", value_parser = number, value_name = "SEED")]
    start: u64,
    /// Which faults can happen.
    #[arg(long, default_value = "swarm", value_name = "PROFILE")]
    profile: Profile,
    /// Run only this seed, and print its faults.
    #[arg(long, value_parser = number, value_name = "SEED", conflicts_with_all = ["seeds", "start"])]
    replay: Option<u64>,
    /// Number of seeds to run in parallel. Default: one for each processor.
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Do not search for the smallest set of faults that breaks a promise. The search runs the seed about a hundred
    /// times.
    #[arg(long)]
    no_shrink: bool,
    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// Which faults can happen in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Profile {
    /// A random subset of all faults except those of `loss`.
    Swarm,
    /// One broker loses files, or gets older versions of them back. The brokers must notice every loss that can be
    /// noticed.
    Loss,
    /// Brokers join, leave and replace others, with all faults of `swarm` that leave their disks whole.
    Members,
    /// Processors are slow and shared, and clients ask for much at once. Nobody may be elected for that.
    Busy,
    /// One client also sends requests at the documented limits, with all faults of `swarm`.
    Limits,
    /// No faults.
    Quiet,
}

impl From<Profile> for sim::Profile {
    fn from(profile: Profile) -> Self {
        match profile {
            Profile::Swarm => Self::Swarm,
            Profile::Loss => Self::Loss,
            Profile::Members => Self::Members,
            Profile::Busy => Self::Busy,
            Profile::Limits => Self::Limits,
            Profile::Quiet => Self::Quiet,
        }
    }
}

/// The command that runs a seed again. `tools/hunt` looks for its beginning.
fn replay(seed: u64, profile: Profile) -> String {
    let profile = match profile {
        Profile::Swarm => "",
        Profile::Loss => " --profile loss",
        Profile::Members => " --profile members",
        Profile::Busy => " --profile busy",
        Profile::Limits => " --profile limits",
        Profile::Quiet => " --profile quiet",
    };
    format!("sequor-lab simulate --replay {seed}{profile}")
}

fn breaks(seed: u64, profile: Profile, what: &str) -> String {
    format!("seed {seed} breaks a promise: {what}; `{}` shows it again", replay(seed, profile))
}

pub(crate) async fn run(args: SimulateArgs) -> Result<(), Failure> {
    let profile: sim::Profile = args.profile.into();
    let (start, seeds) = args.replay.map_or((args.start, args.seeds), |seed| (seed, 1));
    let end = start.checked_add(seeds).ok_or_else(|| {
        Exit::Usage
            .because(format!("seeds go up to {}: {seeds} of them from {start} on are too many", u64::MAX - 1))
    })?;
    let threads = args.threads.or_else(|| thread::available_parallelism().ok()).unwrap_or(NonZeroUsize::MIN);
    let mut interruptions = Interruptions::listen()?;
    let bar = progress(seeds);
    let begun = Instant::now();
    let (Ended { total, done, broken }, interruption) =
        play(start..end, profile, threads, &bar, &mut interruptions).await?;
    let took = begun.elapsed();
    bar.finish_and_clear();
    let broken = match broken {
        // The user who interrupts the run does not want to wait for a hundred more runs.
        Some((seed, violation)) if args.no_shrink || interruption.is_some() => {
            Some(Broken::whole(seed, profile, &violation))
        }
        Some((seed, violation)) => Some(shrink(seed, profile, violation, &mut interruptions).await),
        None => None,
    };
    let script = args.replay.map(|seed| sim::script(seed, profile).lines().collect());
    let report = Report { start, profile, done, took, total, script, broken };
    output::tell(&match args.output {
        Shape::Table => report.table(),
        Shape::Json => report.json(),
    })?;
    if let Some(Broken { seed, what, .. }) = report.broken {
        return Err(Exit::Error.because(breaks(seed, args.profile, &what)));
    }
    let missing: Vec<_> = report.total.reached.missing(profile).collect();
    if done >= SEEDS_THAT_REACH_ALL && !missing.is_empty() {
        return Err(Exit::Error.because(format!(
            "in {done} seeds never met: {}; the simulator no longer attacks what it should",
            missing.join(", ")
        )));
    }
    Ok(interruption.map_or(Ok(()), Err)?)
}

/// Runs the seeds until a signal arrives. After a second signal, it no longer waits for the seeds that have begun.
async fn play(
    seeds: Range<u64>,
    profile: sim::Profile,
    threads: NonZeroUsize,
    bar: &ProgressBar,
    interruptions: &mut Interruptions,
) -> Result<(Ended, Option<Interruption>), Interruption> {
    let stop = Arc::new(AtomicBool::new(false));
    let mut running = task::spawn_blocking({
        let (bar, stop) = (bar.clone(), Arc::clone(&stop));
        move || crew::run(seeds, profile, threads, &bar, &stop)
    });
    let ended = |ended: Result<_, JoinError>| ended.expect("a seed that panics is one that breaks a promise");
    tokio::select! {
        all = &mut running => Ok((ended(all), None)),
        interruption = interruptions.next() => {
            stop.store(true, Ordering::Relaxed);
            tokio::select! {
                some = running => Ok((ended(some), Some(interruption))),
                again = interruptions.next() => Err(again),
            }
        }
    }
}

/// The smallest set of faults that breaks a promise in this seed, or all of its faults if a signal interrupts the
/// search.
async fn shrink(
    seed: u64,
    profile: sim::Profile,
    violation: Violation,
    interruptions: &mut Interruptions,
) -> Broken {
    let whole = Broken::whole(seed, profile, &violation);
    tokio::select! {
        shrunk = task::spawn_blocking(move || Broken::shrunk(seed, profile, &violation)) => shrunk.unwrap_or(whole),
        _ = interruptions.next() => whole,
    }
}

fn progress(seeds: u64) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let template = "{bar:30} {human_pos} of {human_len} seeds, {per_sec}, {eta} left";
    let style = ProgressStyle::with_template(template).expect("the template is sound");
    ProgressBar::new(seeds).with_style(style)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{Cli, Command};

    #[test]
    fn a_broken_promise_names_the_command_that_shows_it_again() {
        for profile in Profile::value_variants() {
            let said = breaks(4711, *profile, "a lost; b");
            // As `tools/hunt` takes it apart.
            let (what, hint) = said.rsplit_once("; `").unwrap();
            assert_eq!(what, "seed 4711 breaks a promise: a lost; b");
            let (command, _) = hint.split_once('`').unwrap();
            let Command::Simulate(again) = Cli::try_parse_from(command.split(' ')).unwrap().command else {
                panic!("{command}");
            };
            assert_eq!((again.replay, again.profile), (Some(4711), *profile), "{command}");
        }
    }
}

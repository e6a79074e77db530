//! `sequor-lab simulate`: deterministic simulation of whole clusters, with faults derived from seeds and a check of
//! every guarantee.
//!
//! Seeds are independent, so each worker thread takes the next one as soon as it has finished the last. The first seed
//! that violates a guarantee ends the run. The command then shrinks that seed by removing faults as long as it still
//! fails, and prints the remaining faults.

mod report;
mod worker_threads;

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
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::{OutputFormat, parse_number},
    signals::{ShutdownSignal, ShutdownSignalListener},
    terminal::buffered_stdout,
};
use sequor_sim::InvariantViolation;
use tokio::task::{self, JoinError};

use self::{
    report::{FailingSeed, SimulationReport},
    worker_threads::SeedResults,
};

/// Minimum number of seeds from which a run must cover every expected state.
const FULL_COVERAGE_SEEDS: u64 = 300;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
On a failure, the command prints the seed and the smallest set of its faults that still causes one. With the same \
build, a seed reproduces the same run on every machine.

Ctrl-C and SIGTERM end the run early. The command then prints the results so far, and the number of seeds.

Exit code 1: a guarantee was violated, or a run of 300 seeds or more did not reach every expected state.

Examples:
  sequor-lab simulate                          a thousand seeds
  sequor-lab simulate --seeds 100000 --start 1000000
  sequor-lab simulate --profile loss           disks that lose a file or revert it to an old version
  sequor-lab simulate --replay 4711            one seed, with its faults and results
  sequor-lab simulate --seeds 20000 -o json | jq .reached")]
pub(crate) struct SimulateArgs {
    /// Number of seeds to run.
    #[arg(long, default_value = "1000", value_parser = RangedU64ValueParser::<u64>::new().range(1..), value_name = "N")]
    seeds: u64,
    /// The first seed. The others are consecutive.
    #[arg(long, default_value = "0", value_parser = parse_number, value_name = "SEED")]
    start: u64,
    /// The fault profile, which selects the faults that can be injected.
    #[arg(long, default_value = "swarm", value_name = "PROFILE")]
    profile: FaultProfileArg,
    /// Run only this seed, and print its faults.
    #[arg(long, value_parser = parse_number, value_name = "SEED", conflicts_with_all = ["seeds", "start"])]
    replay: Option<u64>,
    /// Number of seeds to run in parallel. Default: one for each processor.
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Do not shrink a failing seed to its smallest set of faults. Shrinking runs the seed about a hundred times.
    #[arg(long)]
    no_shrink: bool,
    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// A fault profile: the kinds of faults that a simulation can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FaultProfileArg {
    /// A random subset of all faults except those of `loss`.
    Swarm,
    /// One broker loses files, or has them reverted to older versions. The brokers must detect every detectable loss.
    Loss,
    /// Brokers join, leave and replace others, with all faults of `swarm` that leave their disks intact.
    Members,
    /// CPUs are slow and shared, and clients send expensive requests. No election may result.
    Busy,
    /// One client also sends requests at the documented limits, with all faults of `swarm`.
    Limits,
    /// One client imports bulk data over slow links, and a follower catches up. Small writes must stay fast.
    Narrow,
    /// The import and the links of `narrow`, with short queues, reordering and all faults of `swarm`.
    Congested,
    /// Short runs with many staged transactions, trims and restores, and all faults of `swarm`.
    Transactions,
    /// Short runs on volumes that the retained records can fill, and all faults of `swarm`.
    Space,
    /// No faults.
    Quiet,
}

impl From<FaultProfileArg> for sequor_sim::FaultProfile {
    fn from(profile: FaultProfileArg) -> Self {
        match profile {
            FaultProfileArg::Swarm => Self::Swarm,
            FaultProfileArg::Loss => Self::Loss,
            FaultProfileArg::Members => Self::Members,
            FaultProfileArg::Busy => Self::Busy,
            FaultProfileArg::Limits => Self::Limits,
            FaultProfileArg::Narrow => Self::Narrow,
            FaultProfileArg::Congested => Self::Congested,
            FaultProfileArg::Transactions => Self::Transactions,
            FaultProfileArg::Space => Self::Space,
            FaultProfileArg::Quiet => Self::Quiet,
        }
    }
}

/// Returns the command that replays a seed. `tools/scripts/hunt.sh` depends on how this command starts.
fn replay_command(seed: u64, profile: FaultProfileArg) -> String {
    let profile = match profile {
        FaultProfileArg::Swarm => "",
        FaultProfileArg::Loss => " --profile loss",
        FaultProfileArg::Members => " --profile members",
        FaultProfileArg::Busy => " --profile busy",
        FaultProfileArg::Limits => " --profile limits",
        FaultProfileArg::Narrow => " --profile narrow",
        FaultProfileArg::Congested => " --profile congested",
        FaultProfileArg::Transactions => " --profile transactions",
        FaultProfileArg::Space => " --profile space",
        FaultProfileArg::Quiet => " --profile quiet",
    };
    format!("sequor-lab simulate --replay {seed}{profile}")
}

fn violation_message(seed: u64, profile: FaultProfileArg, what: &str) -> String {
    format!("seed {seed} violates a guarantee: {what}; `{}` reproduces it", replay_command(seed, profile))
}

pub(crate) async fn run(args: SimulateArgs) -> Result<(), CliError> {
    let profile: sequor_sim::FaultProfile = args.profile.into();
    let (first_seed, seeds) = args.replay.map_or((args.start, args.seeds), |seed| (seed, 1));
    let end = first_seed.checked_add(seeds).ok_or_else(|| {
        CliExitCode::Usage.with_message(format!(
            "the seed range overflows: {seeds} seeds starting at {first_seed} are too many, because seeds go up \
             to {}",
            u64::MAX - 1
        ))
    })?;

    let threads = args.threads.or_else(|| thread::available_parallelism().ok()).unwrap_or(NonZeroUsize::MIN);
    let mut signals = ShutdownSignalListener::listen()?;
    let bar = new_progress_bar(seeds);
    let started = Instant::now();
    let (
        SeedResults { combined_summary, passed_seed_count: done, lowest_failing_seed: failure },
        interruption,
    ) = run_seeds(first_seed..end, profile, threads, &bar, &mut signals).await?;
    let elapsed = started.elapsed();
    bar.finish_and_clear();

    let failure = match failure {
        // Skip shrinking if it is disabled, or if the user has stopped the run with a signal.
        Some((seed, violation)) if args.no_shrink || interruption.is_some() => {
            Some(FailingSeed::with_all_faults(seed, profile, &violation))
        }
        Some((seed, violation)) => Some(shrink_faults(seed, profile, violation, &mut signals).await),
        None => None,
    };

    let script = args.replay.map(|seed| sequor_sim::fault_schedule(seed, profile).display_lines().collect());
    let report = SimulationReport {
        first_seed,
        profile,
        passed_seed_count: done,
        elapsed,
        combined_summary,
        fault_schedule: script,
        failure,
    };

    buffered_stdout::print_best_effort(&match args.output {
        OutputFormat::Table => report.to_table(),
        OutputFormat::Json => report.to_json(),
    })?;
    if let Some(FailingSeed { seed, violation: what, .. }) = report.failure {
        return Err(CliExitCode::Error.with_message(violation_message(seed, args.profile, &what)));
    }

    let missing: Vec<_> = report.combined_summary.coverage.unreached_required_states(profile).collect();
    if done >= FULL_COVERAGE_SEEDS && !missing.is_empty() {
        return Err(CliExitCode::Error.with_message(format!(
            "the simulator has lost coverage: {done} seeds never reached these states: {}",
            missing.join(", ")
        )));
    }
    Ok(interruption.map_or(Ok(()), Err)?)
}

/// Runs the seeds until they are done or a signal arrives. After a second signal, returns without waiting for the seeds
/// in progress.
async fn run_seeds(
    seeds: Range<u64>,
    profile: sequor_sim::FaultProfile,
    threads: NonZeroUsize,
    bar: &ProgressBar,
    signals: &mut ShutdownSignalListener,
) -> Result<(SeedResults, Option<ShutdownSignal>), ShutdownSignal> {
    let stop = Arc::new(AtomicBool::new(false));
    let mut running = task::spawn_blocking({
        let bar = bar.clone();
        let stop = Arc::clone(&stop);
        move || worker_threads::run(seeds, profile, threads, &bar, &stop)
    });
    let ended =
        |ended: Result<_, JoinError>| ended.expect("a panic in a seed is caught and reported as a violation");

    tokio::select! {
        all = &mut running => Ok((ended(all), None)),
        interruption = signals.next() => {
            stop.store(true, Ordering::Relaxed);
            tokio::select! {
                some = running => Ok((ended(some), Some(interruption))),
                again = signals.next() => Err(again),
            }
        }
    }
}

/// Returns the smallest set of the seed's faults that still violates a guarantee, or all of its faults if a signal
/// interrupts the search.
async fn shrink_faults(
    seed: u64,
    profile: sequor_sim::FaultProfile,
    violation: InvariantViolation,
    signals: &mut ShutdownSignalListener,
) -> FailingSeed {
    let unshrunk = FailingSeed::with_all_faults(seed, profile, &violation);
    tokio::select! {
        shrunk = task::spawn_blocking(move || FailingSeed::with_minimized_faults(seed, profile, &violation)) => {
            shrunk.unwrap_or(unshrunk)
        }
        _ = signals.next() => unshrunk,
    }
}

fn new_progress_bar(seeds: u64) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let template = "{bar:30} {human_pos} of {human_len} seeds, {per_sec}, {eta} left";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(seeds).with_style(style)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{Cli, Command};

    #[test]
    fn violation_message_contains_a_valid_replay_command() {
        for profile in FaultProfileArg::value_variants() {
            let message = violation_message(4711, *profile, "a lost; b");
            // Split the message the way `tools/scripts/hunt.sh` does.
            let (what, hint) = message.rsplit_once("; `").unwrap();
            assert_eq!(what, "seed 4711 violates a guarantee: a lost; b");
            let (command, _) = hint.split_once('`').unwrap();
            let Command::Simulate(again) = Cli::try_parse_from(command.split(' ')).unwrap().command else {
                panic!("{command}");
            };
            assert_eq!((again.replay, again.profile), (Some(4711), *profile), "{command}");
        }
    }
}

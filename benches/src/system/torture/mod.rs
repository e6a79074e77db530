//! `sequor-lab torture`: a chaos test that injects faults into real processes under load, and checks every guarantee.
//!
//! ```text
//!   writers, readers ─► proxy ─► broker processes          nemesis: kills, pauses, partitions, packet loss
//!        │                                                        │
//!        └───────────────► history file ◄─────────────────────────┘ ─► checker ─► report
//!   disks of the stopped brokers ─┘
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `args.rs`, `fault_kinds.rs` | the flags; the kinds of faults |
//! | `nemesis.rs` | the nemesis, which injects one fault at a time |
//! | `cluster.rs` | the cluster under test |
//! | `disk_images.rs` | disks that can fill up |
//! | `writer_workload.rs`, `record_generator.rs` | the writers, and the records that they write |
//! | `reader_workload.rs` | readers of the log and of its end offset |
//! | `kv_workload.rs` | clients that write, read and watch keys |
//! | `runner.rs`, `progress_bar.rs` | one run, and its progress output |
//! | `rate_limit.rs`, `stop_conditions.rs` | the write rate limit, and the conditions that end the run |
//! | `history.rs` | the file that records all events |
//! | `log_scan.rs` | reads each broker's log from disk at the end |
//! | `wait_for_clients.rs` | waits for the clients to finish |
//! | `leak_detection.rs` | leak checks on a broker's files, threads and memory |
//! | `report.rs` | the report |
//!
//! One seed determines the faults, their order, and which datagrams are lost. Real processes are not deterministic,
//! though: the same seed gives the same faults, but not the same run. The deterministic simulation gives reproducible
//! runs, and the chaos test covers the parts that the simulation replaces: sockets, threads, files and the kernel.

mod args;
mod cluster;
mod disk_images;
mod fault_kinds;
mod history;
mod kv_workload;
mod leak_detection;
mod log_scan;
mod nemesis;
mod progress_bar;
mod rate_limit;
mod reader_workload;
mod record_generator;
mod report;
mod runner;
mod stop_conditions;
mod wait_for_clients;
mod writer_workload;

use std::{collections::BTreeMap, path::Path};

use sequor_cli::local_cluster::work_dir::WorkDir;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat},
    signals::ShutdownSignalListener,
    terminal::{buffered_stdout, sanitize::sanitize_path},
};

pub(crate) use self::args::TortureArgs;
use self::{
    fault_kinds::{Fault, FaultSelection},
    progress_bar::print_line,
    report::ChaosTestReport,
    runner::ChaosTest,
};

/// File name of the history in the run's directory.
const HISTORY: &str = "history.ndjson";

pub(crate) async fn run(args: TortureArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let Some(path) = &args.check {
        let verdict = history::check(path)?;
        return print_report(&ChaosTestReport::new(None, &verdict), args.output);
    }
    if args.kills.is_some() && !requested_faults(&args.faults).contains(&Fault::Leader) {
        return Err(CliExitCode::Usage.with_message("--kills needs the fault `leader`: add it to --faults"));
    }

    let mut signals = ShutdownSignalListener::listen()?;
    // A signal drops an unfinished run, which stops and removes its cluster.
    signals.run_until_signal(run_test(args, global)).await
}

fn print_report(report: &ChaosTestReport<'_>, format: OutputFormat) -> Result<(), CliError> {
    buffered_stdout::print_best_effort(&match format {
        OutputFormat::Table => report.to_text(),
        OutputFormat::Json => report.to_json(),
    })?;
    report.to_exit_result()
}

async fn run_test(args: TortureArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let (faults, skipped) = split_faults_by_availability(&args.faults);
    if faults.is_empty() {
        let each: Vec<_> = skipped.iter().map(|(fault, reason)| format!("`{fault}`: {reason}")).collect();
        return Err(CliExitCode::Usage.with_message(format!(
            "none of the faults in --faults is available on this machine ({}): meet the requirement, or choose \
             another fault",
            each.join("; ")
        )));
    }

    let work_dir = WorkDir::new(args.keep.clone(), "sequor-torture-")?;
    let path = args.history.clone().unwrap_or_else(|| work_dir.path().join(HISTORY));
    let outcome = match ChaosTest::prepare(&args, global, (faults, skipped), &work_dir, &path).await {
        Ok(test) => run_and_check(test, &path, args.output).await,
        Err(failure) => Err(failure),
    };
    if outcome.is_err() {
        let dir = work_dir.keep();
        let history =
            if path.exists() { format!(", and its history {}", sanitize_path(&path)) } else { String::new() };
        print_line(&format!("kept: {}{history}", sanitize_path(&dir)));
    }
    outcome
}

async fn run_and_check(test: ChaosTest, history: &Path, format: OutputFormat) -> Result<(), CliError> {
    match test.run().await {
        Ok(summary) => print_report(&ChaosTestReport::new(Some(&summary), &history::check(history)?), format),
        Err(failure) => {
            report_aborted_run_violation(history);
            Err(failure)
        }
    }
}

/// Reports any violation in the history of a run that failed early. A violation matters more than the run's own error.
fn report_aborted_run_violation(history: &Path) {
    // If there is no history, only the failure itself is reported.
    if let Ok(Some(violation)) = history::find_first_violation(history) {
        print_line(&format!("a guarantee was violated before the run failed: {violation}"));
    }
}

/// Returns the faults that the flags request, or the defaults, without duplicates.
fn requested_faults(faults: &[FaultSelection]) -> Vec<Fault> {
    let mut requested: Vec<_> = faults.iter().flat_map(|chosen| chosen.0.iter().copied()).collect();
    if faults.is_empty() {
        requested.extend(Fault::DEFAULTS);
    }
    requested.sort_unstable();
    requested.dedup();
    requested
}

/// Splits the requested faults into those available on this machine and those that are skipped, with reasons. Probing
/// takes a moment.
fn split_faults_by_availability(faults: &[FaultSelection]) -> (Vec<Fault>, BTreeMap<String, String>) {
    let mut wanted = requested_faults(faults);
    let missing = wanted.iter().filter_map(|fault| Some((*fault, fault.unavailable_reason()?)));
    let skipped: BTreeMap<_, _> = missing.collect();
    wanted.retain(|fault| !skipped.contains_key(fault));
    (wanted, skipped.into_iter().map(|(fault, reason)| (fault.to_string(), reason)).collect())
}

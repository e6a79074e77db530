//! `sequor quickstart`: appends a file to a temporary cluster, injects the failures that sequor must survive, and
//! checks the result.
//!
//! | file | contents |
//! |---|---|
//! | `input_file.rs` | the input file |
//! | `scenario.rs` | the steps and the injected failures |
//! | `report.rs` | prints progress and tracks the checks |
//! | `next_steps.rs` | suggests commands to try afterwards |
//!
//! It measures no throughput, because the README runs it in a debug build.
//!
//! The exit code is 0, and the last line says *exactly once*, only if every check passed.

mod input_file;
mod next_steps;
mod report;
mod scenario;

use std::path::PathBuf;

use sequor_cli_common::{
    exit_codes::CliError,
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
    terminal::{buffered_stdout, humanize::format_count_with_noun, sanitize::sanitize},
};
use sequor_client::Config;

use self::{
    input_file::InputFile,
    report::QuickstartReport,
    scenario::{LINES_MIN, Scenario},
};
use crate::local_cluster::{bench::progress_bar, cluster::LocalCluster, work_dir::WorkDir};

/// Number of brokers: the smallest cluster that tolerates one failure.
const BROKER_COUNT: usize = 3;
/// Says how to measure the throughput, which depends on the build.
const BENCH_ADVICE: &str = if cfg!(debug_assertions) {
    "\nThese times are those of a debug build. `cargo run --release -p sequor -- bench` measures sequor's speed.\n"
} else {
    "\n`sequor bench` measures the throughput by batch size.\n"
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The cluster lives in a temporary directory, which is removed at the end. Set TMPDIR to choose the disk. Ctrl-C (exit \
code 130), SIGTERM (143) and SIGHUP (129) remove it, too.

Examples:
  sequor quickstart
  sequor quickstart /var/log/syslog --keep ./kept")]
pub(crate) struct QuickstartArgs {
    /// The file to append, with at least 50 lines. Default: a file that comes with sequor.
    file: Option<PathBuf>,

    /// Create the cluster in this directory, and keep it.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

pub(crate) async fn run(args: QuickstartArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut interruptions = ShutdownSignalListener::listen()?;
    // A signal cancels the scenario. Dropping its future stops and removes the cluster.
    interruptions.run_until_signal(run_demo(args, global)).await
}

async fn run_demo(args: QuickstartArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let input = InputFile::read(args.file.as_deref(), LINES_MIN).await?;
    let work_dir = WorkDir::new(args.keep.clone(), "sequor-quickstart-")?;
    let mut cluster = LocalCluster::start(work_dir.path(), BROKER_COUNT)?;
    let mut config = Config::load(cluster.context_path())?;
    // The brokers have just been started, and may not be listening yet.
    let request_timeout = global.request_timeout.get()?;
    config.request_timeout = request_timeout;
    config.unreachable_timeout = request_timeout;

    let mut report = QuickstartReport::default();
    let lines = format_count_with_noun(input.lines.len() as u64, "line");
    let bytes = format_count_with_noun(input.bytes.len() as u64, "byte");
    buffered_stdout::print_best_effort(&format!(
        "sequor quickstart: {}, {lines}, {bytes}\n\n",
        sanitize(&input.display_name)
    ))?;
    let progress = progress_bar("{bar:40} {human_pos} of {human_len} lines");
    Scenario {
        cluster: &mut cluster,
        config: &config,
        input: &input,
        report: &mut report,
        progress: &progress,
    }
    .run()
    .await?;

    buffered_stdout::print_best_effort(BENCH_ADVICE)?;
    buffered_stdout::print_best_effort(&next_steps::suggested_commands(&work_dir, global.context.is_some()))?;
    let held = report.ensure_all_passed()?;
    buffered_stdout::print_best_effort(&format!("\nexactly once: {lines}, and all {held} checks passed\n"))
}

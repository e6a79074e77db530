//! `sequor-lab growth`: measures how costs grow with the number of clients, names and idle days.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | the options, and the order of the measurements |
//! | `rows.rs` | the rows of the result: their sizes, units and targets |
//! | `loads/` | the load of each row |
//! | `measured_cluster.rs`, `cpu_meter.rs` | the brokers of one measurement, and their CPU time |
//! | `etcd_servers.rs`, `etcd_client.rs` | the servers of etcd's API, and a gRPC client for them |
//! | `report.rs` | the tables and the charts |
//!
//! A *point* is one row at one size. Each point gets a new cluster and its own `sequor-lab growth --point` process,
//! which prints one JSON number. A baseline build therefore uses its own client library and wire protocol. The hidden
//! options are the interface between two builds, so keep them compatible.

mod cpu_meter;
mod etcd_client;
mod etcd_servers;
mod loads;
mod measured_cluster;
mod report;
mod rows;

use std::{
    env,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use clap::ValueEnum as _;
use sequor_cli::{
    bench_report::{self, host_info::HostInfo},
    local_cluster::work_dir::WorkDir,
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    global_flags::{GlobalArgs, OutputFormat, parse_duration},
    process_lifecycle::print_progress,
    signals::ShutdownSignalListener,
    terminal::{buffered_stdout, humanize::format_number},
};
use tokio::{io, process::Command};

use self::{
    loads::PointSettings,
    report::GrowthReport,
    rows::{Point, Row, RowResult, Target},
};

/// The smaller sizes of `idle-leases` only shape its curve, so they get this fraction of the idle time.
const SMALLER_SIZE_IDLE_DIVISOR: u32 = 6;

#[derive(Debug, clap::Args)]
pub(crate) struct GrowthArgs {
    /// Rows to measure, separated by commas. Default: all.
    #[arg(long, value_name = "ROW", value_delimiter = ',')]
    only: Vec<Row>,
    /// Sizes to measure in place of each row's own, separated by commas.
    #[arg(long, value_name = "N", value_delimiter = ',', requires = "only")]
    sizes: Vec<u64>,
    /// Directory with `sequor-lab` and `sequor` of another build. The builds take turns at each size.
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// The etcd server to compare with.
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    etcd: PathBuf,
    /// How long `idle-leases` observes its largest size.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    idle_time: Duration,
    /// Run each row once, with one broker and a tiny load. This tests the command; the results mean nothing.
    #[arg(long)]
    short: bool,
    /// Write the charts, a page and the JSON output into this directory.
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
    /// Measure the row of `--only` at this size in this process. Stop early if stdin closes.
    #[arg(long, hide = true, requires = "only")]
    point: Option<u64>,
    /// Measure the point on etcd.
    #[arg(long, hide = true, requires = "point")]
    on_etcd: bool,
}

pub(crate) async fn run(args: &GrowthArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let Some(size) = args.point {
        return measure_and_print_point(args, size, global).await;
    }

    args.report.as_deref().map(bench_report::prepare_report_dir).transpose()?;
    let machine = HostInfo::read(Some(&env::temp_dir()));
    let mut runner = PointRunner { args, failures: Vec::new() };
    let mut rows = Vec::new();
    for &row in if args.only.is_empty() { Row::value_variants() } else { &args.only } {
        rows.push(runner.measure_row(row).await?);
    }

    let mut warnings = machine.reliability_warnings();
    warnings.extend(args.short.then(|| "the loads of --short are too small to measure anything".to_owned()));
    warnings.extend(runner.failures.iter().cloned());
    let report = GrowthReport { warnings, machine, rows };
    buffered_stdout::print(&match args.output {
        OutputFormat::Table => report.to_text(),
        OutputFormat::Json => report.to_json(),
    })?;
    args.report.as_deref().map(|dir| report.write(dir)).transpose()?;
    if runner.failures.is_empty() {
        Ok(())
    } else {
        Err(CliExitCode::Error.with_message(runner.failures.join("; ")))
    }
}

/// Measures one point in this process, and prints its value.
async fn measure_and_print_point(
    args: &GrowthArgs,
    load_size: u64,
    global: &GlobalArgs,
) -> Result<(), CliError> {
    let mut signals = ShutdownSignalListener::listen()?;
    let dir = WorkDir::new(None, "sequor-growth-")?;
    let settings = PointSettings {
        load_size,
        dir: dir.path(),
        is_short_run: args.short,
        idle_time: args.idle_time,
        etcd_program: args.on_etcd.then_some(&args.etcd),
        global,
    };

    let mut stdin = io::stdin();
    let mut sink = io::sink();
    let value = tokio::select! {
        value = signals.run_until_signal(loads::measure_point(args.only[0], &settings)) => value?,
        _ = io::copy(&mut stdin, &mut sink) => {
            return Err(CliExitCode::Error.with_message("the parent process has exited"));
        }
    };
    buffered_stdout::print(&format!("{}\n", serde_json::json!(value)))
}

/// Returns the path of a program of this build.
fn sibling_binary_path(name: &str) -> Result<PathBuf, CliError> {
    let path = env::current_exe()
        .map_err(wrap_action_error("find the path of this executable"))?
        .with_file_name(name);
    if !path.exists() {
        let text = format!(
            "{} does not exist: run `cargo build --release -p sequor --features full`",
            path.display()
        );
        return Err(CliExitCode::Error.with_message(text));
    }
    Ok(path)
}

/// Starts the process of each point. A failed point is recorded, and does not end the run.
struct PointRunner<'a> {
    args: &'a GrowthArgs,
    failures: Vec<String>,
}

impl PointRunner<'_> {
    async fn measure_row(&mut self, row: Row) -> Result<RowResult, CliError> {
        let args = self.args;
        let definition = row.definition();
        let mut sizes = match (args.sizes.is_empty(), args.short) {
            (false, _) => args.sizes.clone(),
            (true, false) => definition.load_sizes.to_vec(),
            (true, true) => vec![2],
        };
        sizes.sort_unstable();
        sizes.dedup();

        let own = env::current_exe().map_err(wrap_action_error("find the path of this executable"))?;
        let mut points = Vec::new();
        for &size in &sizes {
            let divisor = if Some(&size) == sizes.last() { 1 } else { SMALLER_SIZE_IDLE_DIVISOR };
            let mut measure = async |system: &str, lab: &Path, flags: &[&str]| {
                let mut command = Command::new(lab);
                command.args(["growth", "--only", &row.name(), "--point", &size.to_string()]).args(flags);
                command.arg("--idle-time").arg(format!("{}ms", (args.idle_time / divisor).as_millis()));
                command.arg("--etcd").arg(&args.etcd).args(args.short.then_some("--short"));
                self.measure_in_subprocess(command, &format!("{} at {size}, {system}", row.name())).await
            };

            let mut point = Point { size, ..Point::default() };
            if let Some(dir) = &args.baseline {
                point.baseline = measure("baseline", &dir.join("sequor-lab"), &[]).await?;
            }
            point.this_build = measure("this build", &own, &[]).await?;
            if matches!(definition.target, Target::TimesEtcd(_)) {
                point.etcd = measure("etcd", &own, &["--on-etcd"]).await?;
            }
            points.push(point);
        }

        let result = RowResult::new(row, points);
        Ok(RowResult { met: result.met.filter(|_| !args.short), ..result })
    }

    /// Runs the process of a point, and returns the value that it prints, or `None` if it fails.
    async fn measure_in_subprocess(
        &mut self,
        mut command: Command,
        label: &str,
    ) -> Result<Option<f64>, CliError> {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child
            .map_err(wrap_action_error(format_args!("start {}", command.as_std().get_program().display())))?;
        // The pipe closes when this process exits. The child then stops its servers and deletes their files.
        let _stdin = child.stdin.take();
        let output = child.wait_with_output().await?;
        let value = serde_json::from_slice(&output.stdout).ok();
        match value {
            Some(value) => print_progress(&format!("{label}: {}", format_number(value))),
            None => self.failures.push(format!("the measurement of {label} failed ({})", output.status)),
        }
        Ok(value)
    }
}

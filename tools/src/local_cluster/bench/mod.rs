//! `sequor bench`: measures append throughput and batch latency for each batch size and round-trip time.
//!
//! | file | contents |
//! |---|---|
//! | `load_sweep.rs` | the loads that are measured on each cluster |
//! | `end_to_end.rs`, `end_to_end_report.rs` | `--rate`: the latency from a producer to a reader; its output |
//! | `tables.rs` | the tables of the results |
//! | `report.rs` | the output: text, JSON, the chart and the page |
//!
//! Each round-trip time gets a new cluster, because the brokers' timeouts depend on it. All other benchmarks are in
//! `sequor-lab bench`.

mod end_to_end;
mod end_to_end_report;
mod load_sweep;
mod report;
mod tables;

use std::{
    collections::BTreeSet,
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ValueHint, builder::ArgPredicate};
use indicatif::{ProgressBar, ProgressStyle};
use sequor_cli_common::{
    connection,
    exit_codes::CliError,
    global_flags::{GlobalArgs, OutputFormat},
    signals::ShutdownSignalListener,
    terminal::{buffered_stdout, sanitize::sanitize_path, shell_quoting, stderr},
};
use sequor_client::Client;

use self::{load_sweep::BenchSweepArgs, report::BenchReport};
use crate::{
    bench_report::{self, host_info::HostInfo},
    local_cluster::{
        bench_cluster::BenchCluster,
        network_latency::{NetworkLatency, parse_rtt},
        work_dir::WorkDir,
    },
};

/// Number of brokers in the measured cluster.
const BROKER_COUNT: usize = 3;

#[derive(Debug, clap::Args)]
#[command(mut_arg("in_flight", |arg| {
    arg.default_value_if("rtt", ArgPredicate::IsPresent, "1")
        .help("Numbers of in-flight batches to measure. With --rtt, the default is 1")
}))]
#[command(after_help = "\
The command starts three brokers on this machine and removes them afterwards. A record counts when a quorum has it on \
disk. For meaningful results, use a release build and a real disk on an otherwise idle machine. Otherwise the output \
starts with a warning.

With --rtt, a proxy delays the traffic between the brokers. A commit takes one round trip, so a client with one batch \
in flight commits at most 1/RTT batches per second. The table shows the records per second beside this limit, and the \
share of it that the smallest batch size reaches.

With --rate, a producer sends regardless of acknowledgements (open loop), and a reader tails the log and checks that \
it gets every record once and in order. Latency counts from a record's scheduled send time, so it includes any \
backlog. If the reader gets less than 99 % of the rate, the output starts with a warning.

Examples:
  sequor bench
  sequor bench --rtt 1ms,5ms,30ms --report out
  sequor bench --rtt 30ms,200ms --remote-client --in-flight 1,16
  sequor bench --batch 1,100 --in-flight 1,16,64 --size 512 --seconds 10
  sequor bench --rate 5000 --size 1024 --seconds 60 --report out
  sequor --context demo/context.toml bench --existing -o json")]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    sweep: BenchSweepArgs,

    /// Round-trip times to emulate between the brokers, such as 500us or 30ms, up to 400ms. 0 adds no delay.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_rtt)]
    rtt: Vec<Duration>,

    /// Put the client one round trip away from the leader, instead of beside it. The limit is then 1/(2·RTT).
    #[arg(long, requires = "rtt")]
    remote_client: bool,

    /// Write the charts (SVG), a page (index.html) and the results (results.json) into this directory.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    report: Option<PathBuf>,

    /// Measure the running cluster of the current context instead of a temporary one. The records stay in its log.
    #[arg(long, conflicts_with_all = ["keep", "rtt", "remote_client"])]
    existing: bool,

    /// Create the cluster in this directory and keep it. Choose a directory on the disk to measure. With --rtt, each
    /// round-trip time gets a subdirectory.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    keep: Option<PathBuf>,

    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

pub(crate) async fn run(args: BenchArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut interruptions = ShutdownSignalListener::listen()?;
    args.sweep.check_batch_sizes()?;
    args.report.as_deref().map(bench_report::prepare_report_dir).transpose()?;
    let logs_dir = (!args.existing).then(|| args.keep.clone().unwrap_or_else(env::temp_dir));
    let machine = HostInfo::read(logs_dir.as_deref());
    let command = quoted_command_line();
    let setup = args.describe_setup();
    let mut report = BenchReport {
        warnings: Vec::new(),
        command,
        setup,
        machine,
        results: Vec::new(),
        rate_results: Vec::new(),
    };
    report
        .machine
        .reliability_warnings()
        .into_iter()
        .try_for_each(|warning| args.print_and_record_warning(&mut report, warning))?;
    // A signal cancels the measurement. Dropping its future stops and removes the cluster.
    interruptions.run_until_signal(measure_all_rtts(&args, global, &mut report)).await?;

    // Print the results before writing the report, which may fail.
    buffered_stdout::print_best_effort(&match args.output {
        OutputFormat::Table if report.warnings.is_empty() => report.render_text(),
        OutputFormat::Table => format!("\n{}", report.render_text()),
        OutputFormat::Json => report.render_json(),
    })?;
    let Some(dir) = &args.report else { return Ok(()) };
    let page = report.write_files(dir)?;
    args.print_message(&format!("\nWrote the report to {}", sanitize_path(&page)))
}

/// Measures every load at every round-trip time, and adds the results to the report.
async fn measure_all_rtts(
    args: &BenchArgs,
    global: &GlobalArgs,
    report: &mut BenchReport,
) -> Result<(), CliError> {
    let rtts: BTreeSet<_> =
        if args.rtt.is_empty() { [Duration::ZERO].into() } else { args.rtt.iter().copied().collect() };
    let progress = args.sweep.progress_bar(rtts.len());
    for rtt in rtts {
        let latency = NetworkLatency { rtt, remote_client: args.remote_client };
        // The cluster is declared after its directory, so it stops before the directory is removed.
        let dir = (!args.existing)
            .then(|| WorkDir::new(args.kept_cluster_dir(rtt), "sequor-bench-"))
            .transpose()?;
        let (cluster, client) = match &dir {
            None => (None, connection::connect(global).await?),
            Some(dir) => {
                let (cluster, client) =
                    BenchCluster::start(dir.path(), BROKER_COUNT, latency, &[], global).await?;
                if let Some(warning) = cluster.wait_until_disks_idle().await {
                    progress.suspend(|| args.print_and_record_warning(report, warning))?;
                }
                (Some(cluster), client)
            }
        };
        let Some(rate) = args.sweep.rate else {
            report.results.extend(args.sweep.measure_loads(client, latency, &progress).await?);
            continue;
        };

        // The reader has its own connection, as a separate program would.
        let reader = match &cluster {
            None => connection::connect(global).await?,
            Some(cluster) => Client::connect(&cluster.client_config).await?,
        };
        let timeout = global.request_timeout.get()?;
        for row in
            args.sweep.measure_loads_at_rate((client, reader), rate, timeout, latency, &progress).await?
        {
            if let Some(warning) = row.overload_warning() {
                progress.suspend(|| args.print_and_record_warning(report, warning))?;
            }
            report.rate_results.push(row);
        }
    }

    progress.finish_and_clear();
    Ok(())
}

impl BenchArgs {
    /// Returns the directory in which the cluster for a round-trip time is kept, if any.
    fn kept_cluster_dir(&self, rtt: Duration) -> Option<PathBuf> {
        let dir = self.keep.clone()?;
        Some(if self.rtt.is_empty() { dir } else { dir.join(format!("rtt-{}us", rtt.as_micros())) })
    }

    /// Describes the cluster and the records in one line.
    fn describe_setup(&self) -> String {
        let cluster = match (self.existing, self.rtt.is_empty(), self.remote_client) {
            (true, ..) => "The existing cluster".to_owned(),
            (_, true, _) => format!("{BROKER_COUNT} brokers on this machine"),
            (.., true) => format!("{BROKER_COUNT} brokers, client one RTT from the leader"),
            (.., false) => format!("{BROKER_COUNT} brokers, client beside the leader"),
        };
        format!("{cluster}, {}", self.sweep.describe_shared_params())
    }

    /// Prints a warning immediately, so that it precedes the results, and adds it to the report.
    fn print_and_record_warning(&self, report: &mut BenchReport, warning: String) -> Result<(), CliError> {
        self.print_message(&format!("Warning: {warning}"))?;
        report.warnings.push(warning);
        Ok(())
    }

    /// Prints a line together with the tables, or to stderr if stdout is JSON.
    fn print_message(&self, message: &str) -> Result<(), CliError> {
        match self.output {
            OutputFormat::Table => buffered_stdout::print_best_effort(&format!("{message}\n"))?,
            OutputFormat::Json => stderr::write_line(message.trim_start()),
        }
        Ok(())
    }
}

/// Returns the command line of this process, quoted for a shell.
fn quoted_command_line() -> String {
    let words = env::args_os().skip(1).map(|word| match word.to_str() {
        // `quote_path` is for paths, and would turn a flag into one.
        Some(flag) if flag.starts_with('-') && !flag.contains(char::is_whitespace) => flag.to_owned(),
        _ => shell_quoting::quote_path(Path::new(&word)),
    });
    format!("sequor {}", words.collect::<Vec<_>>().join(" "))
}

/// Returns a progress bar, which is hidden unless stderr is a terminal.
pub(crate) fn progress_bar(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    stderr::terminal_progress_bar(Some(0)).with_style(style)
}

//! `sequor-lab bench append`: measures throughput and latency across batch sizes, requests in flight, record sizes,
//! cluster sizes and round-trip times.
//!
//! ```text
//!   for each cluster (brokers, round trip)        start it, and wait until it is idle
//!     for each load (size, in flight or rate, batch)
//!       session ─► warm-up ─► measurement window ─► wait for the requests in flight
//!                             ▲ counters          ▲ counters
//! ```
//!
//! A record counts if it is acknowledged within the window, which means that a quorum has it on stable storage. Once a
//! cluster's log has grown large, the next load gets a new cluster, so that a sweep does not fill the disk.

use std::{path::PathBuf, time::Duration};

use clap::ValueHint;
use sequor_cli::{
    bench_report::{self, PAGE_FILE, host_info::HostInfo},
    local_cluster::{
        load_generator::build_batch,
        network_latency::{NetworkLatency, parse_rtt},
        work_dir::WorkDir,
    },
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
    terminal::{buffered_stdout, sanitize::sanitize_path},
};

use super::{
    append_result::{self, AppendBenchResult},
    hardware_limits::HardwareLimits,
    latency_recorder::LoadMeter,
    output_format::ResultFormat,
    parameter_sweep::{ClusterSetup, LoadMode, ParameterSweep, SweepPoint, bounded_integer_parser},
    progress_bar::{SweepProgress, print_line},
    report,
    sweep_results::{SweepResults, SweepSettings},
    target_cluster::{ClusterUnderTest, create_work_dir},
    warm_up_and_measure::{TrialResult, WARM_UP},
};

/// The amount of record values in the log, in bytes, above which the next measurement starts a new cluster.
const LOG_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers as child processes on this machine, and measures every combination of the lists in \
turn. A batch is the records of one request. Requests are never coalesced.

By default, each response triggers the next request (closed loop). With --rate, requests are sent on a fixed schedule \
(open loop), and latency is measured from the scheduled time to avoid coordinated omission. Every request that is \
scheduled in the window is measured, however late its response is. Requests that are still unsent 5 s after the \
window count as the slowest. A warning is printed if the cluster acknowledged less than 99 % of the rate.

With --rtt, a proxy delays the traffic among the brokers. The client is beside the leader, unless --remote-client \
delays its traffic, too. Heartbeat intervals and election timeouts grow with the round-trip time. The proxy does not \
need root, but it uses CPU time.

Missing values are null in JSON and empty in CSV. For example, CPU time and memory are unknown for --existing \
clusters.

Examples:
  sequor-lab bench append
  sequor-lab bench append --report out
  sequor-lab bench append --batch 1,64 --in-flight 1 --rtt 0,1ms,5ms,30ms -o csv
  sequor-lab bench append --rate 1000,20000 --batch 1 --seconds 30 -o json
  sequor-lab --context demo/context.toml bench append --existing --batch 1,100")]
pub(super) struct AppendArgs {
    /// Records per request.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,10,100,1000")]
    #[arg(value_parser = bounded_integer_parser(1..=65_536))]
    batch: Vec<u64>,

    /// Requests in flight (closed loop).
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,16")]
    #[arg(value_parser = bounded_integer_parser(1..=4096))]
    in_flight: Vec<u64>,

    /// Records per second, sent regardless of responses (open loop).
    #[arg(long, value_name = "LIST", value_delimiter = ',', conflicts_with = "in_flight")]
    #[arg(value_parser = bounded_integer_parser(1..=100_000_000))]
    rate: Vec<u64>,

    /// Size of a record's value in bytes.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "256")]
    #[arg(value_parser = bounded_integer_parser(0..=900_000))]
    size: Vec<u64>,

    /// Number of brokers.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "3")]
    #[arg(value_parser = bounded_integer_parser(1..=9))]
    brokers: Vec<u64>,

    /// Round-trip time between the brokers: 0, 500us, 5ms, up to 400ms.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "0", value_parser = parse_rtt)]
    rtt: Vec<Duration>,

    /// Put the client one round trip away from the brokers, instead of beside the leader.
    #[arg(long, requires = "rtt")]
    remote_client: bool,

    /// How long to measure each combination after its warm-up, in seconds.
    #[arg(long, value_name = "S", default_value = "2", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,

    /// First measure the hardware limits of this machine: disk, QUIC and memory.
    #[arg(long)]
    raw_limits: bool,

    /// Write a report with charts to DIR/index.html. This also measures the hardware limits.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    report: Option<PathBuf>,

    /// Measure the running cluster of the current context instead of starting one. The records stay in its log.
    #[arg(long, conflicts_with_all = ["brokers", "rtt", "remote_client", "set"])]
    existing: bool,

    /// Create the clusters in this existing directory. Choose a directory on the disk to measure.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,

    /// Set a configuration key of the brokers. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = sequor_cli::admin::serve::parse_config_override)]
    set: Vec<(String, String)>,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: ResultFormat,
}

pub(super) async fn run(args: AppendArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut signals = ShutdownSignalListener::listen()?;
    let mut sweep_results = None;
    let result = signals.run_until_signal(run_sweep(&args, global, &mut sweep_results)).await;
    // Print the results so far even if a later measurement has failed.
    if let Some(mut sweep_results) =
        sweep_results.filter(|sweep_results| result.is_ok() || !sweep_results.results.is_empty())
    {
        sweep_results.derive_advice_and_warnings(result.is_ok());
        let printed = print_results(&args, &sweep_results);
        return result.and(printed);
    }
    result
}

fn print_results(args: &AppendArgs, sweep_results: &SweepResults) -> Result<(), CliError> {
    // Print the results before writing the report, which may fail.
    if args.output == ResultFormat::Csv {
        sweep_results.warnings.iter().for_each(|warning| print_line(warning));
    }

    buffered_stdout::print_best_effort(&match args.output {
        ResultFormat::Table => sweep_results.to_text(),
        ResultFormat::Json => {
            serde_json::to_string(sweep_results).expect("the results serialize to JSON") + "\n"
        }
        ResultFormat::Csv => append_result::format_csv(&sweep_results.results),
    })?;

    if let Some(dir) = &args.report {
        let path =
            bench_report::write_report_file(dir, PAGE_FILE, &report::render_append_report(sweep_results))?;
        buffered_stdout::print_best_effort(&match args.output {
            ResultFormat::Table => format!("\nWrote the report to {}\n", sanitize_path(&path)),
            ResultFormat::Json | ResultFormat::Csv => String::new(),
        })?;
    }

    if sweep_results.results.iter().all(|outcome| outcome.requests == 0) {
        Err(CliExitCode::Unreachable.with_message(
            "no request completed in any window: measure for longer (--seconds), or reduce the load",
        ))
    } else {
        Ok(())
    }
}

/// Runs the whole sweep. `sweep_results` holds the results so far at all times, so that they survive an error.
async fn run_sweep(
    args: &AppendArgs,
    global: &GlobalArgs,
    sweep_results: &mut Option<SweepResults>,
) -> Result<(), CliError> {
    let (sweep, skipped) = plan_sweep(args)?;
    args.report.as_deref().map(bench_report::prepare_report_dir).transpose()?;
    let work_dir = create_work_dir(args.dir.as_ref())?;
    let machine = HostInfo::read((!args.existing).then(|| work_dir.path()));
    let mut progress = SweepProgress::new(sweep.measurement_count());
    machine.reliability_warnings().iter().chain(&skipped).for_each(|warning| progress.print(warning));

    let mut limits = None;
    if args.raw_limits || args.report.is_some() {
        progress.show_activity("measuring the limits of disk, QUIC and memory");
        let dir = work_dir.path().to_path_buf();
        let measured = tokio::task::spawn_blocking(move || HardwareLimits::measure(&dir)).await;
        let measured: Result<_, CliError> =
            measured.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        limits = Some(measured?);
    }

    let settings = SweepSettings {
        seconds: args.seconds,
        warm_up_ms: WARM_UP.as_millis() as u64,
        acks: "quorum",
        cluster: if args.existing { "existing" } else { "own" },
        set: args.set.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        skipped,
    };

    let SweepResults { results, .. } = sweep_results.insert(SweepResults {
        machine,
        settings,
        limits,
        results: Vec::new(),
        advice: Vec::new(),
        warnings: Vec::new(),
    });
    for setup in &sweep.cluster_setups {
        measure_cluster_setup(args, global, &work_dir, (setup, &sweep.points), &mut progress, results)
            .await?;
    }
    progress.finish();
    Ok(())
}

/// Returns the combinations that can be measured, and a reason for each one that is skipped.
fn plan_sweep(args: &AppendArgs) -> Result<(ParameterSweep, Vec<String>), CliError> {
    let modes: Vec<_> = if args.rate.is_empty() {
        args.in_flight.iter().copied().map(LoadMode::InFlight).collect()
    } else {
        args.rate.iter().copied().map(LoadMode::Rate).collect()
    };

    // With --existing, the lists of brokers and round trips have their defaults, so there is one setup.
    let latency = |rtt: &Duration| NetworkLatency { rtt: *rtt, remote_client: args.remote_client };
    let latencies: Vec<_> = args.rtt.iter().map(latency).collect();
    let mut sweep = ParameterSweep::new((&args.brokers, &latencies), (&args.size, &args.batch), &modes);
    let mut skipped = Vec::new();
    let mut last = None;
    sweep.points.retain(|point| match build_batch(point.records_per_batch, point.record_bytes) {
        Ok(_) => true,
        Err(error) => {
            skipped.push(format!("skipped: {error}"));
            last = Some(error);
            false
        }
    });

    skipped.dedup();
    match last {
        Some(error) if sweep.points.is_empty() => {
            Err(error).context(|| "every batch is too large for one request".to_owned())
        }
        _ => Ok((sweep, skipped)),
    }
}

/// Runs every load of the sweep on one cluster setup (broker count and round-trip time).
async fn measure_cluster_setup(
    args: &AppendArgs,
    global: &GlobalArgs,
    work_dir: &WorkDir,
    (setup, points): (&ClusterSetup, &[SweepPoint]),
    progress: &mut SweepProgress,
    results: &mut Vec<AppendBenchResult>,
) -> Result<(), CliError> {
    let mut target: Option<ClusterUnderTest> = None;
    let mut log_bytes = 0;
    for point in points {
        if log_bytes > LOG_BYTES_MAX
            && !args.existing
            && let Some(full) = target.take()
        {
            full.shutdown().await;
        }

        let mut at = match target.take() {
            Some(target) => target,
            None => {
                log_bytes = 0;
                progress.show_activity("starting a cluster");
                start_cluster(args, global, work_dir, setup, progress).await?
            }
        };

        progress.show_activity(&AppendBenchResult::sweep_point_label(point));
        let length = Duration::from_secs(args.seconds);
        let trial = TrialResult::run(&mut at, point, length, progress, |window| {
            LoadMeter::new(window, point.load_mode)
        })
        .await?;
        let outcome = AppendBenchResult::new(&at, point, length, &trial);
        progress.finish_measurement(&format!(
            "{}: {}",
            AppendBenchResult::sweep_point_label(point),
            outcome.summary()
        ));
        log_bytes += outcome.records * point.record_bytes;
        results.push(outcome);
        target = Some(at);
    }

    if let Some(target) = target {
        target.shutdown().await;
    }
    Ok(())
}

async fn start_cluster(
    args: &AppendArgs,
    global: &GlobalArgs,
    work_dir: &WorkDir,
    setup: &ClusterSetup,
    progress: &SweepProgress,
) -> Result<ClusterUnderTest, CliError> {
    if args.existing {
        return ClusterUnderTest::connect_to_existing(global).await;
    }
    ClusterUnderTest::start(work_dir, *setup, &args.set, (global, progress)).await
}

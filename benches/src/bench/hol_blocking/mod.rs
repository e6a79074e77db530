//! `sequor-lab bench hol-blocking`: measures head-of-line blocking, that is, whether expensive requests of some clients
//! delay all others.
//!
//! Each case has its own cluster with default settings. The brokers, the clients that generate the workload, and a
//! latency probe that writes one key in a loop all share this host's CPUs.
//!
//! ```text
//!   prepare ─► the probe writes next to spinning threads ─► the probe writes next to the workload
//!                          "busy p99"                             p99, term, memory, time, done
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `args.rs` | the flags |
//! | `workload.rs` | the workload of each case, and its cluster |
//! | `latency_probe.rs` | the client whose latency is measured |

mod args;
mod latency_probe;
mod workload;

use std::time::Duration;

use hdrhistogram::Histogram;
use sequor_cli::local_cluster::process_stats::ProcessStats;
use sequor_cli_common::{
    exit_codes::CliError,
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        humanize::format_thousands,
        table::{RowStyle, Table},
    },
};
use tokio::time::{Instant, sleep};

pub(super) use self::args::HolBlockingArgs;
use self::{
    args::{MB, WorkloadCase},
    latency_probe::LatencyProbeClient,
    workload::TestCluster,
};
use super::{
    latency_recorder::micros, output_format::format_micros, progress_bar::SweepProgress,
    target_cluster::create_work_dir,
};

/// Interval at which the leader's memory is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The latency, memory and time targets of a benchmark case. In addition, no case may cause a leader election (a new
/// Raft term).
#[derive(Clone, Copy, Debug, Default)]
struct CaseTargets {
    p99_latency_limit: Option<LatencyLimit>,
    /// Maximum growth of the leader's memory in MB.
    memory_growth_mb_max: Option<u64>,
    time_limit: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
enum LatencyLimit {
    Ms(u64),
    /// A p99 latency limit, as a multiple of the baseline p99 that is measured while busy-looping threads load the
    /// CPUs.
    TimesBaseline(u64),
}

impl WorkloadCase {
    fn performance_targets(self) -> CaseTargets {
        let minute = Some(Duration::from_secs(60));
        let goal = |p99_latency_limit, memory_mb, within| CaseTargets {
            p99_latency_limit,
            memory_growth_mb_max: Some(memory_mb),
            time_limit: within,
        };

        match self {
            Self::Delete | Self::Transactions => goal(Some(LatencyLimit::Ms(100)), 64, None),
            Self::Listings | Self::Follower => goal(Some(LatencyLimit::TimesBaseline(3)), 64, minute),
            Self::Watchers | Self::LargeValues => goal(None, 128, None),
            Self::Reads => goal(Some(LatencyLimit::TimesBaseline(3)), 128, None),
            Self::Quotas => goal(Some(LatencyLimit::TimesBaseline(2)), 64, minute),
            // This case has no fixed time limit: `prepare` derives one from a baseline run.
            Self::Semaphore => CaseTargets::default(),
        }
    }
}

/// The measurements of one head-of-line blocking case.
struct CaseResult {
    case: WorkloadCase,
    performance_targets: CaseTargets,
    completed_operations: u64,
    required_operations: u64,
    elapsed: Duration,
    terms_before_and_after: (u64, u64),
    latencies: Histogram<u64>,
    baseline_latencies: Histogram<u64>,
    /// The leader's memory in bytes before the workload, and at its peak.
    memory_bytes_before_and_peak: (u64, u64),
}

pub(super) async fn run(args: HolBlockingArgs) -> Result<(), CliError> {
    let mut signals = ShutdownSignalListener::listen()?;
    signals.run_until_signal(run_all(&args)).await
}

async fn run_all(args: &HolBlockingArgs) -> Result<(), CliError> {
    let mut progress = SweepProgress::new(args.cases.len());
    let mut table =
        Table::new(["case", "done", "took", "term", "p99", "longest", "busy p99", "memory, MB", "misses"]);
    for &case in &args.cases {
        progress.show_activity(case.name().as_str());
        let (style, row) = match run_case(case, args, &progress).await {
            Ok(outcome) => outcome.table_row(),
            // Record the failure, and continue with the other cases.
            Err(failure @ CliError::Message { .. }) => {
                let mut row = [const { String::new() }; 9];
                row[0] = case.name();
                row[8] = failure.to_string();
                (RowStyle::Bad, row)
            }
            Err(failure) => return Err(failure),
        };
        progress.finish_measurement(&row.join("  "));
        table.add_row(style, row);
    }

    progress.finish();
    buffered_stdout::print_best_effort(&table.render_text(1..8))
}

async fn run_case(
    case: WorkloadCase,
    args: &HolBlockingArgs,
    progress: &SweepProgress,
) -> Result<CaseResult, CliError> {
    let work_dir = create_work_dir(args.dir.as_ref())?;
    let mut test_cluster = TestCluster::start(work_dir.path(), args).await?;
    progress.show_activity(&format!("{}: preparing", case.name()));
    let mut goal = case.performance_targets();
    if let Some(within) = case.prepare_cluster(&mut test_cluster, args).await? {
        goal.time_limit = Some(within);
    }
    progress.show_activity(&format!("{}: measuring the baseline next to spinning threads", case.name()));

    let busy = measure_baseline_latency(
        &test_cluster,
        case.client_thread_count(),
        Duration::from_millis(args.busy_ms),
    )
    .await?;
    progress.show_activity(&case.name());
    let before =
        (test_cluster.highest_term().await, process_memory_bytes(test_cluster.initial_leader_pid())?);
    let probe = LatencyProbeClient::start(&test_cluster.config, test_cluster.workload_timeout).await?;
    let started = Instant::now();
    let mut peak = before.1;
    let process = test_cluster.initial_leader_pid();
    let completed = test_cluster.completed_operations.clone();

    let work_result = {
        let mut work = std::pin::pin!(case.run_workload(&mut test_cluster, args));
        loop {
            tokio::select! {
                work_result = &mut work => break work_result,
                () = sleep(SAMPLE_INTERVAL) => peak = peak.max(process_memory_bytes(process)?),
            }
        }
    };

    let elapsed = started.elapsed();
    let latencies = probe.stop().await?;
    test_cluster.cluster.check_brokers_running()?;
    if let Err(CliError::Message { text, .. }) = &work_result {
        progress.print(&format!("{}: {text}", case.name()));
    }

    let terms_before_and_after = (before.0, test_cluster.highest_term().await);
    let required_operations = case.required_operations(args);
    Ok(CaseResult {
        case,
        performance_targets: goal,
        completed_operations: completed.get(),
        required_operations,
        elapsed,
        terms_before_and_after,
        latencies,
        baseline_latencies: busy,
        memory_bytes_before_and_peak: (before.1, peak),
    })
}

/// Measures the baseline write latency while `threads` busy-looping threads load the CPUs.
async fn measure_baseline_latency(
    test_cluster: &TestCluster,
    threads: u64,
    length: Duration,
) -> Result<Histogram<u64>, CliError> {
    let probe = LatencyProbeClient::start(&test_cluster.config, test_cluster.workload_timeout).await?;
    let until = Instant::now() + length;
    for _ in 0..threads {
        std::thread::spawn(move || while Instant::now() < until {});
    }
    tokio::time::sleep_until(until).await;
    probe.stop().await
}

fn process_memory_bytes(process: Option<u32>) -> Result<u64, CliError> {
    Ok(ProcessStats::read(process.as_slice())?.largest_process_memory_bytes)
}

impl CaseResult {
    fn p99(latencies: &Histogram<u64>) -> Duration {
        Duration::from_micros(latencies.value_at_quantile(0.99))
    }

    /// Returns the names of the targets that were missed.
    fn missed_targets(&self) -> Vec<&'static str> {
        let Self { performance_targets: goal, latencies, baseline_latencies: busy, .. } = self;
        let latency_limit =
            goal.p99_latency_limit.map_or(Duration::MAX, |latency_limit| match latency_limit {
                LatencyLimit::Ms(ms) => Duration::from_millis(ms),
                LatencyLimit::TimesBaseline(times) => {
                    Self::p99(busy) * u32::try_from(times).expect("the factor is small")
                }
            });

        let growth = self.memory_bytes_before_and_peak.1 - self.memory_bytes_before_and_peak.0;
        [
            ("done", self.completed_operations < self.required_operations),
            ("time", goal.time_limit.is_some_and(|within| self.elapsed > within)),
            ("term", self.terms_before_and_after.0 != self.terms_before_and_after.1),
            ("p99", Self::p99(latencies) > latency_limit),
            ("memory", goal.memory_growth_mb_max.is_some_and(|max| growth > max * MB)),
        ]
        .into_iter()
        .filter_map(|(what, misses)| misses.then_some(what))
        .collect()
    }

    fn table_row(&self) -> (RowStyle, [String; 9]) {
        let misses = self.missed_targets();
        let wait = |wait| format_micros(micros(wait));
        let done = if self.completed_operations >= self.required_operations {
            "all".to_owned()
        } else {
            format!(
                "{} of {}",
                format_thousands(self.completed_operations),
                format_thousands(self.required_operations)
            )
        };

        let row = [
            self.case.name(),
            done,
            wait(self.elapsed),
            format!("{} > {}", self.terms_before_and_after.0, self.terms_before_and_after.1),
            wait(Self::p99(&self.latencies)),
            format_micros(self.latencies.max()),
            wait(Self::p99(&self.baseline_latencies)),
            format!(
                "{} > {}",
                self.memory_bytes_before_and_peak.0 / MB,
                self.memory_bytes_before_and_peak.1 / MB
            ),
            if misses.is_empty() { "-".to_owned() } else { misses.join(", ") },
        ];
        (if misses.is_empty() { RowStyle::Plain } else { RowStyle::Bad }, row)
    }
}

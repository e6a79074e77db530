//! `sequor-lab bench stall`: finds the longest time in which the cluster acknowledges nothing.
//!
//! ```text
//!   scheduled  ││││││││││││││││││││││││││││││││││││    a steady rate, regardless of responses
//!   completed  │ │ │ │ │ │ │           ││││││││ │ │
//!                           ◄─ a gap ─►                nothing was acknowledged during this time
//!   windows    |    .    |    .    |    .    |    .    100 ms each: number of responses, and the maximum latency
//! ```
//!
//! Mean latency hides a stall, and so do the percentiles of a short run. A segment roll, segment preallocation or a
//! growing hash table can cause a stall. The benchmark therefore runs for a long time, far below the maximum rate, and
//! reports the longest one.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use sequor_cli::{bench_report::host_info::HostInfo, local_cluster::load_generator::BatchAck};
use sequor_cli_common::{
    exit_codes::CliError,
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        humanize::{format_count_with_noun, format_number, format_thousands},
        table::{RowStyle, Table},
    },
};
use serde::Serialize;

use super::{
    latency_recorder::{AckRecorder, LatencyPercentiles, latency_percentiles, micros, new_latency_histogram},
    load_generator::MeasurementWindow,
    output_format::{ResultFormat, format_latency, format_micros},
    parameter_sweep::{LoadMode, SweepPoint, bounded_integer_parser},
    progress_bar::SweepProgress,
    resource_usage::BrokerResourceUsage,
    result_interpretation::missed_rate_warning,
    target_cluster::{ClusterArgs, ClusterUnderTest, create_work_dir},
    warm_up_and_measure::TrialResult,
};

/// Length of one reporting window.
const WINDOW: Duration = Duration::from_millis(100);
/// Width in characters of the longest bar of the text histogram.
const BAR_MAX: usize = 40;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Latency is measured from the time at which a request was scheduled. For each 100 ms window, the command records the \
number of responses and their maximum latency. For the whole run, it records the longest time without an \
acknowledgement. Requests that are still unsent 5 s after the end count as the slowest. The log rolls to a new \
segment whenever one is full (--set segment_bytes=).

Examples:
  sequor-lab bench stall
  sequor-lab bench stall --rate 20000 --size 1024 --seconds 600 -o json
  sequor-lab bench stall --rate 1000 --batch 1 --set segment_bytes=8388608")]
pub(super) struct StallArgs {
    /// Records per second.
    #[arg(long, default_value = "10000", value_parser = bounded_integer_parser(1..=100_000_000))]
    rate: u64,

    /// Records per request.
    #[arg(long, default_value = "10", value_parser = bounded_integer_parser(1..=65_536))]
    batch: u64,

    /// Size of a record's value in bytes.
    #[arg(long, default_value = "1024", value_parser = bounded_integer_parser(0..=900_000))]
    size: u64,

    /// Duration of the run in seconds.
    #[arg(long, value_name = "S", default_value = "30", value_parser = bounded_integer_parser(1..=86_400))]
    seconds: u64,

    #[command(flatten)]
    cluster: ClusterArgs,

    /// How to print the results. CSV has a line for each window.
    #[arg(short, long, default_value = "table")]
    output: ResultFormat,
}

/// The statistics of one 100 ms window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct WindowStats {
    /// Number of requests that completed in the window.
    requests: u64,
    /// Maximum latency in microseconds of the requests that completed in the window.
    max_us: u64,
}

/// Records latencies per window, and the longest gap between acknowledgements.
#[derive(Debug)]
struct StallRecorder {
    window: MeasurementWindow,
    latency_histogram: Histogram<u64>,
    window_stats: Vec<WindowStats>,
    last_ack_at: Instant,
    /// Number of requests that completed within the measurement window.
    completed_request_count: u64,
    /// The duration and the start of the longest gap between acknowledgements.
    longest_ack_gap: (Duration, Instant),
}

impl StallRecorder {
    fn new(window: MeasurementWindow) -> Self {
        let slots = (window.end - window.start).as_millis().div_ceil(WINDOW.as_millis());
        Self {
            window,
            latency_histogram: new_latency_histogram(),
            window_stats: vec![
                WindowStats::default();
                usize::try_from(slots).expect("the run lasts at most a day")
            ],
            last_ack_at: window.start,
            completed_request_count: 0,
            longest_ack_gap: (Duration::ZERO, window.start),
        }
    }

    /// Records the gap from the previous acknowledgement to the given instant.
    fn record_ack_gap(&mut self, instant: Instant) {
        let gap = instant.saturating_duration_since(self.last_ack_at);
        if gap > self.longest_ack_gap.0 {
            self.longest_ack_gap = (gap, self.last_ack_at);
        }
        self.last_ack_at = instant;
    }
}

impl AckRecorder for StallRecorder {
    fn record(&mut self, ack: BatchAck) {
        // A response after the measurement window belongs to a request that was scheduled within it, so count it in the
        // last 100 ms interval.
        let at = ack.acked_at.min(self.window.end);
        let Some(since) = at.checked_duration_since(self.window.start) else { return };

        self.record_ack_gap(ack.acked_at);
        self.completed_request_count += u64::from(self.window.contains(ack.acked_at));
        let took = micros(ack.latency());
        self.latency_histogram.saturating_record(took);
        let slot = (since.as_millis() / WINDOW.as_millis()) as usize;
        let last = self.window_stats.len() - 1;
        let slot = &mut self.window_stats[slot.min(last)];
        slot.requests += 1;
        slot.max_us = slot.max_us.max(took);
    }
}

/// The results of `bench stall`.
#[derive(Debug, Serialize)]
struct StallResults {
    machine: HostInfo,
    brokers: u64,
    rtt_us: Option<u64>,
    client_rtt_us: Option<u64>,
    rate: u64,
    batch: u64,
    size: u64,
    seconds: u64,
    requests: u64,
    records: u64,
    #[serde(flatten)]
    latency: LatencyPercentiles,
    /// The longest time without an acknowledgement, in microseconds.
    longest_gap_us: u64,
    /// When the longest gap started, in milliseconds since the start of the measurement.
    longest_gap_at_ms: u64,
    /// Number of windows without any acknowledgement.
    stalled_windows: u64,
    window_ms: u64,
    /// Number of windows by their maximum latency, in power-of-two buckets.
    histogram: Vec<HistogramBucket>,
    windows: Vec<WindowStats>,
    #[serde(flatten)]
    costs: BrokerResourceUsage,
    relay_overflowed: u64,
    /// Number of requests that were scheduled but never sent. They are slower than any reported latency, and are not
    /// counted in any window.
    unsent_requests: u64,
    /// Warnings about the reliability of the results.
    warnings: Vec<String>,
}

/// A histogram bucket: the number of windows whose maximum latency falls into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
struct HistogramBucket {
    up_to_us: u64,
    windows: u64,
}

/// Groups the windows into power-of-two buckets by their maximum latency.
fn bucket_by_max_latency(slots: &[WindowStats]) -> Vec<HistogramBucket> {
    let times: Vec<_> =
        slots.iter().filter(|slot| slot.requests > 0).map(|slot| slot.max_us.max(1)).collect();
    let (Some(min), Some(max)) = (times.iter().min(), times.iter().max()) else { return Vec::new() };
    let min = min.next_power_of_two().ilog2();
    let max = max.next_power_of_two().ilog2();
    let bin = |power: u32| {
        let windows = times.iter().filter(|time| time.next_power_of_two().ilog2() == power).count() as u64;
        HistogramBucket { up_to_us: 1 << power, windows }
    };
    (min..=max).map(bin).collect()
}

pub(super) async fn run(args: StallArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut signals = ShutdownSignalListener::listen()?;
    let results = signals.run_until_signal(measure(&args, global)).await?;
    buffered_stdout::print_best_effort(&match args.output {
        ResultFormat::Table => format_text(&results),
        ResultFormat::Json => serde_json::to_string(&results).expect("the results serialize to JSON") + "\n",
        ResultFormat::Csv => format_csv(&results.windows),
    })
}

async fn measure(args: &StallArgs, global: &GlobalArgs) -> Result<StallResults, CliError> {
    let work_dir = create_work_dir(args.cluster.dir.as_ref())?;
    let machine = HostInfo::read((!args.cluster.existing).then(|| work_dir.path()));
    let progress = SweepProgress::new(1);
    machine.reliability_warnings().iter().for_each(|warning| progress.print(warning));

    let point = SweepPoint {
        records_per_batch: args.batch,
        record_bytes: args.size,
        load_mode: LoadMode::Rate(args.rate),
    };
    let mut target = args.cluster.start_or_connect(&work_dir, global, &progress).await?;
    progress.show_activity("running a steady load");

    let length = Duration::from_secs(args.seconds);
    let trial = TrialResult::run(&mut target, &point, length, &progress, StallRecorder::new).await?;
    progress.finish();
    let results = StallResults::new(args, machine, &target, trial);
    target.shutdown().await;
    Ok(results)
}

impl StallResults {
    fn new(
        args: &StallArgs,
        machine: HostInfo,
        target: &ClusterUnderTest,
        trial: TrialResult<StallRecorder>,
    ) -> Self {
        let TrialResult {
            recorder: mut stalls,
            unsent_requests,
            resource_usage: costs,
            proxy_overflow_drops: overflowed,
        } = trial;
        let scheduled = args.rate as f64 * args.seconds as f64 / args.batch as f64;
        let warning = missed_rate_warning(Some(scheduled), stalls.completed_request_count, unsent_requests);

        // Count a gap that lasts until the end of the window.
        stalls.record_ack_gap(stalls.last_ack_at.max(stalls.window.end));
        let (gap, started) = stalls.longest_ack_gap;
        let requests = stalls.latency_histogram.len();
        Self {
            machine,
            brokers: target.setup.broker_count,
            rtt_us: target.broker_rtt_us(),
            client_rtt_us: target.client_rtt_us(),
            rate: args.rate,
            batch: args.batch,
            size: args.size,
            seconds: args.seconds,
            requests,
            records: requests * args.batch,
            latency: latency_percentiles(&stalls.latency_histogram, unsent_requests),
            longest_gap_us: micros(gap),
            longest_gap_at_ms: micros(started - stalls.window.start) / 1000,
            stalled_windows: stalls.window_stats.iter().filter(|slot| slot.requests == 0).count() as u64,
            window_ms: WINDOW.as_millis() as u64,
            histogram: bucket_by_max_latency(&stalls.window_stats),
            windows: stalls.window_stats,
            costs,
            relay_overflowed: overflowed,
            unsent_requests,
            warnings: warning.into_iter().collect(),
        }
    }
}

fn format_csv(slots: &[WindowStats]) -> String {
    let line = |(at, slot): (usize, &WindowStats)| {
        format!("{},{},{}\n", at as u128 * WINDOW.as_millis(), slot.requests, slot.max_us)
    };
    "at_ms,requests,max_us\n".to_owned() + &slots.iter().enumerate().map(line).collect::<String>()
}

fn format_text(results: &StallResults) -> String {
    let StallResults { latency, rate, batch, size, seconds, unsent_requests: unsent, .. } = results;
    let mut text = format!(
        "{} per second of {size} bytes, {batch} per request, for {seconds} s; {} brokers\n\n",
        format_count_with_noun(*rate, "record"),
        results.brokers
    );
    let mut table = Table::new(["p50", "p99", "p99.9", "longest", "longest gap", "at s", "stalled windows"]);
    table.add_row(
        RowStyle::Plain,
        [
            format_latency(latency.p50_us, *unsent),
            format_latency(latency.p99_us, *unsent),
            format_latency(latency.p999_us, *unsent),
            format_latency(latency.max_us, *unsent),
            format_micros(results.longest_gap_us),
            format_number(results.longest_gap_at_ms as f64 / 1e3),
            format_thousands(results.stalled_windows),
        ],
    );
    text.push_str(&table.render_text(0..7));
    text.push_str("\n100 ms windows by their maximum latency:\n\n");

    let max = results.histogram.iter().map(|bin| bin.windows).max().unwrap_or(1).max(1);
    for HistogramBucket { up_to_us, windows } in &results.histogram {
        let width = (*windows as usize * BAR_MAX).div_ceil(max as usize);
        text.push_str(&format!(
            "  up to {:>8}  {:>7}  {}\n",
            format_micros(*up_to_us),
            format_thousands(*windows),
            "#".repeat(width)
        ));
    }

    for warning in &results.warnings {
        text.push_str(&format!("\n{warning}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn longest_gap_and_its_start_are_found() {
        let start = Instant::now();
        let from = start + MS * 1000;
        let mut stalls = StallRecorder::new(MeasurementWindow { start: from, end: from + MS * 500 });
        let mut complete = |started: u32, at: u32| {
            stalls.record(BatchAck {
                sent_at: start + MS * started,
                acked_at: start + MS * at,
                record_count: 1,
            });
        };

        complete(900, 950);
        complete(1000, 1010);
        complete(1020, 1030);
        complete(1040, 1250);
        complete(1240, 1260);
        complete(1490, 1510);
        assert_eq!(stalls.longest_ack_gap, (MS * 250, start + MS * 1260), "the gap extends past the window");

        let requests: Vec<_> = stalls.window_stats.iter().map(|slot| slot.requests).collect();
        assert_eq!(requests, [2, 0, 2, 0, 1], "responses before the window do not count");
        assert_eq!(stalls.window_stats[2].max_us, 210_000);
        assert_eq!(
            (stalls.latency_histogram.len(), stalls.completed_request_count),
            (5, 4),
            "one response came after the window"
        );
    }

    #[test]
    fn windows_are_bucketed_by_powers_of_two() {
        let slot = |max_us| WindowStats { requests: 1, max_us };
        let bins =
            bucket_by_max_latency(&[slot(300), slot(400), slot(1025), slot(512), WindowStats::default()]);
        let buckets: Vec<_> = bins.iter().map(|bin| (bin.up_to_us, bin.windows)).collect();
        assert_eq!(buckets, [(512, 3), (1024, 0), (2048, 1)]);
        assert_eq!(format_csv(&[slot(3), slot(4)]), "at_ms,requests,max_us\n0,1,3\n100,1,4\n");
    }
}

//! `sequor-lab bench append`: measures records a second and latency, over batches, requests in flight, sizes, brokers
//! and round trips.
//!
//! ```text
//!   for each cluster (brokers, round trip)        started; the bench waits until it is at rest
//!     for each load (size, in flight or rate, batch)
//!       session ─► warm-up ─► window: answers count ─► wait for the requests in flight
//!                             ▲ counters              ▲ counters
//! ```
//!
//! A record counts if it was acknowledged within the window, that is, if a majority has it on stable storage. When the
//! log of a cluster has grown large, the next load gets a new cluster, so a sweep does not fill the disk.

use std::{path::PathBuf, time::Duration};

use clap::ValueHint;

use super::{
    findings::{Findings, Settings},
    form::Form,
    limits::Limits,
    lists::{Point, Pressure, Stage, Sweep, between, round_trip},
    machine::Machine,
    meter::Meter,
    outcome::{self, Outcome},
    progress::{Progress, say},
    report::{self, Page},
    target::{Target, place},
    trial::{Trial, WARM_UP},
};
use sequor_cli_common::{global::Global, exit::{Context as _, Exit, Failure}, interruption::Interruptions, terminal::{output, visible::visible_path}};
use sequor_cli::local::{load::batch, place::Place};

/// When a log holds more bytes of values than this, the next load gets a new cluster. Bytes.
const LOG_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers as child processes on this machine. It measures every combination of the lists, \
one after the other. A batch is the records of one request. Requests are never joined.

By default, the next request leaves when an answer arrives (closed loop). With --rate, a clock decides when requests \
leave (open loop). Latency then starts at the moment at which the request should have left. Every request that \
should have left in the window is measured, however late its answer is. Requests that have not left 5 s after the \
window count as the slowest of all. The output says so if the cluster acknowledged less than 99 % of the rate.

With --rtt, a relay delays all messages between client and brokers, and between the brokers. Heartbeats and election \
timeouts grow with the round trip. The relay needs no root rights, but it uses CPU time.

Missing values are null in JSON and empty in CSV. For example, CPU time and memory are unknown for --existing \
clusters.

Examples:
  sequor-lab bench append
  sequor-lab bench append --report out
  sequor-lab bench append --batch 1,64 --in-flight 1 --rtt 0,1ms,5ms,30ms -o csv
  sequor-lab bench append --rate 1000,20000 --batch 1 --seconds 30 -o json
  sequor-lab --context demo/context.toml bench append --existing --batch 1,100")]
pub(super) struct AppendArgs {
    /// Records in a request.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,10,100,1000", value_parser = between(1..=65_536))]
    batch: Vec<u64>,

    /// Requests in flight (closed loop).
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,16", value_parser = between(1..=4096))]
    in_flight: Vec<u64>,

    /// Records a second, independent of the answers (open loop).
    #[arg(long, value_name = "LIST", value_delimiter = ',', conflicts_with = "in_flight", value_parser = between(1..=100_000_000))]
    rate: Vec<u64>,

    /// Size of a record's value. Bytes.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "256", value_parser = between(0..=900_000))]
    size: Vec<u64>,

    /// Number of brokers.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "3", value_parser = between(1..=9))]
    brokers: Vec<u64>,

    /// Round trip between any two programs: 0, 500us, 5ms, up to 2s.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "0", value_parser = round_trip)]
    rtt: Vec<Duration>,

    /// How long to measure each combination, after a warm-up. Seconds.
    #[arg(long, value_name = "S", default_value = "2", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,

    /// First measure the limits of this machine: disk, QUIC and memory.
    #[arg(long)]
    raw_limits: bool,

    /// Write a report with charts to DIR/index.html. This also measures the limits of the machine.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    report: Option<PathBuf>,

    /// Measure the running cluster of the context instead. The records stay in its log.
    #[arg(long, conflicts_with_all = ["brokers", "rtt", "set"])]
    existing: bool,

    /// Create the clusters in this existing directory. Choose a directory on the disk to measure.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,

    /// Set a configuration key of the brokers. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = sequor_cli::operation::serve::assignment)]
    set: Vec<(String, String)>,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: Form,
}

pub(super) async fn run(args: AppendArgs, global: &Global) -> Result<(), Failure> {
    let mut interruptions = Interruptions::listen()?;
    let mut findings = None;
    let ended = interruptions.during(find(&args, global, &mut findings)).await;
    // If something fails late, the earlier results are still printed.
    if let Some(mut findings) = findings.filter(|findings| ended.is_ok() || !findings.results.is_empty()) {
        findings.judge(ended.is_ok());
        let told = tell(&args, &findings);
        return ended.and(told);
    }
    ended
}

fn tell(args: &AppendArgs, findings: &Findings) -> Result<(), Failure> {
    // Prints the results before anything else can fail.
    if args.output == Form::Csv {
        findings.doubts.iter().for_each(|doubt| say(doubt));
    }
    output::tell(&match args.output {
        Form::Table => findings.text(),
        Form::Json => serde_json::to_string(findings).expect("it has string keys") + "\n",
        Form::Csv => outcome::csv(&findings.results),
    })?;
    if let Some(dir) = &args.report {
        let path = report::write(dir, &Page::of(findings))?;
        output::tell(&match args.output {
            Form::Table => format!("\nThe report is {}\n", visible_path(&path)),
            Form::Json | Form::Csv => String::new(),
        })?;
    }
    match findings.results.iter().all(|outcome| outcome.requests == 0) {
        true => Err(Exit::Unreachable.because(
            "in no window was any request answered: measure for longer (--seconds), or put less on it",
        )),
        false => Ok(()),
    }
}

/// Measures everything. `findings` always holds the results so far.
async fn find(args: &AppendArgs, global: &Global, findings: &mut Option<Findings>) -> Result<(), Failure> {
    let (sweep, left_out) = sweep(args)?;
    args.report.as_deref().map(report::prepare).transpose()?;
    let place = place(args.dir.as_ref())?;
    let machine = Machine::read((!args.existing).then(|| place.path()));
    let mut progress = Progress::new(sweep.count());
    machine.doubts().iter().chain(&left_out).for_each(|doubt| progress.news(doubt));
    let mut limits = None;
    if args.raw_limits || args.report.is_some() {
        progress.begin("what disk, QUIC and memory can do");
        let dir = place.path().to_path_buf();
        let measured = tokio::task::spawn_blocking(move || Limits::measure(&dir)).await;
        let measured: Result<_, Failure> =
            measured.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        limits = Some(measured?);
    }
    let settings = Settings {
        seconds: args.seconds,
        warm_up_ms: WARM_UP.as_millis() as u64,
        acks: "quorum",
        cluster: if args.existing { "existing" } else { "own" },
        set: args.set.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        left_out,
    };
    let (results, advice, doubts) = Default::default();
    let Findings { results, .. } =
        findings.insert(Findings { machine, settings, limits, results, advice, doubts });
    for stage in &sweep.stages {
        measure_stage(args, global, &place, (stage, &sweep.points), &mut progress, results).await?;
    }
    progress.finish();
    Ok(())
}

/// The combinations that can be measured, and the reasons against the others.
fn sweep(args: &AppendArgs) -> Result<(Sweep, Vec<String>), Failure> {
    let pressures: Vec<_> = match args.rate.is_empty() {
        true => args.in_flight.iter().copied().map(Pressure::InFlight).collect(),
        false => args.rate.iter().copied().map(Pressure::Rate).collect(),
    };
    // An existing cluster has a fixed size and a fixed round trip.
    let stages: (&[u64], &[Duration]) =
        if args.existing { (&[1], &[Duration::ZERO]) } else { (&args.brokers, &args.rtt) };
    let mut sweep = Sweep::new(stages, (&args.size, &args.batch), &pressures);
    let (mut left_out, mut last) = (Vec::new(), None);
    sweep.points.retain(|point| match batch(point.batch, point.size) {
        Ok(_) => true,
        Err(error) => {
            left_out.push(format!("left out: {error}"));
            last = Some(error);
            false
        }
    });
    left_out.dedup();
    match last {
        Some(error) if sweep.points.is_empty() => {
            Err(error).context(|| "none of the batches fits a request".to_owned())
        }
        _ => Ok((sweep, left_out)),
    }
}

/// Measures all loads on clusters of one kind.
async fn measure_stage(
    args: &AppendArgs,
    global: &Global,
    place: &Place,
    (stage, points): (&Stage, &[Point]),
    progress: &mut Progress,
    results: &mut Vec<Outcome>,
) -> Result<(), Failure> {
    let mut target: Option<Target> = None;
    let mut held = 0;
    for point in points {
        if held > LOG_BYTES_MAX
            && !args.existing
            && let Some(full) = target.take()
        {
            full.end().await;
        }
        let mut at = match target.take() {
            Some(target) => target,
            None => {
                held = 0;
                progress.begin("a cluster starts");
                start(args, global, place, stage, progress).await?
            }
        };
        progress.begin(&Outcome::title(point));
        let length = Duration::from_secs(args.seconds);
        let trial =
            Trial::run(&mut at, point, length, progress, |window| Meter::new(window, point.pressure)).await?;
        let outcome = Outcome::new(&at, point, length, &trial);
        progress.end(&format!("{}: {}", Outcome::title(point), outcome.line()));
        held += outcome.records * point.size;
        results.push(outcome);
        target = Some(at);
    }
    if let Some(target) = target {
        target.end().await;
    }
    Ok(())
}

async fn start(
    args: &AppendArgs,
    global: &Global,
    place: &Place,
    stage: &Stage,
    progress: &Progress,
) -> Result<Target, Failure> {
    if args.existing {
        return Target::existing(global).await;
    }
    Target::start(place, *stage, &args.set, (global, progress)).await
}

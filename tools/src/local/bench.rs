//! `sequor bench`: measures how many records a second are appended for each batch size, and the latency of a batch.
//!
//! `quickstart` prints the same table. `sequor-lab bench` has all other measurements.

use std::{path::PathBuf, time::Duration};

use clap::ValueHint;
use indicatif::{ProgressBar, ProgressStyle};

use sequor_client::{
    Client, Config,
    protocol::limits::{BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX},
};

use sequor_cli_common::{global::{Global, Shape}, exit::Failure, interruption::Interruptions, remote, terminal::{output, words::count}};
use crate::local::{cluster::{Cluster, connect, wait_for_leader}, load::{self, Load, Row}, place::Place};

/// Brokers of the measured cluster.
const BROKERS: usize = 3;
/// Largest record. Bytes.
const SIZE_MAX: u64 = 512 << 10;
/// Longest time for one row. Seconds.
const SECONDS_MAX: f64 = 3600.0;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts three brokers on this machine and removes them afterwards. For useful figures, use a release \
build and a real disk, and run nothing else meanwhile.

Examples:
  sequor bench
  sequor bench --batch 1,100 --in-flight 1,16,64 --size 512 --seconds 10
  sequor --context demo/context.toml bench --existing -o json")]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    sweep: Sweep,

    /// Measure the running cluster of the context instead. The records stay in its log.
    #[arg(long, conflicts_with = "keep")]
    existing: bool,

    /// Create the cluster in this directory and keep it. Choose a directory on the disk to measure.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    keep: Option<PathBuf>,

    /// How to print the figures.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

// The measured combinations: each batch size with each number of batches in flight.
#[derive(Debug, clap::Args)]
pub(crate) struct Sweep {
    /// Records in a batch. The table has a row for each number.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,10,100,1000",
          value_parser = clap::value_parser!(u64).range(1..=BATCH_RECORDS_MAX as u64))]
    batch: Vec<u64>,

    /// Batches in flight. The table has a row for each number.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,16",
          value_parser = clap::value_parser!(u64).range(1..=IN_FLIGHT_BATCHES_MAX as u64))]
    in_flight: Vec<u64>,

    /// Size of a record. Bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 128, value_parser = clap::value_parser!(u64).range(0..=SIZE_MAX))]
    size: u64,

    /// How long to measure each row. Seconds.
    #[arg(long, value_name = "S", default_value = "2", value_parser = seconds)]
    seconds: Duration,
}

pub(crate) async fn run(args: BenchArgs, global: &Global) -> Result<(), Failure> {
    let mut interruptions = Interruptions::listen()?;
    // A signal drops an unfinished measurement, which stops and removes its cluster.
    let rows = interruptions.during(measure(&args, global)).await?;
    match args.output {
        Shape::Table => output::tell(&args.sweep.table(&rows)),
        Shape::Json => output::tell(&(serde_json::to_string(&rows).expect("rows have string keys") + "\n")),
    }
}

async fn measure(args: &BenchArgs, global: &Global) -> Result<Vec<Row>, Failure> {
    args.sweep.check()?;
    if args.existing {
        return args.sweep.measure(remote::connect(global).await?).await;
    }
    let place = Place::new(args.keep.clone(), "sequor-bench-")?;
    let mut cluster = Cluster::start(place.path(), BROKERS)?;
    let config = Config { deadline: global.deadline.get()?, ..Config::load(cluster.context())? };
    let client = connect(&mut cluster, &config).await?;
    wait_for_leader(&mut cluster, &client, &config).await?;
    args.sweep.measure(client).await
}

impl Sweep {
    /// Checks that each batch fits a request, before any time is spent on measuring.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.batch.iter().try_for_each(|batch| load::batch(*batch, self.size).map(drop))
    }

    /// Measures every row of the table, then closes the client.
    pub(crate) async fn measure(&self, client: Client) -> Result<Vec<Row>, Failure> {
        let progress = bar("{bar:40} {pos} of {len} rows measured");
        progress.set_length(self.loads().count() as u64);
        let mut rows = Vec::new();
        for load in self.loads() {
            rows.push(load::measure(&client, load).await?);
            progress.inc(1);
        }
        progress.finish_and_clear();
        client.close().await;
        Ok(rows)
    }

    fn loads(&self) -> impl Iterator<Item = Load> {
        let all = self
            .in_flight
            .iter()
            .flat_map(|in_flight| self.batch.iter().map(move |batch| (batch, in_flight)));
        all.map(move |(batch, in_flight)| Load {
            batch: *batch,
            in_flight: usize::try_from(*in_flight).expect("it has a limit"),
            record_bytes: self.size,
            time: self.seconds,
        })
    }

    /// The rows as a table for people.
    pub(crate) fn table(&self, rows: &[Row]) -> String {
        let (record, seconds) = (count(self.size, "byte"), self.seconds.as_secs_f64());
        format!(
            "Confirmed records of {record} per second, {seconds} s for each row; p50 and p99 of the time to confirm a \
             batch:\n\n{}",
            load::render(rows)
        )
    }
}

/// A progress bar on a terminal; elsewhere nothing.
pub(crate) fn bar(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is sound");
    sequor_cli_common::terminal::stderr::bar(Some(0)).with_style(style)
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "it is not a number of seconds".to_owned())?;
    if seconds > 0.0 && seconds <= SECONDS_MAX {
        return Ok(Duration::from_secs_f64(seconds));
    }
    Err(format!("it has to be more than 0 and at most {SECONDS_MAX}"))
}

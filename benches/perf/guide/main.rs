//! Times the examples of the guides, with default settings and a single-threaded client. `../guide.py` starts the
//! brokers, and compares builds.
//!
//! ```text
//! guide [--seconds S] [--callers N,…] [all | WORKLOAD…]
//! ```
//!
//! The default workloads are the main ones: see [`MAIN`]. The program finds its cluster with `Config::find`, and leaves
//! its records there. It prints a table on a terminal, and otherwise JSON lines. A wrong result ends it with an error.
//!
//! It uses only the public API, so that it also compiles in an older commit: see `recent.rs`.

mod consumers;
mod coordination;
mod load;
mod producers;
mod recent;

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::{Duration, SystemTime},
};

use futures_util::future::LocalBoxFuture;
use sequor_client::{Client, Config};
use tokio::task::LocalSet;

use crate::load::{Measurement, Result, Run};

/// The workloads that run by default, with their numbers of callers.
const MAIN: [(&str, u64); 8] = [
    ("send-1-topic", 1),
    ("send-2-topics", 1),
    ("send-100-topics", 1),
    ("record-once", 256),
    ("commit-each", 1),
    ("handler-loop", 1),
    ("group-1-partition", 1),
    ("group-32-partitions", 1),
];

/// A name, and the function that measures it.
type Workload = (&'static str, fn(Run) -> LocalBoxFuture<'static, Result<Measurement>>);

#[derive(Debug)]
struct Options {
    duration: Duration,
    callers: Vec<u64>,
    names: Vec<String>,
}

impl Options {
    fn parse() -> Result<Self> {
        let mut options = Self { duration: Duration::from_secs(3), callers: vec![1, 256], names: Vec::new() };
        let mut arguments = std::env::args().skip(1);
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{argument} needs a value"));
            match argument.as_str() {
                "--seconds" => options.duration = Duration::try_from_secs_f64(value()?.parse()?)?,
                "--callers" => {
                    options.callers = value()?.split(',').map(str::parse).collect::<Result<_, _>>()?;
                }
                _ => options.names.push(argument),
            }
        }
        Ok(options)
    }

    /// Returns the selected workloads, each with a number of callers.
    fn select(&self) -> Result<Vec<(Workload, u64)>> {
        let sequential = [producers::SEQUENTIAL, consumers::SEQUENTIAL, recent::SEQUENTIAL].concat();
        let concurrent =
            [producers::CONCURRENT, consumers::CONCURRENT, coordination::CONCURRENT, recent::CONCURRENT]
                .concat();
        let all = [sequential.as_slice(), concurrent.as_slice()].concat();
        if let Some(unknown) =
            self.names.iter().find(|name| *name != "all" && all.iter().all(|it| it.0 != *name))
        {
            let known: Vec<_> = all.iter().map(|it| it.0).collect();
            return Err(
                format!("there is no workload {unknown}: use `all`, or one of {}", known.join(", ")).into()
            );
        }

        if self.names.is_empty() {
            let find = |(name, callers): (&str, u64)| Some((*all.iter().find(|it| it.0 == name)?, callers));
            return Ok(MAIN.into_iter().filter_map(find).collect());
        }
        let mut runs: Vec<_> = sequential.into_iter().map(|workload| (workload, 1)).collect();
        for workload in concurrent {
            runs.extend(self.callers.iter().map(|callers| (workload, *callers)));
        }
        runs.retain(|(workload, _)| self.names.iter().any(|name| name == "all" || name == workload.0));
        Ok(runs)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse()?;
    let runs = options.select()?;
    let config = Config::find()?;
    let mut output = io::stdout();
    if output.is_terminal() {
        writeln!(output, "{:<24}{:>8}{:>14}", "workload", "callers", "per second")?;
    }

    for ((name, measure), callers) in runs {
        let client = Client::connect(&config).await?;
        let unique_name = format!("{name}-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_micros());
        let run = Run { client: client.clone(), name: unique_name, duration: options.duration, callers };
        let measured = LocalSet::new().run_until(measure(run)).await;
        let Measurement { count, elapsed } = measured.map_err(|error| format!("{name}: {error:?}"))?;
        client.close().await?;

        let per_second = f64::from(u32::try_from(count)?) / elapsed.as_secs_f64();
        if output.is_terminal() {
            writeln!(output, "{name:<24}{callers:>8}{per_second:>14.0}")?;
        } else {
            let row = serde_json::json!({ "workload": name, "callers": callers, "per_second": per_second });
            writeln!(output, "{row}")?;
        }
    }
    Ok(())
}

//! The loads that `bench` measures: each batch size with each number of batches in flight.

use std::{collections::BTreeSet, time::Duration};

use clap::builder::ArgPredicate;
use indicatif::ProgressBar;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::{format_count_with_noun, format_thousands},
};
use sequor_client::{
    Client,
    protocol::limits::{BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX},
};

use super::{
    end_to_end::{self, RateRow},
    progress_bar,
};
use crate::local_cluster::{
    load_generator::{self, BenchRow, LoadParams},
    network_latency::NetworkLatency,
};

/// Maximum record size in bytes.
const RECORD_BYTES_MAX: u64 = 512 << 10;
/// Maximum rate in records per second.
const RATE_MAX: u64 = 100_000_000;
/// Maximum duration of one measurement in seconds.
const SECONDS_MAX: f64 = 3600.0;

#[derive(Debug, clap::Args)]
pub(super) struct BenchSweepArgs {
    /// Batch sizes to measure, in records. With --rate, the default is 1.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,10,100,1000",
          default_value_if("rate", ArgPredicate::IsPresent, "1"),
          value_parser = clap::value_parser!(u64).range(1..=BATCH_RECORDS_MAX as u64))]
    batch: Vec<u64>,

    /// Numbers of in-flight batches to measure.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,16",
          value_parser = clap::value_parser!(u64).range(1..=IN_FLIGHT_BATCHES_MAX as u64))]
    in_flight: Vec<u64>,

    /// Send this many records per second on a fixed schedule, and measure the latency from the producer to a reader.
    #[arg(long, value_name = "N", conflicts_with = "in_flight",
          value_parser = clap::value_parser!(u64).range(1..=RATE_MAX))]
    pub(super) rate: Option<u64>,

    /// Record size in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 128,
          value_parser = clap::value_parser!(u64).range(0..=RECORD_BYTES_MAX))]
    size: u64,

    /// Duration of each measurement in seconds.
    #[arg(long, value_name = "S", default_value = "2", value_parser = parse_seconds)]
    seconds: Duration,
}

impl BenchSweepArgs {
    /// Checks that every batch fits into a request, and that a measurement at a fixed rate has at least one batch.
    pub(super) fn check_batch_sizes(&self) -> Result<(), CliError> {
        for &batch in &self.batch {
            load_generator::build_batch(batch, self.size)?;
            if self.rate.is_some_and(|rate| batch as f64 / rate as f64 > self.seconds.as_secs_f64()) {
                return Err(CliExitCode::Usage.with_message(format!(
                    "the measurement is shorter than the interval between two batches of {}: raise --seconds or --rate",
                    format_count_with_noun(batch, "record")
                )));
            }
        }
        Ok(())
    }

    /// Returns a progress bar for measuring every load on each of `clusters` clusters.
    pub(super) fn progress_bar(&self, clusters: usize) -> ProgressBar {
        let progress = progress_bar("{bar:40} {pos} of {len} measurements");
        progress.set_length((clusters * self.load_combinations(NetworkLatency::default()).len()) as u64);
        progress
    }

    /// Measures every load, then closes the client. `latency` is the latency that was added to the cluster's network.
    pub(super) async fn measure_loads(
        &self,
        client: Client,
        latency: NetworkLatency,
        progress: &ProgressBar,
    ) -> Result<Vec<BenchRow>, CliError> {
        let mut rows = Vec::new();
        for load in self.load_combinations(latency) {
            rows.push(load_generator::measure_load(&client, load).await?);
            progress.inc(1);
        }
        client.close_without_flush().await;
        Ok(rows)
    }

    /// Measures every load at `rate` records per second, then closes the clients.
    pub(super) async fn measure_loads_at_rate(
        &self,
        (writer, reader): (Client, Client),
        rate: u64,
        read_timeout: Duration,
        latency: NetworkLatency,
        progress: &ProgressBar,
    ) -> Result<Vec<RateRow>, CliError> {
        let mut rows = Vec::new();
        for load in self.load_combinations(latency) {
            rows.push(Box::pin(end_to_end::measure_rate(&writer, &reader, load, rate, read_timeout)).await?);
            progress.inc(1);
        }
        writer.close_without_flush().await;
        reader.close_without_flush().await;
        Ok(rows)
    }

    /// Returns the distinct loads, ordered by batches in flight and then by batch size.
    fn load_combinations(&self, added_latency: NetworkLatency) -> Vec<LoadParams> {
        // In an open loop, only the schedule should limit the rate.
        let counts =
            if self.rate.is_some() { vec![IN_FLIGHT_BATCHES_MAX as u64] } else { self.in_flight.clone() };
        let pairs = counts.iter().flat_map(|in_flight| self.batch.iter().map(|batch| (*in_flight, *batch)));
        let load = |(in_flight, records_per_batch)| LoadParams {
            records_per_batch,
            batches_in_flight: usize::try_from(in_flight).expect("clap limits the range"),
            record_bytes: self.size,
            duration: self.seconds,
            added_latency,
        };
        pairs.collect::<BTreeSet<_>>().into_iter().map(load).collect()
    }

    /// Describes what all loads have in common.
    pub(super) fn describe_shared_params(&self) -> String {
        let rate = self.rate.map(|rate| format!(" at {}/s", format_thousands(rate))).unwrap_or_default();
        format!(
            "records of {}{rate}, {} s per result",
            format_count_with_noun(self.size, "byte"),
            self.seconds.as_secs_f64()
        )
    }
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "expected a number of seconds".to_owned())?;
    if seconds > 0.0 && seconds <= SECONDS_MAX {
        return Ok(Duration::from_secs_f64(seconds));
    }
    Err(format!("must be greater than 0 and at most {SECONDS_MAX}"))
}

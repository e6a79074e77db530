//! The flags of `sequor-lab torture`.

use std::{path::PathBuf, time::Duration};

use clap::ValueHint;
use sequor_cli_common::global_flags::OutputFormat;

use super::{
    fault_kinds::{Fault, FaultSelection},
    stop_conditions::StopCondition,
};

/// Default duration of a run in seconds.
const DEFAULT_SECONDS: u64 = 60;
/// Default rate limit in records per second. Not used if both `--kills` and `--records` are given.
const DEFAULT_RATE: u64 = 10_000;
/// Maximum number of producers. Each has its own connection, and a broker accepts 1000 connections.
const PRODUCERS_MAX: u64 = 200;
/// Maximum average number of records per batch.
const BATCH_MAX: u32 = 1_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers behind a proxy that delays, drops, duplicates and reorders datagrams. Clients \
write and read through the client library while faults, chosen by the seed, are injected one at a time. At the end, \
the command checks the results that writers and readers received against the log on every broker's disk.

The run ends when it has reached all given limits of --seconds, --kills and --records. With both --kills and \
--records, the records are spread over the kills.

Faults:
  leader, broker, cluster   SIGKILL to the leader, to any broker, to all at once
  restart                   SIGTERM to a broker
  pause                     SIGSTOP to a broker, and SIGCONT later
  partition, one-way        a network partition, in both directions or in one
  network                   delay, loss, duplication, reordering
  full                      the disk of the leader, or of all brokers, is full for a while
  sync                      an fsync of a broker fails

`full` needs root and loop devices. `sync` needs strace and ptrace permission. A fault that is not \
available on this machine is skipped, and listed in the report. If none of the given faults is available, the \
command exits with code 2.

Exit code 1: a guarantee was violated, or a problem on this machine prevented the run; the message says which. The \
directory with the history and all data is kept. Exit code 5: a broker exited unexpectedly, did not stop cleanly, or \
leaked open files, threads or memory; or the cluster did not recover after the last fault.

Examples:
  sequor-lab torture
  sequor-lab torture --seconds 600 --seed 7 --brokers 5 --history run.ndjson
  sequor-lab torture --faults all --seconds 300
  sequor-lab torture --faults leader --kills 1000 --records 10000000 --batch 9
  sequor-lab torture --check run.ndjson -o json")]
pub(crate) struct TortureArgs {
    /// Run until the leader has been killed this many times.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) kills: Option<u64>,

    /// Run until this number of records is acknowledged.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    records: Option<u64>,

    /// Minimum duration in seconds. Default: 60, if neither --kills nor --records is given.
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    seconds: Option<u64>,

    /// Seed of all random decisions. Default: a new one for each run.
    #[arg(long)]
    pub(super) seed: Option<u64>,

    /// Faults to inject, separated by commas, or `all`. Default: all faults that need neither root nor an external
    /// tool.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = Fault::parse)]
    pub(super) faults: Vec<FaultSelection>,

    /// Number of brokers: 3 or 5.
    #[arg(long, default_value = "3", value_parser = parse_broker_count)]
    pub(super) brokers: usize,

    /// Number of simultaneous producers.
    #[arg(long, default_value = "4", value_parser = clap::value_parser!(u64).range(1..=PRODUCERS_MAX))]
    pub(super) producers: u64,

    /// Average number of records in a batch.
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u32).range(1..=i64::from(BATCH_MAX)))]
    pub(super) batch: u32,

    /// Batches in flight for each producer.
    #[arg(long, default_value = "16", value_parser = clap::value_parser!(u64).range(1..=128))]
    pub(super) in_flight: u64,

    /// Maximum number of records per second. Ignored if both --kills and --records are given.
    #[arg(long, default_value_t = DEFAULT_RATE, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(super) rate: u64,

    /// Write the history to this file, and keep it.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(super) history: Option<PathBuf>,

    /// Create the cluster and the history in this directory, and keep both.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(super) keep: Option<PathBuf>,

    /// Run the checker on the history of an earlier run, without starting a cluster.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath,
          conflicts_with_all = ["kills", "records", "seconds", "seed", "faults", "history", "keep"])]
    pub(super) check: Option<PathBuf>,

    /// How to print the report.
    #[arg(short, long, default_value = "table")]
    pub(super) output: OutputFormat,
}

impl TortureArgs {
    pub(super) fn stop_condition(&self) -> StopCondition {
        let else_seconds = (self.kills.is_none() && self.records.is_none()).then_some(DEFAULT_SECONDS);
        let duration = self.seconds.or(else_seconds).map(Duration::from_secs);
        StopCondition { duration, leader_kills: self.kills, acked_records: self.records }
    }
}

fn parse_broker_count(text: &str) -> Result<usize, String> {
    match text {
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("must be 3 or 5".to_owned()),
    }
}

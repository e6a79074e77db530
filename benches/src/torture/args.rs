//! The flags of `sequor-lab torture`.

use std::{path::PathBuf, time::Duration};

use clap::ValueHint;

use super::{
    faults::{Chosen, Fault},
    goal::Goal,
};
use sequor_cli_common::global::Shape;

/// Time, if nothing else is asked for.
const SECONDS: u64 = 60;
/// Records a second, if the load is not spread over kills.
const RATE: u64 = 10_000;
/// Most producers that can be asked for: each has a connection to a broker, and a thousand are allowed.
const PRODUCERS_MAX: u64 = 200;
/// Most records in a batch, on average.
const BATCH_MAX: u32 = 1_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command starts its own brokers behind a relay that delays, loses, duplicates and reorders datagrams. Clients \
write and read through the library while faults happen one after the other, drawn from the seed. At the end, the \
command compares what clients were told, and what readers received, with the log on every broker's disk.

The run ends when it has reached all given limits of --seconds, --kills and --records. With both --kills and \
--records, the records are spread over the kills.

The faults:
  leader, broker, cluster   SIGKILL to the leader, to any broker, to all at once
  restart                   SIGTERM to a broker
  pause                     SIGSTOP to a broker, and SIGCONT later
  partition, one-way        brokers cannot reach each other; or in one direction only
  network                   delay, loss, duplication, reordering
  power                     power cut of one broker or of all, from copied images of their disks
  full                      the disk of the leader, or of all, is full for a while
  sync                      a sync of a broker fails

`power` and `full` need root and loop devices. `sync` needs strace and the right to trace. If a fault cannot happen \
on this machine, the command skips it, and the report says so. If none of the given faults can happen, the command \
ends with exit code 2.

Exit code 1: a promise was broken, or this machine prevented the run; the message says which. The directory with the \
history and all data is kept. 5: a broker ended by itself, did not stop cleanly, or holds too many open files, \
threads or memory; or the cluster did not recover after the last fault.

Examples:
  sequor-lab torture
  sequor-lab torture --seconds 600 --seed 7 --brokers 5 --history run.ndjson
  sequor-lab torture --faults all --seconds 300
  sequor-lab torture --faults leader --kills 1000 --records 10000000 --batch 9
  sequor-lab torture --check run.ndjson -o json")]
pub(crate) struct TortureArgs {
    /// Run until the leader was killed this often.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) kills: Option<u64>,

    /// Run until this number of records is acknowledged.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    records: Option<u64>,

    /// Shortest run, in seconds. Default: 60, if neither --kills nor --records is given.
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    seconds: Option<u64>,

    /// Seed of all random decisions. Default: a new one for each run.
    #[arg(long)]
    pub(super) seed: Option<u64>,

    /// Faults, separated by commas, or `all`. Default: all faults that need neither root nor a tool.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = Fault::parse)]
    pub(super) faults: Vec<Chosen>,

    /// Number of brokers: 3 or 5.
    #[arg(long, default_value = "3", value_parser = brokers)]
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

    /// Maximum number of records a second. With both --kills and --records, it does not apply.
    #[arg(long, default_value_t = RATE, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(super) rate: u64,

    /// Write the history to this file, and keep it.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(super) history: Option<PathBuf>,

    /// Create the cluster and the history in this directory, and keep both.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(super) keep: Option<PathBuf>,

    /// Only check the history of an earlier run.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath,
          conflicts_with_all = ["kills", "records", "seconds", "seed", "faults", "history", "keep"])]
    pub(super) check: Option<PathBuf>,

    /// How to print the report.
    #[arg(short, long, default_value = "table")]
    pub(super) output: Shape,
}

impl TortureArgs {
    pub(super) fn goal(&self) -> Goal {
        let else_seconds = (self.kills.is_none() && self.records.is_none()).then_some(SECONDS);
        let time = self.seconds.or(else_seconds).map(Duration::from_secs);
        Goal { time, kills: self.kills, records: self.records }
    }
}

fn brokers(text: &str) -> Result<usize, String> {
    match text {
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("it is 3 or 5".to_owned()),
    }
}

//! The flags of `sequor-lab bench hol-blocking`: which cases to run, and their sizes.

use std::path::PathBuf;

use clap::{ValueEnum, ValueHint};

use super::super::parameter_sweep::bounded_integer_parser;

pub(super) const MB: u64 = 1_000_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each case runs on its own cluster of three brokers with default settings, next to a latency probe that writes one \
key in a loop:

  delete        one delete of all --keys keys
  transactions  --transactions sequential transactions of 10,000 puts each
  listings      ten clients that list all --keys keys concurrently
  watchers      --watchers watchers of --values values of 100 kB
  large-values  --watchers watchers of a fifth as many values of 900 kB
  follower      a follower that catches up after missing --missed MB
  reads         --reads reads of 500 kB in flight
  semaphore     --waiters clients that wait for a lock with two slots
  quotas        100 clients that send ten times as many requests as their quota allows

\"p99\" is the latency probe's write latency, corrected for coordinated omission. \"busy p99\" is the baseline next \
to as many spinning threads as the case has clients (none for `quotas`). \"memory\" is the leader's RssAnon, before \
the workload and at its peak. The last column lists the targets that were missed.

Examples:
  sequor-lab bench hol-blocking --quick
  sequor-lab bench hol-blocking --case delete,listings --keys 100000")]
pub(crate) struct HolBlockingArgs {
    /// Cases to run.
    #[arg(
        long = "case",
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "delete,transactions,listings,watchers,large-values,follower,reads,semaphore,quotas"
    )]
    pub(super) cases: Vec<WorkloadCase>,

    /// Run all cases at small sizes, as a smoke test.
    #[arg(long)]
    pub(super) quick: bool,

    /// Number of keys for the cases that delete or list keys.
    #[arg(long, default_value = "1000000", default_value_if("quick", "true", "20000"),
          value_parser = bounded_integer_parser(1..=100_000_000))]
    pub(super) keys: u64,

    /// Number of transactions.
    #[arg(long, default_value = "100", default_value_if("quick", "true", "5"))]
    #[arg(value_parser = bounded_integer_parser(1..=100_000))]
    pub(super) transactions: u64,

    /// Number of watchers.
    #[arg(long, default_value = "170", default_value_if("quick", "true", "20"))]
    #[arg(value_parser = bounded_integer_parser(1..=1000))]
    pub(super) watchers: u64,

    /// Number of 100 kB values that the `watchers` case writes. `large-values` writes a fifth as many, of 900 kB each.
    #[arg(long, default_value = "300", default_value_if("quick", "true", "20"))]
    #[arg(value_parser = bounded_integer_parser(5..=100_000))]
    pub(super) values: u64,

    /// Amount of data that the restarted follower must catch up on, in MB.
    #[arg(long, value_name = "MB", default_value = "2000", default_value_if("quick", "true", "100"),
          value_parser = bounded_integer_parser(1..=100_000))]
    pub(super) missed: u64,

    /// Number of reads in flight.
    #[arg(long, default_value = "2000", default_value_if("quick", "true", "100"))]
    #[arg(value_parser = bounded_integer_parser(1..=16_000))]
    pub(super) reads: u64,

    /// Number of clients that wait for a semaphore.
    #[arg(long, default_value = "400", default_value_if("quick", "true", "40"))]
    #[arg(value_parser = bounded_integer_parser(1..=10_000))]
    pub(super) waiters: u64,

    /// Number of clients that exceed their quotas.
    #[arg(long, default_value = "100", default_value_if("quick", "true", "5"))]
    #[arg(value_parser = bounded_integer_parser(1..=1000))]
    pub(super) quota_clients: u64,

    /// Timeout for the workload of each case, in seconds.
    #[arg(long, value_name = "S", default_value = "300", default_value_if("quick", "true", "20"),
          value_parser = bounded_integer_parser(1..=600))]
    pub(super) seconds: u64,

    /// How long to measure the baseline latency while busy-looping threads load the CPUs, in milliseconds.
    #[arg(long, value_name = "MS", default_value = "10000", default_value_if("quick", "true", "200"),
          value_parser = bounded_integer_parser(1..=600_000))]
    pub(super) busy_ms: u64,

    /// Run the brokers with this `sequor` binary, for example one of another version.
    #[arg(long, value_name = "PATH", value_hint = ValueHint::FilePath)]
    pub(super) program: Option<PathBuf>,

    /// Create the clusters in this existing directory.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(super) dir: Option<PathBuf>,
}

/// A benchmark case: an expensive workload that runs while another client measures its own write latency. See
/// `workload.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum WorkloadCase {
    Delete,
    Transactions,
    Listings,
    Watchers,
    LargeValues,
    Follower,
    Reads,
    Semaphore,
    Quotas,
}

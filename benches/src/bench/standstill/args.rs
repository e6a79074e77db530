//! The flags of `sequor-lab bench standstill`: which cases run, and how large they are.

use std::path::PathBuf;

use clap::{ValueEnum, ValueHint};

use super::super::lists::between;

pub(super) const MB: u64 = 1_000_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each case runs on a cluster of its own, three brokers with default settings, beside somebody who writes one key \
again and again:

  delete        one deletion of all --keys keys
  transactions  --transactions transactions of 10,000 puts, one after the other
  listings      ten clients that list all --keys keys at once
  watchers      --watchers watchers of --values values of 100 kB
  large-values  --watchers watchers of a fifth as many values of 900 kB
  follower      a broker that was away while --missed MB were written
  reads         --reads reads of 500 kB in flight
  semaphore     --waiters clients that wait for a lock with two slots
  limits        100 clients that ask for ten times as much as their limit allows

\"p99\" is how long 99 of 100 writers would have waited who come at any moment, \"busy p99\" the same beside threads \
that only spin, as many as the case has clients; for `limits` there are none. \"Memory\" is the leader's own (RssAnon), before and at its peak. The \
last column names what misses its goal.

Examples:
  sequor-lab bench standstill --quick
  sequor-lab bench standstill --case delete,listings --keys 100000")]
pub(crate) struct StandstillArgs {
    /// Cases to run.
    #[arg(
        long = "case",
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "delete,transactions,listings,watchers,large-values,follower,reads,semaphore,limits"
    )]
    pub(super) cases: Vec<Case>,

    /// Run all cases in small sizes, to see whether everything works.
    #[arg(long)]
    pub(super) quick: bool,

    /// Number of keys to delete, and to list.
    #[arg(long, default_value = "1000000", default_value_if("quick", "true", "20000"),
          value_parser = between(1..=100_000_000))]
    pub(super) keys: u64,

    /// Number of transactions.
    #[arg(long, default_value = "100", default_value_if("quick", "true", "5"), value_parser = between(1..=100_000))]
    pub(super) transactions: u64,

    /// Number of watchers.
    #[arg(long, default_value = "170", default_value_if("quick", "true", "20"), value_parser = between(1..=1000))]
    pub(super) watchers: u64,

    /// Number of values of 100 kB that they watch. Of 900 kB there are a fifth as many.
    #[arg(long, default_value = "300", default_value_if("quick", "true", "20"), value_parser = between(5..=100_000))]
    pub(super) values: u64,

    /// What a follower missed. MB.
    #[arg(long, value_name = "MB", default_value = "2000", default_value_if("quick", "true", "100"),
          value_parser = between(1..=100_000))]
    pub(super) missed: u64,

    /// Number of reads in flight.
    #[arg(long, default_value = "2000", default_value_if("quick", "true", "100"), value_parser = between(1..=16_000))]
    pub(super) reads: u64,

    /// Number of clients that wait for a semaphore.
    #[arg(long, default_value = "400", default_value_if("quick", "true", "40"), value_parser = between(1..=10_000))]
    pub(super) waiters: u64,

    /// Longest time for the work of a case. What is not done by then is given up. Seconds.
    #[arg(long, value_name = "S", default_value = "300", default_value_if("quick", "true", "20"),
          value_parser = between(1..=600))]
    pub(super) seconds: u64,

    /// How long the bystander writes beside threads that only spin. Seconds.
    #[arg(long, value_name = "S", default_value = "10", default_value_if("quick", "true", "1"),
          value_parser = between(1..=600))]
    pub(super) busy_seconds: u64,

    /// Run the brokers with this `sequor` program, for example that of another version.
    #[arg(long, value_name = "PATH", value_hint = ValueHint::FilePath)]
    pub(super) program: Option<PathBuf>,

    /// Create the clusters in this existing directory.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(super) dir: Option<PathBuf>,
}

/// What is done beside the bystander. See `work.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Case {
    Delete,
    Transactions,
    Listings,
    Watchers,
    LargeValues,
    Follower,
    Reads,
    Semaphore,
    Limits,
}

//! `sequor-lab bench`: measures throughput, latency, and the time to recover from a failure.
//!
//! | file | noun |
//! |---|---|
//! | `append.rs` | `bench append`: records a second and latency, over everything that can be varied |
//! | `tail.rs` | `bench tail`: records a second that consumers read |
//! | `kv.rs` | `bench kv`: keys that are written, read and watched |
//! | `stall.rs` | `bench stall`: the longest time without an acknowledgement |
//! | `standstill/` | `bench standstill`: whether the work of some clients holds up everybody else |
//! | `failover.rs` | `bench failover`: from the death of the leader to the next acknowledgement |
//! | `lists.rs` | the values and combinations of a sweep |
//! | `target.rs` | the measured cluster |
//! | `load.rs`, `pace.rs` | the writer, and its clock in an open loop |
//! | `trial.rs` | one load on one cluster |
//! | `meter.rs`, `gauges.rs` | times and counts, and their costs |
//! | `limits/` | the limits of the machine |
//! | `outcome.rs`, `advice.rs`, `findings.rs` | the figures of one load, advice, and all of it together |
//! | `form.rs` | table, JSON or CSV; times and numbers for people |
//! | `report/` | the same as a page with charts |
//! | `machine.rs`, `progress.rs` | the machine, and the progress of a run |
//!
//! Each command starts its own cluster of processes on this machine, so its configuration is known. The output contains
//! that configuration, so that the measurement can be repeated elsewhere. The client is one thread of this process, and
//! the relay is another.

mod advice;
mod append;
mod failover;
mod findings;
mod form;
mod gauges;
mod kv;
mod limits;
mod lists;
mod load;
mod machine;
mod meter;
mod outcome;
mod pace;
mod progress;
mod report;
mod stall;
mod standstill;
mod tail;
mod target;
mod trial;

use clap::Subcommand;

use sequor_cli_common::{global::Global, exit::Failure};

#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure appends: records a second, latency and cost, over batch sizes, requests in flight and round trips.
    Append(append::AppendArgs),
    /// Measure reads: records a second with several consumers.
    Tail(tail::TailArgs),
    /// Measure keys: operations a second, latency, and the memory of the brokers.
    Kv(kv::KvArgs),
    /// Append at a steady rate, and find the longest time without an acknowledgement.
    Stall(stall::StallArgs),
    /// Let clients cause as much work as they can, and measure what that does to a writer beside them.
    Standstill(standstill::StandstillArgs),
    /// Kill the leader repeatedly under load, and measure the time until the next acknowledgement.
    Failover(failover::FailoverArgs),
}

pub(crate) async fn run(args: BenchArgs, global: &Global) -> Result<(), Failure> {
    match args.command {
        BenchCommand::Append(args) => append::run(args, global).await,
        BenchCommand::Tail(args) => tail::run(args, global).await,
        BenchCommand::Kv(args) => kv::run(args, global).await,
        BenchCommand::Stall(args) => stall::run(args, global).await,
        BenchCommand::Standstill(args) => standstill::run(args).await,
        BenchCommand::Failover(args) => failover::run(args, global).await,
    }
}

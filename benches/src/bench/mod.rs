//! `sequor-lab bench`: measures throughput, latency, and the time to recover from a failure.
//!
//! | file | contents |
//! |---|---|
//! | `append.rs` | `bench append`: write throughput and latency across a sweep of parameters |
//! | `consumer_throughput.rs` | `bench tail`: read throughput of consumers |
//! | `kv.rs` | `bench kv`: writing, reading and watching keys |
//! | `write_stall.rs` | `bench stall`: the longest gap between acknowledgements |
//! | `hol_blocking/` | `bench hol-blocking`: whether expensive requests of some clients block all others |
//! | `failover.rs` | `bench failover`: the time from a leader's death to the next acknowledgement |
//! | `parameter_sweep.rs` | the parameters of a sweep, and their combinations |
//! | `target_cluster.rs` | the cluster under test |
//! | `load_generator.rs` | the load generator, in a closed or an open loop |
//! | `warm_up_and_measure.rs` | one run of one load on one cluster |
//! | `latency_recorder.rs`, `resource_usage.rs` | throughput and latency; resource usage |
//! | `hardware_limits/` | the hardware limits of the host |
//! | `append_result.rs`, `sweep_results.rs` | the result of one load; the results of a whole sweep |
//! | `result_interpretation.rs` | advice and warnings |
//! | `output_format.rs` | output formats, and human-readable times |
//! | `report/` | the HTML report with charts |
//! | `progress_bar.rs` | progress output |
//!
//! Each benchmark starts its own cluster of local processes, so the cluster's configuration is known. The output
//! includes that configuration, so that the measurement can be reproduced elsewhere. The client runs on one thread of
//! this process, and the latency-injecting UDP proxy on another.

mod append;
mod append_result;
mod consumer_throughput;
mod failover;
mod hardware_limits;
mod hol_blocking;
mod kv;
mod latency_recorder;
mod load_generator;
mod output_format;
mod parameter_sweep;
mod progress_bar;
mod report;
mod resource_usage;
mod result_interpretation;
mod sweep_results;
mod target_cluster;
mod warm_up_and_measure;
mod write_stall;

use clap::Subcommand;
use sequor_cli_common::{exit_codes::CliError, global_flags::GlobalArgs};

#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure append throughput, latency and resource usage across batch sizes, requests in flight and round-trip
    /// times.
    Append(append::AppendArgs),
    /// Measure read throughput with several consumers.
    Tail(consumer_throughput::TailArgs),
    /// Measure key-value throughput, latency, and the memory use of the brokers.
    Kv(kv::KvArgs),
    /// Append at a steady rate, and find the longest time without an acknowledgement.
    Stall(write_stall::StallArgs),
    /// Measure head-of-line blocking: how clients with expensive requests affect a concurrent writer.
    HolBlocking(hol_blocking::HolBlockingArgs),
    /// Kill the leader repeatedly under load, and measure the time until the next acknowledgement.
    Failover(failover::FailoverArgs),
}

pub(crate) async fn run(args: BenchArgs, global: &GlobalArgs) -> Result<(), CliError> {
    match args.command {
        BenchCommand::Append(args) => append::run(args, global).await,
        BenchCommand::Tail(args) => consumer_throughput::run(args, global).await,
        BenchCommand::Kv(args) => kv::run(args, global).await,
        BenchCommand::Stall(args) => write_stall::run(args, global).await,
        BenchCommand::HolBlocking(args) => hol_blocking::run(args).await,
        BenchCommand::Failover(args) => failover::run(args, global).await,
    }
}

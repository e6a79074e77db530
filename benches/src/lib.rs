//! `sequor-lab`: simulation, chaos tests and benchmarks for sequor, and comparisons with similar systems.
//!
//! | file | command |
//! |---|---|
//! | `system/simulate/` | `simulate`: deterministic simulation of clusters, with faults derived from seeds |
//! | `system/torture/` | `torture`: a chaos test of real processes under load that checks every guarantee |
//! | `bench/` | `bench`: throughput, latency, and the time to recover from a failure |
//! | `growth/` | `growth`: how costs grow with the number of clients, names and idle days |
//! | `null_log/` | `null-log`: a baseline that only writes three copies to three disks |
//! | `delay_proxy.rs` | `delay`: adds a round-trip time to a cluster that a script has started |
//! | `id_allocation_load.rs` | `ids`: allocates unique IDs as fast as possible |
//! | `lease_keep_alive_load.rs` | `leases`: keeps many leases alive from many clients |
//!
//! | file | shared code |
//! |---|---|
//! | `measurement.rs`, `sweep_point.rs` | the result format of all benchmarks; batch size and requests in flight |
//! | `child_process.rs` | child processes that exit with this process |
//! | `process_cpu_time.rs` | CPU time of a process |
//!
//! The user-facing commands are in `tools`, which also provides the broker processes that `sequor-lab` starts, the
//! network emulator and the parts of a report. Exit codes and table formatting come from `tools/cli-common`. The
//! benchmark driver for other systems is a separate workspace that includes `measurement.rs`, `sweep_point.rs` and
//! `process_cpu_time.rs` by path. `micro/` holds the micro-benchmarks.

mod bench;
mod child_process;
mod delay_proxy;
mod growth;
mod id_allocation_load;
mod lease_keep_alive_load;
mod measurement;
mod null_log;
mod process_cpu_time;
mod sweep_point;
mod system;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use sequor_cli::admin::serve::{self, ServeArgs};
use sequor_cli_common::{
    arg_parsing, exit_codes::CliError, global_flags::GlobalArgs, process_lifecycle::block_on,
};
use tracing_subscriber::filter::LevelFilter;

use crate::system::{simulate, torture};

/// Test and benchmark sequor, and compare it with similar systems.
#[derive(Debug, Parser)]
#[command(name = "sequor-lab", version, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run deterministic simulations of whole clusters with injected faults, and check every guarantee.
    Simulate(simulate::SimulateArgs),
    /// Run a chaos test on a cluster of real processes under load, and check every guarantee.
    Torture(torture::TortureArgs),
    /// Benchmark a cluster: throughput, latency, resource usage and recovery time.
    Bench(bench::BenchArgs),
    /// Measure how CPU time, memory and the log grow with the number of clients, names and idle days.
    Growth(growth::GrowthArgs),
    /// Measure the baseline for a replicated log: write bytes to three disks, acknowledge them, and do nothing else.
    NullLog(null_log::NullLogArgs),
    /// Keep many leases alive. Print a line when all are granted, and the number that are left at the end.
    Leases(lease_keep_alive_load::LeasesArgs),
    /// Allocate unique IDs as fast as possible.
    Ids(id_allocation_load::IdsArgs),
    /// Delay the traffic of brokers that advertise other addresses than they listen on.
    Delay(delay_proxy::DelayArgs),
    /// Run one broker, as `sequor serve` does. The other commands use this to start their clusters.
    #[command(hide = true)]
    Serve(ServeArgs),
}

/// Parses the command line and runs the selected command. This is the entry point that `main.rs` calls.
pub fn main() -> ExitCode {
    sequor_cli::prepare_broker_logging();
    let cli: Cli = match arg_parsing::parse_args() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    let default_level = match cli.command {
        Command::Serve(_) => LevelFilter::INFO,
        _ => LevelFilter::WARN,
    };
    let global = cli.global.clone();
    sequor_cli_common::process_lifecycle::run_program("sequor-lab", &global, Some(default_level), || run(cli))
}

fn run(cli: Cli) -> Result<(), CliError> {
    let global = cli.global;
    match cli.command {
        Command::Simulate(args) => block_on(simulate::run(args)),
        Command::Torture(args) => block_on(torture::run(args, &global)),
        Command::Bench(args) => block_on(bench::run(args, &global)),
        Command::Growth(args) => block_on(growth::run(&args, &global)),
        Command::NullLog(args) => block_on(null_log::run(args)),
        Command::Leases(args) => block_on(lease_keep_alive_load::run(&args)),
        Command::Ids(args) => block_on(id_allocation_load::run(&args)),
        Command::Delay(args) => block_on(delay_proxy::run(&args)),
        Command::Serve(args) => serve::run(args),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }
}

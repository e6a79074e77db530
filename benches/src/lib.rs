//! `sequor-lab`: the program that attacks sequor, measures it, and compares it with its peers.
//!
//! | file | command |
//! |---|---|
//! | `simulate/` | `simulate`: clusters in virtual time, with faults drawn from seeds |
//! | `torture/` | `torture`: real processes under load and under attack, and whether every promise was kept |
//! | `bench/` | `bench`: throughput, latency, and the time to recover from a failure |
//! | `null_log/` | `null-log`: the cost of three copies on three disks, without anything else |
//! | `sameness/` | `sameness`: the same requests to etcd and to sequor |
//! | `ids.rs` | `ids`: unique numbers, as fast as possible |
//! | `leases.rs` | `leases`: many leases, kept alive from many clients |
//!
//! | file | what they share |
//! |---|---|
//! | `relay/` | a network that delays, loses, duplicates, reorders and cuts |
//! | `figure.rs`, `point.rs` | one measured point, as every program here prints it; batch and batches in flight |
//! | `child.rs` | a process that ends with this one |
//! | `cpu.rs`, `busy.rs` | CPU time of a process; the load of the machine |
//!
//! The commands of users are in `tools`. This program takes exit codes, tables and broker processes from there. The
//! driver of the peers is a workspace of its own, and includes `figure.rs`, `point.rs` and `cpu.rs` as files. `micro/`
//! holds the micro-benchmarks.

mod bench;
mod busy;
mod child;
mod cpu;
mod figure;
mod ids;
mod leases;
mod null_log;
mod point;
mod relay;
mod sameness;
mod simulate;
mod torture;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tracing_subscriber::filter::LevelFilter;

use sequor_cli_common::{program::block_on, parse, global::Global, exit::Failure};
use sequor_cli::operation::serve::{self, ServeArgs};

/// Attack sequor, measure it, and compare it with its peers.
#[derive(Debug, Parser)]
#[command(name = "sequor-lab", version, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Simulate whole clusters in virtual time, inject faults from seeds, and check every promise.
    Simulate(simulate::SimulateArgs),
    /// Attack a cluster of real processes under load, and check that every promise was kept.
    Torture(torture::TortureArgs),
    /// Benchmark a cluster: throughput, latency, cost and recovery.
    Bench(bench::BenchArgs),
    /// Measure the lower bound for a replicated log: store bytes on three disks, acknowledge them, and do nothing else.
    NullLog(null_log::NullLogArgs),
    /// Send the same requests to an etcd and a sequor cluster, and compare the answers.
    Sameness(sameness::SamenessArgs),
    /// Keep many leases alive. Print a line when all are granted, and at the end how many are left.
    Leases(leases::LeasesArgs),
    /// Take unique numbers as fast as possible.
    Ids(ids::IdsArgs),
    /// Run one broker, as `sequor serve` does. The other commands start their clusters with it.
    #[command(hide = true)]
    Serve(ServeArgs),
}

/// Runs the command line. `main.rs` calls only this.
pub fn main() -> ExitCode {
    sequor_cli::prepare_for_brokers();
    let cli: Cli = match parse::read() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    let usual = match cli.command {
        Command::Serve(_) => LevelFilter::INFO,
        _ => LevelFilter::WARN,
    };
    let global = cli.global.clone();
    sequor_cli_common::program::program("sequor-lab", &global, Some(usual), || run(cli))
}

fn run(cli: Cli) -> Result<(), Failure> {
    let global = cli.global;
    match cli.command {
        Command::Simulate(args) => block_on(simulate::run(args)),
        Command::Torture(args) => block_on(torture::run(args, &global)),
        Command::Bench(args) => block_on(bench::run(args, &global)),
        Command::NullLog(args) => block_on(null_log::run(args)),
        Command::Sameness(args) => block_on(sameness::run(&args)),
        Command::Leases(args) => block_on(leases::run(&args)),
        Command::Ids(args) => block_on(ids::run(&args)),
        Command::Serve(args) => serve::run(args),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}

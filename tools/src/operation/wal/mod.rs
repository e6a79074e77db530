//! `sequor wal`: the data directories of brokers that do not run. Only `repair` changes them.
//!
//! | file | noun |
//! |---|---|
//! | `verify.rs` | `wal verify`: is everything as it was written, and is the log the same in all directories? |
//! | `dump.rs` | `wal dump`: every block and entry, in order |
//! | `line.rs`, `effects.rs` | one line of it, and what an entry decided |
//! | `repair.rs` | `wal repair`: entries of a damaged log, out of old copies |
//! | `directory.rs` | one directory: opened, locked, its files looked at |
//! | `audit.rs` | what its entries hold, entry by entry |
//! | `comparison.rs` | the common committed prefix of several |
//! | `report.rs` | how a verification is told |
//!
//! What a log is, block by block, is read by `sequor-wal` in the way in which a broker reads it at its start; what its
//! entries mean, by `sequor-broker`. Nothing of either is known here a second time.

mod audit;
mod comparison;
mod directory;
mod dump;
mod effects;
mod line;
mod repair;
mod report;
mod verify;

use clap::Subcommand;

use sequor_cli_common::exit::Failure;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor wal verify sequor-dev/broker-?               the data of a stopped `sequor dev`
  sequor wal dump sequor-dev/broker-1 | less")]
pub(crate) struct WalArgs {
    #[command(subcommand)]
    command: WalCommand,
}

#[derive(Debug, Subcommand)]
enum WalCommand {
    /// Check data directories of stopped brokers for damage, and compare their logs. A running broker checks its own.
    Verify(verify::VerifyArgs),
    /// Print every block and every entry of a log.
    Dump(dump::DumpArgs),
    /// Repair the log of a stopped broker with entries from old copies, if no running broker has them any more.
    Repair(repair::RepairArgs),
}

pub(crate) async fn run(args: WalArgs) -> Result<(), Failure> {
    match args.command {
        WalCommand::Verify(args) => verify::run(&args),
        WalCommand::Dump(args) => dump::run(&args).await,
        WalCommand::Repair(args) => repair::run(&args).await,
    }
}

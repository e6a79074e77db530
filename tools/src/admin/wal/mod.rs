//! `sequor wal`: offline tools for the data directories of stopped brokers. Only `repair` modifies them.
//!
//! | file | contents |
//! |---|---|
//! | `verify.rs` | `wal verify`: checks directories for corruption, and compares their logs |
//! | `dump.rs` | `wal dump`: prints every block and entry, in order |
//! | `dump_output.rs`, `format_entry_effects.rs` | format one line of a dump, and the effects of an entry |
//! | `repair.rs` | `wal repair`: restores corrupt entries from old copies of the log |
//! | `data_directory.rs` | locks and inspects one data directory |
//! | `validate_entries.rs` | validates the contents of each entry |
//! | `compare_logs.rs` | compares the committed prefixes of several logs |
//! | `verify_report.rs` | formats the result of `wal verify` |
//!
//! Blocks are read by `sequor-wal` and entries are decoded by `sequor-broker`, with the same code that a broker runs at
//! startup. This module does not duplicate either format.

mod compare_logs;
mod data_directory;
mod dump;
mod dump_output;
mod format_entry_effects;
mod repair;
mod validate_entries;
mod verify;
mod verify_report;

use clap::Subcommand;
use sequor_cli_common::exit_codes::CliError;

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
    /// Check the data directories of stopped brokers for corruption, and compare their logs.
    Verify(verify::VerifyArgs),
    /// Print every block and every entry of a log.
    Dump(dump::DumpArgs),
    /// Repair the log of a stopped broker from old copies, if no running broker has the entries.
    Repair(repair::RepairArgs),
}

pub(crate) async fn run(args: WalArgs) -> Result<(), CliError> {
    match args.command {
        WalCommand::Verify(args) => verify::run(&args),
        WalCommand::Dump(args) => dump::run(&args).await,
        WalCommand::Repair(args) => repair::run(&args).await,
    }
}

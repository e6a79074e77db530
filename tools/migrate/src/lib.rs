//! `sequor migrate`: schema migrations, each exactly once. A program of its own, because it has drivers of databases,
//! which most users of `sequor` do not need.
//!
//! | file | noun |
//! |---|---|
//! | `scripts.rs` | a folder of migrations, with the names that other tools use |
//! | `sql/` | the statements of a script, and which of them cannot be part of a transaction |
//! | `database/` | a connection: SQL as text there, rows as text back |
//! | `target_database/` | one database, and what it says was done to it |
//! | `known.rs` | what the log knows of a database, and how it comes to agree with the database |
//! | `turn.rs` | how a command waits until it is the runner, and says what takes long |
//! | `options.rs`, `telling.rs` | what commands are told, and what they tell |
//! | `publish.rs`, `up.rs`, `down.rs`, `adopt.rs`, `status.rs` | the commands |
//!
//! Order and scripts are in the log (`sequor_jobs::Migrator`), and so is the lock: a pooler cannot break it, and a
//! runner that dies leaves nothing to be cleaned up. What was done is in the database, in the transaction that did it.

mod adopt;
mod database;
mod down;
mod known;
mod options;
mod publish;
mod scripts;
mod sql;
mod status;
mod target_database;
mod telling;
mod turn;
mod up;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tracing_subscriber::filter::LevelFilter;

use sequor_cli_common::{program::block_on, parse, global::Global, exit::Failure};

use sequor_cli_common::remote::connected;

const EXAMPLES: &str = "\
Publish the scripts when they are merged, and run them when you deploy, from as many machines at once as you like. One runner \
works, the others wait. Whatever is killed, each script is done once in each database.

Examples:
  sequor migrate up migrations --name shop --database postgres://shop@db/shop
  sequor migrate up migrations --name shop --database sqlite:shop.db
  sequor migrate status --name shop --database sqlite:shop.db
  sequor migrate adopt migrations --name shop --database postgres://shop@db/shop    golang-migrate, sqlx, goose, Flyway, dbmate
  sequor migrate why 0007_add_index --name shop";

/// Schema migrations, each exactly once.
#[derive(Debug, Parser)]
#[command(name = "sequor migrate", bin_name = "sequor migrate", version, after_help = EXAMPLES, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Put the scripts of a folder into the log, behind those that are there. Their order is the same everywhere from
    /// then on.
    Publish(publish::PublishArgs),
    /// Run what is missing.
    Up(up::UpArgs),
    /// Take the newest script back, or several.
    Down(down::DownArgs),
    /// Say that a database is gone, and with it what was done there.
    Forget(down::ForgetArgs),
    /// Say what is done in each database, and who runs migrations now.
    Status(status::StatusArgs),
    /// Take over the history of another tool: what it has done is not done again.
    Adopt(adopt::AdoptArgs),
    /// Say what became of a statement that nobody can look up, after its runner was killed.
    Settle(adopt::SettleArgs),
    /// Print all that happened to a script.
    Why(status::WhyArgs),
}

/// Does what the command line asks for. All that the program does.
pub fn main() -> ExitCode {
    let Cli { global, command } = match parse::read() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    sequor_cli_common::program::program("sequor migrate", &global, Some(LevelFilter::WARN), || {
        block_on(run(command, &global))
    })
}

async fn run(command: Command, global: &Global) -> Result<(), Failure> {
    match command {
        Command::Publish(args) => publish::run(args, global).await,
        Command::Up(args) => up::run(args, global).await,
        Command::Down(args) => connected(global, async |client| down::take_back(args, client).await).await,
        Command::Forget(args) => connected(global, async |client| down::forget(args, client).await).await,
        Command::Status(args) => status::run(args, global).await,
        Command::Adopt(args) => adopt::run(args, global).await,
        Command::Settle(args) => connected(global, async |client| adopt::settle(args, client).await).await,
        Command::Why(args) => status::why(args, global).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::database::Address;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_end_of_a_line_is_no_part_of_an_address_or_a_name() {
        let read = |address: &str| {
            let cli = Cli::try_parse_from(["migrate", "status", "--name", "shop\r\n", "--database", address])
                .ok()?;
            let Command::Status(status::StatusArgs { which, place, .. }) = cli.command else { return None };
            assert_eq!(which.name, "shop");
            Some(place.addresses().map(Address::shown).collect::<Vec<_>>())
        };
        for address in ["sqlite:/a.db\n", "sqlite:/a.db\r\n", " sqlite:/a.db \t\n", "sqlite:/a.db\u{a0}"] {
            assert_eq!(read(address).unwrap(), ["/a.db"], "{address:?}");
        }
        assert_eq!(read("postgres://db/a\nmysql://db/b\n").unwrap(), ["db/a", "db/b"]);
        assert_eq!(read("\n"), None);
    }
}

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
//! | `publish.rs`, `up.rs`, `down.rs`, `adopt.rs`, `status.rs` | the commands |
//! | `capture/` | `sequor capture`, the other program that needs a driver |
//!
//! Order and scripts are in the log (`sequor_jobs::Migrator`), and so is the lock: a pooler cannot break it, and a
//! runner that dies leaves nothing to be cleaned up. What was done is in the database, in the transaction that did it.

mod adopt;
pub mod capture;
mod database;
mod down;
mod known;
mod publish;
mod scripts;
mod sql;
mod status;
mod target_database;
mod turn;
mod up;

use std::{convert::Infallible, ffi::OsStr, process::ExitCode, sync::OnceLock, time::Duration};

use clap::{Parser, Subcommand, builder::TypedValueParser, error::ErrorKind};
use sequor_client::Client;
use sequor_client::steps::Noted;
use sequor_jobs::MigrationEvent;
use tracing_subscriber::filter::LevelFilter;

use sequor_cli::{
    block_on,
    command_line::{
        cli,
        global::{Global, lifetime},
        setting::unless_empty,
    },
    exit::Failure,
    remote,
    terminal::output,
};

use crate::database::Address;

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

/// Which migrations.
#[derive(Clone, Debug, clap::Args)]
struct Which {
    /// What these migrations are called: one name for each program that has some.
    #[arg(long, env = unless_empty("SEQUOR_MIGRATIONS"), value_name = "NAME", value_parser = trimmed)]
    name: String,
}

/// Where they are done.
#[derive(Clone, Debug, clap::Args)]
struct Databases {
    /// The database: postgres://USER:PASSWORD@HOST/NAME, mysql://USER:PASSWORD@HOST/NAME or sqlite:FILE. It can be
    /// given several times; then no database gets a script before all have the one before it.
    #[arg(
        long,
        env = unless_empty("DATABASE_URL"),
        value_name = "URL",
        required = true,
        value_parser = AddressParser,
        hide_env_values = true
    )]
    database: Vec<Addresses>,
}

impl Databases {
    fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.database.iter().flat_map(|addresses| &addresses.0)
    }
}

/// Where they are run, and how.
#[derive(Clone, Debug, clap::Args)]
struct Where {
    #[command(flatten)]
    on: Databases,

    /// How long others wait when this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    ttl: Duration,

    /// Take over a database that another cluster has migrated: because that is gone, or because the database is a
    /// copy.
    #[arg(long)]
    from_another_cluster: bool,
}

/// Reads a name that may come from a file, with the end of its line.
fn trimmed(text: &str) -> Result<String, Infallible> {
    Ok(text.trim_ascii().to_owned())
}

/// Reads the name of a script.
fn script_name(text: &str) -> Result<String, Infallible> {
    Ok(scripts::name(text))
}

/// What one `--database` names, or the variable. White space divides addresses, and is no part of one.
#[derive(Clone, Debug)]
struct Addresses(Vec<Address>);

/// Reads addresses. The usual error would repeat them, with the password that may be in them.
#[derive(Clone, Debug)]
struct AddressParser;

impl TypedValueParser for AddressParser {
    type Value = Addresses;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Addresses, clap::Error> {
        let wrong = |why: String| clap::Error::raw(ErrorKind::ValueValidation, why + "\n").with_cmd(command);
        let text =
            value.to_str().ok_or_else(|| wrong("the address of the database is no UTF-8".to_owned()))?;
        if text.trim().is_empty() {
            return Err(wrong("the address of the database is empty".to_owned()));
        }
        let all: Result<_, database::DatabaseError> = text.split_whitespace().map(str::parse).collect();
        all.map(Addresses).map_err(|error| wrong(error.to_string()))
    }
}

/// Does what the command line asks for. All that the program does.
pub fn main() -> ExitCode {
    let cli: Cli = match cli::read() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    let global = cli.global.clone();
    sequor_cli::program("sequor migrate", &global, Some(LevelFilter::WARN), || block_on(run(cli)))
}

/// Who speaks, if that is not `sequor migrate`.
static PROGRAM: OnceLock<&str> = OnceLock::new();

/// A line for people who wait.
fn say(text: &str) {
    output::say(PROGRAM.get().unwrap_or(&"sequor migrate"), text);
}

/// Works with a client. After an error the client says goodbye, too: so the next runner need not wait for the lock.
async fn connected(
    global: &Global,
    work: impl AsyncFnOnce(&Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let worked = work(&client).await;
    client.close().await;
    worked
}

async fn run(cli: Cli) -> Result<(), Failure> {
    let global = cli.global;
    match cli.command {
        Command::Publish(args) => publish::run(args, &global).await,
        Command::Up(args) => up::run(args, &global).await,
        Command::Down(args) => down::run(args, &global).await,
        Command::Forget(args) => down::forget(args, &global).await,
        Command::Status(args) => status::run(args, &global).await,
        Command::Adopt(args) => adopt::run(args, &global).await,
        Command::Settle(args) => adopt::settle(args, &global).await,
        Command::Why(args) => status::why(args, &global).await,
    }
}

/// An event, as people read it.
fn line(noted: &Noted<MigrationEvent>) -> String {
    let (script, database) = noted.event.place();
    let what = match &noted.event {
        MigrationEvent::Begun { runner, .. } => format!("begun by {runner}"),
        MigrationEvent::Done { took_ms, .. } => format!("done in {took_ms} ms"),
        MigrationEvent::Failed { reason, .. } => format!("failed: {reason}"),
        MigrationEvent::Undone { how, .. } => how.clone(),
        MigrationEvent::Adopted { source, .. } => format!("was done before, says {source}"),
        MigrationEvent::Settled { found, .. } => found.clone(),
    };
    sequor_cli::terminal::visible::visible(&format!("{script}  {database}  {what}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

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

//! `sequor capture`: the changes of a PostgreSQL database in the log, each exactly once and in the order of the
//! commits.
//!
//! | file | noun |
//! |---|---|
//! | `connection.rs`, `pgoutput.rs` | a connection that can replicate, and what its stream says |
//! | `setup.rs` | what the database needs: settings, rights, keys, a publication, a slot |
//! | `history.rs` | whether database and log have one history |
//! | `reader.rs`, `shape.rs`, `writer.rs` | from the stream to records, and into the log |
//! | `old_rows.rs` | what lay in an outbox before |
//! | `run.rs`, `commands.rs` | `run`; `check`, `list` and `delete` |
//!
//! What the cluster keeps of a capture is in `sequor_jobs::Capture`.

mod commands;
mod connection;
mod history;
mod old_rows;
mod pgoutput;
mod reader;
mod run;
mod setup;
mod shape;
mod writer;

use std::{ffi::OsStr, path::PathBuf, process::ExitCode, time::Duration};

use clap::{ArgGroup, Parser, Subcommand, ValueHint, builder::TypedValueParser, error::ErrorKind};
use sequor_cli_common::{program::block_on, parse, global::Global, setting::unless_empty, exit::{Context as _, Exit, Failure, Verdict}};
use sequor_client::{Client, Lock};
use sequor_jobs::{Gap, Source};
use tokio::time::sleep;
use tracing_subscriber::filter::LevelFilter;
use xxhash_rust::xxh3::xxh3_64;

use self::{
    connection::{Connection, Database},
    setup::{Lack, OWN, Slot, Wanted},
    shape::Shape,
};
use sequor_postgres::url::{ESCAPES, hidden};

/// PostgreSQL's longest name. Bytes.
const NAME_BYTES_MAX: usize = 63;

const EXAMPLES: &str = "\
Position and records are one transaction of the log. So whatever is killed, each committed change is there once.

Examples:
  sequor capture check --database postgres://shop@db/shop --outbox events
  sequor capture run orders --database postgres://shop@db/shop --outbox events
  sequor tail -f --producer capture/orders
  sequor capture list
  sequor capture delete orders --database postgres://shop@db/shop";

/// Copy the changes of a PostgreSQL database into the log, each exactly once.
#[derive(Debug, Parser)]
#[command(name = "sequor capture", bin_name = "sequor capture", version, after_help = EXAMPLES, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Read the changes until Ctrl-C. A second process waits to take over.
    Run(run::RunArgs),
    /// Say what the database lacks for a capture, with the SQL that mends it. It changes nothing.
    Check(commands::CheckArgs),
    /// Show each capture: who runs it, its lag, and the WAL that the database keeps for it.
    List(commands::ListArgs),
    /// Remove a capture, with its slot and its publication. Its records stay in the log.
    Delete(commands::DeleteArgs),
}

/// Where the database is.
#[derive(Clone, Debug, clap::Args)]
struct DatabaseArgs {
    /// The database: postgres://USER@HOST/NAME. Of several hosts, the primary is taken. The password comes from
    /// PGPASSWORD, or from --password-file.
    #[arg(long, env = unless_empty("DATABASE_URL"), value_name = "URL", value_parser = OnePostgres, hide_env_values = true)]
    database: (String, String),

    /// A file that has the password. It is read for each connection.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    password_file: Option<PathBuf>,
}

impl DatabaseArgs {
    fn database(&self) -> Database {
        let (url, shown) = self.database.clone();
        Database { url, shown, password_file: self.password_file.clone(), passed: 0 }
    }
}

/// Reads an address: itself, and what people are shown of it.
#[derive(Clone, Debug)]
struct OnePostgres;

impl TypedValueParser for OnePostgres {
    type Value = (String, String);

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        let invalid = |text: String| clap::Error::raw(ErrorKind::ValueValidation, text + "\n").with_cmd(command);
        let is_postgres = |url: &&str| {
            (url.starts_with("postgres://") || url.starts_with("postgresql://")) && !url.contains(char::is_whitespace)
        };
        let url = value.to_str().map(str::trim).filter(is_postgres).ok_or_else(|| {
            invalid("a capture reads one PostgreSQL database: write postgres://USER@HOST/NAME".to_owned())
        })?;
        let name = sequor_postgres::libpq::check_url(url).map_err(|reason| {
            invalid(format!("{:?} is not a PostgreSQL URL ({reason}). {ESCAPES}", hidden(url)))
        })?;
        Ok((url.to_owned(), name))
    }
}

/// What is read.
#[derive(Clone, Debug, clap::Args)]
#[command(group = ArgGroup::new("source").args(["outbox", "messages", "table"]))]
struct WantedArgs {
    /// Each row that is inserted into this table, after those that lie in it now. The application may delete a row at
    /// once. It can be given several times.
    #[arg(long, value_name = "TABLE")]
    outbox: Vec<String>,

    /// Each message of pg_logical_emit_message(true, PREFIX, CONTENT): an outbox without a table.
    #[arg(long)]
    messages: bool,

    /// Only the messages whose prefix begins like this.
    #[arg(long, value_name = "PREFIX", requires = "messages", conflicts_with_all = ["outbox", "table"])]
    prefix: Option<String>,

    /// Each change of this table, from now on. It needs a primary key. It can be given several times.
    #[arg(long, value_name = "TABLE")]
    table: Vec<String>,

    #[command(flatten)]
    shape: Shape,

    /// Leave out the rows that lie in the outbox when the capture starts for the first time.
    #[arg(long)]
    from_now: bool,

    /// The replication slot. Default: sequor_NAME.
    #[arg(long, value_name = "SLOT", value_parser = slot)]
    slot: Option<String>,

    /// The publication. Default: sequor_NAME.
    #[arg(long, value_name = "PUBLICATION")]
    publication: Option<String>,
}

impl WantedArgs {
    /// None if no source is named.
    fn of(self, name: &str, skips_unfit: bool) -> Option<Wanted> {
        let source = match (self.messages, self.outbox, self.table) {
            (true, ..) => Source::Messages(self.prefix.unwrap_or_default()),
            (_, outbox, _) if !outbox.is_empty() => Source::Outbox(outbox),
            (.., tables) if !tables.is_empty() => Source::Tables(tables),
            _ => return None,
        };
        let own = || own_name(name);
        Some(Wanted {
            old_rows: matches!(source, Source::Outbox(_)) && !self.from_now,
            source,
            shape: self.shape,
            slot: self.slot.unwrap_or_else(own),
            publication: self.publication.unwrap_or_else(own),
            skips_unfit,
        })
    }
}

/// The name that a capture gives its slot and its publication.
fn own_name(capture: &str) -> String {
    format!("{OWN}{}", capture.replace('-', "_"))
}

fn slot(text: &str) -> Result<String, String> {
    let is_one = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    match is_one && (1..=NAME_BYTES_MAX).contains(&text.len()) {
        true => Ok(text.to_owned()),
        false => Err(format!("a slot's name has 1 to {NAME_BYTES_MAX} small letters, digits and _")),
    }
}

/// Reads the name of a capture, which becomes a part of that of its slot.
fn name(text: &str) -> Result<String, String> {
    match slot(&own_name(text)) {
        Ok(_) if !text.is_empty() => Ok(text.to_owned()),
        _ => Err(format!("a name has 1 to {} small letters, digits, _ and -", NAME_BYTES_MAX - OWN.len())),
    }
}

/// Why a capture does not read on.
#[derive(Debug)]
enum Stop {
    /// It goes on only when somebody accepts that.
    Gap(Gap),
    /// This process was started with other words than the capture has. Nothing is wrong with the capture.
    Refused(String),
    Failure(Failure),
}

impl From<Gap> for Stop {
    fn from(gap: Gap) -> Self {
        Self::Gap(gap)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

impl From<connection::PostgresError> for Stop {
    fn from(error: connection::PostgresError) -> Self {
        Self::Failure(error.into())
    }
}

/// Does what the command line asks for. All that the program does.
pub fn main() -> ExitCode {
    let Cli { global, command } = match parse::read() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    sequor_cli_common::program::program("sequor capture", &global, Some(LevelFilter::WARN), || match command {
        Command::Run(args) => block_on(run::run(args, &global)),
        Command::Check(args) => block_on(commands::check(args)),
        Command::List(args) => block_on(commands::list(args, &global)),
        Command::Delete(args) => block_on(commands::delete(args, &global)),
    })
}

/// All that the database lacks, and a connection that replicates if the role may have one.
async fn look(
    database: &Database,
    wanted: Option<&Wanted>,
) -> Result<(Vec<Lack>, Option<Connection>), Failure> {
    let cannot = || format!("cannot connect to {}", database.shown);
    let mut sql = database.connect("sequor capture", false).await.context(cannot)?;
    let mut lacks = setup::general_lacks(&mut sql).await?;
    // Some hosts give the right by a role of their own, so only an attempt tells.
    let replicate = async {
        let mut stream = database.connect("sequor capture", true).await?;
        // A pooler may let the connection in as a usual one.
        stream.ask("IDENTIFY_SYSTEM").await.map(|_| stream)
    };
    let stream = match replicate.await {
        Ok(stream) => Some(stream),
        Err(error) if error.is("42501") => {
            let [role] = sql.row("SELECT quote_ident(current_user)").await?;
            let what =
                format!("{role} may not replicate. With that right, it can read the changes of every table");
            lacks.push(setup::lack(what, format!("ALTER ROLE {role} REPLICATION")));
            None
        }
        Err(error) if error.exit() == Exit::Error => {
            let what = format!(
                "a connection that replicates is refused, as by a pooler: use the server's own address. {error}"
            );
            lacks.push(setup::lack(what, ""));
            None
        }
        Err(error) => return Err(error).context(cannot),
    };
    if let Some(wanted) = wanted {
        let tables = wanted.tables(&mut sql).await?;
        lacks.extend(wanted.lacks(&mut sql, &tables).await?);
    }
    Ok((lacks, stream))
}

/// What a process with this lock calls itself in `pg_stat_activity`: its cluster, and its token.
fn caller(client: &Client, lock: &Lock) -> String {
    format!("sequor capture {:016x} {}", xxh3_64(&client.config().cluster.0), lock.token())
}

/// Ends the connection of a process before this one that still has the slot: it may be frozen, or its machine gone.
async fn take_slot(sql: &mut Connection, slot: &str, caller: &str) -> Result<(), Failure> {
    fn parts(name: &str) -> Option<(&str, u64)> {
        name.rsplit_once(' ').and_then(|(cluster, token)| Some((cluster, token.parse().ok()?)))
    }
    for _ in 0..100 {
        let Some(Slot { reader: Some((process, name)), .. }) = Slot::find(sql, slot).await? else {
            return Ok(());
        };
        let is_earlier =
            parts(&name).zip(parts(caller)).is_some_and(|(it, own)| it.0 == own.0 && it.1 <= own.1);
        // A process that has just ended has no name.
        if !name.is_empty()
            && (!is_earlier || sql.ask(&format!("SELECT pg_terminate_backend({process})")).await.is_err())
        {
            return Err(Exit::Unreachable.because(format!(
                "the process {process} of PostgreSQL reads the slot {slot}, for \"{name}\". `SELECT \
                 pg_terminate_backend({process})` ends it"
            )));
        }
        sleep(Duration::from_millis(20)).await;
    }
    Err(Exit::Unreachable.because(format!("the slot {slot} is still in use")))
}

/// The time on which the brokers agree. Seconds since 1970.
async fn now_s(client: &Client) -> Result<u32, Failure> {
    Ok(u32::try_from(client.time_ms().await? / 1000).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_consistent() {
        super::Cli::command().debug_assert();
    }
}

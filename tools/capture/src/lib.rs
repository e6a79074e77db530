//! `sequor capture`: change data capture (CDC) from PostgreSQL. Copies each change into the log exactly once, in commit
//! order.
//!
//! | file | contents |
//! |---|---|
//! | `connection.rs`, `pgoutput.rs` | the replication connection, and the parser for its stream |
//! | `catalog.rs` | reads the current state of the tables and the publication |
//! | `database_setup.rs`, `table_prerequisites.rs` | prerequisites: settings, privileges, keys, publication and slot |
//! | `database_log_divergence.rs` | checks that the histories of the database and the log have not diverged |
//! | `replication_reader.rs`, `record_mapping.rs` | read the stream, and map changes to records |
//! | `table_tracker.rs`, `table_schema.rs` | follow the tables as they are added, altered and dropped |
//! | `table_topics.rs` | gives each table a topic |
//! | `column_exclusion.rs` | keeps excluded columns out of the log under any name |
//! | `text_encoding.rs`, `undecodable_wal.rs` | get past changes at which the server ends the stream |
//! | `log_writer.rs` | appends the records to the log |
//! | `backfill.rs` | backfills the rows that were already in an outbox |
//! | `run_command.rs`, `admin_commands.rs` | the subcommands `run`, and `check`, `list` and `delete` |
//!
//! The cluster-side state of a capture is `sequor_capture_state::CdcState`.

mod admin_commands;
mod backfill;
mod catalog;
mod column_exclusion;
mod connection;
mod database_log_divergence;
mod database_setup;
mod log_writer;
mod pgoutput;
mod platform;
mod record_mapping;
mod replication_reader;
mod run_command;
mod table_prerequisites;
mod table_schema;
mod table_topics;
mod table_tracker;
mod text_encoding;
mod undecodable_wal;

use std::{ffi::OsStr, path::PathBuf, time::Duration};

use clap::{ArgGroup, Subcommand, ValueHint, builder::TypedValueParser, error::ErrorKind};
use sequor_capture_state::{CdcGap, CdcSource};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _, HasExitCode},
    flag_or_env::env_unless_empty,
    global_flags::GlobalArgs,
    process_lifecycle::block_on,
};
use sequor_client::{Client, Lock};
use sequor_postgres::url::{ESCAPES, redact_passwords};
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use self::{
    catalog::Catalog,
    connection::{Connection, SourceDatabase},
    database_setup::{CaptureConfig, NAME_PREFIX, ReplicationSlot, SetupIssue},
    record_mapping::RecordMapping,
    table_topics::parse_topic_prefix,
};

/// Maximum length of a PostgreSQL identifier, in bytes.
const NAME_BYTES_MAX: usize = 63;

const EXAMPLES: &str = "\
The records and the replication position are written in one transaction, so each committed change appears in the \
log exactly once, even if processes are killed.

Examples:
  sequor capture check --database postgres://shop@db/shop --outbox events
  sequor capture run orders --database postgres://shop@db/shop --outbox events
  sequor tail -f --producer capture/orders
  sequor capture list
  sequor capture delete orders --database postgres://shop@db/shop";

/// Copy the changes of a PostgreSQL database into the log exactly once (CDC).
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct CaptureArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Capture changes until Ctrl-C. A second process waits as a standby.
    Run(run_command::RunArgs),
    /// Check a database's prerequisites and print the SQL that fixes them. Changes nothing.
    Check(admin_commands::CheckArgs),
    /// List the captures with their runner, their lag, and the WAL that the database retains for them.
    List(admin_commands::ListArgs),
    /// Remove a capture, with its slot and its publication. Its records stay in the log.
    Delete(admin_commands::DeleteArgs),
}

/// The connection options for the source database.
#[derive(Clone, Debug, clap::Args)]
struct DatabaseArgs {
    /// The database: postgres://USER@HOST/NAME. With several hosts, the primary is used. The password comes from
    /// PGPASSWORD or --password-file.
    #[arg(long, env = env_unless_empty("DATABASE_URL"), value_name = "URL")]
    #[arg(value_parser = PostgresUrlParser, hide_env_values = true)]
    database: (String, String),

    /// A file that contains the password. It is read again for each connection.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    password_file: Option<PathBuf>,
}

impl DatabaseArgs {
    fn database(&self) -> SourceDatabase {
        let (url, display_name) = self.database.clone();
        SourceDatabase {
            url,
            display_name,
            password_file: self.password_file.clone(),
            host_rotation_count: 0,
        }
    }
}

/// Parses a single PostgreSQL address into its URL and its display name.
#[derive(Clone, Debug)]
struct PostgresUrlParser;

impl TypedValueParser for PostgresUrlParser {
    type Value = (String, String);

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        let invalid =
            |text: String| clap::Error::raw(ErrorKind::ValueValidation, text + "\n").with_cmd(command);
        let is_postgres = |url: &&str| {
            (url.starts_with("postgres://") || url.starts_with("postgresql://"))
                && !url.contains(char::is_whitespace)
        };
        let url = value.to_str().map(str::trim).filter(is_postgres).ok_or_else(|| {
            invalid("a capture reads one PostgreSQL database: write postgres://USER@HOST/NAME".to_owned())
        })?;
        let name = sequor_postgres::libpq_options::check_url(url).map_err(|reason| {
            invalid(format!("{:?} is not a PostgreSQL URL ({reason}). {ESCAPES}", redact_passwords(url)))
        })?;
        Ok((url.to_owned(), name))
    }
}

/// The options that select what to capture.
#[derive(Clone, Debug, clap::Args)]
#[command(group = ArgGroup::new("source").args(["outbox", "messages", "table"]))]
struct SourceArgs {
    /// Capture each row inserted into this table, starting with the existing rows. The application may delete a row
    /// immediately. Can be repeated.
    #[arg(long, value_name = "TABLE")]
    outbox: Vec<String>,

    /// Capture each message of pg_logical_emit_message(true, PREFIX, CONTENT): an outbox without a table.
    #[arg(long)]
    messages: bool,

    /// Capture only the messages whose prefix starts with PREFIX.
    #[arg(long, value_name = "PREFIX", requires = "messages", conflicts_with_all = ["outbox", "table"])]
    prefix: Option<String>,

    /// Capture each change to this table from now on. The table needs a primary key or a replica identity. Can be
    /// repeated.
    #[arg(long, value_name = "TABLE")]
    table: Vec<String>,

    #[command(flatten)]
    mapping: RecordMapping,

    /// Give the records of each table the topic PREFIX.SCHEMA.TABLE. The prefix of a capture cannot be changed later.
    /// Default: no topics.
    #[arg(long, value_name = "PREFIX", value_parser = parse_topic_prefix, conflicts_with = "messages")]
    topic_prefix: Option<String>,

    /// Skip the rows that are already in an outbox when the capture first starts with it.
    #[arg(long)]
    from_now: bool,

    /// Declare that no row moves between the partitions of an outbox. PostgreSQL reports such a move as an INSERT.
    #[arg(long, requires = "outbox")]
    allow_partitioned_outbox: bool,

    /// The replication slot. Default: sequor_NAME.
    #[arg(long, value_name = "SLOT", value_parser = parse_slot_name)]
    slot: Option<String>,

    /// The publication. Default: sequor_NAME.
    #[arg(long, value_name = "PUBLICATION")]
    publication: Option<String>,
}

impl SourceArgs {
    /// Builds the configuration of the capture `name`. Returns `None` if no source was specified.
    fn into_config(self, name: &str, skips_unfit_changes: bool) -> Option<CaptureConfig> {
        let source = match (self.messages, self.outbox, self.table) {
            (true, ..) => CdcSource::Messages(self.prefix.unwrap_or_default()),
            (_, outbox, _) if !outbox.is_empty() => CdcSource::Outbox(outbox),
            (.., tables) if !tables.is_empty() => CdcSource::Tables(tables),
            _ => return None,
        };

        let default_name = || default_slot_name(name);
        Some(CaptureConfig {
            backfills_outbox: matches!(source, CdcSource::Outbox(_)) && !self.from_now,
            source,
            mapping: self.mapping,
            topic_prefix: self.topic_prefix,
            slot_name: self.slot.unwrap_or_else(default_name),
            publication_name: self.publication.unwrap_or_else(default_name),
            skips_unfit_changes,
            allows_partitioned_outbox: self.allow_partitioned_outbox,
        })
    }
}

/// Returns the default name of a capture's slot and publication.
fn default_slot_name(capture: &str) -> String {
    format!("{NAME_PREFIX}{}", capture.replace('-', "_"))
}

fn parse_slot_name(text: &str) -> Result<String, String> {
    let is_valid = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    if is_valid && (1..=NAME_BYTES_MAX).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err(format!("a slot name must have 1 to {NAME_BYTES_MAX} lowercase letters, digits and _"))
    }
}

/// Parses a capture name, which must also be valid as part of the slot name.
fn parse_capture_name(text: &str) -> Result<String, String> {
    match parse_slot_name(&default_slot_name(text)) {
        Ok(_) if !text.is_empty() => Ok(text.to_owned()),
        _ => Err(format!(
            "a name must have 1 to {} lowercase letters, digits, _ and -",
            NAME_BYTES_MAX - NAME_PREFIX.len()
        )),
    }
}

/// The reason why a capture stopped reading.
#[derive(Debug)]
enum StopReason {
    /// The database history has diverged or changes are missing. The capture continues only after an operator accepts
    /// the gap.
    Gap(CdcGap),
    /// This process's flags do not match the stored capture. The capture itself is healthy.
    ConfigMismatch(String),
    /// The server cannot convert a text in the stream to UTF-8.
    UnconvertibleText,
    Failure(CliError),
}

impl From<CdcGap> for StopReason {
    fn from(gap: CdcGap) -> Self {
        Self::Gap(gap)
    }
}

impl From<CliError> for StopReason {
    fn from(failure: CliError) -> Self {
        Self::Failure(failure)
    }
}

impl From<connection::PostgresError> for StopReason {
    fn from(error: connection::PostgresError) -> Self {
        Self::Failure(error.into())
    }
}

impl CaptureArgs {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// Returns the message and the exit code of a subcommand that has failed.
    pub fn run(self, global: &GlobalArgs) -> Result<(), CliError> {
        match self.command {
            Command::Run(args) => block_on(run_command::run(args, global)),
            Command::Check(args) => block_on(admin_commands::check_database(args)),
            Command::List(args) => block_on(admin_commands::list_captures(args, global)),
            Command::Delete(args) => block_on(admin_commands::delete_capture(args, global)),
        }
    }
}

/// Checks the database's prerequisites. Returns the unmet ones, a replication connection if the role may open one, and
/// the catalog if there is a `config`.
async fn check_prerequisites(
    database: &SourceDatabase,
    config: Option<&CaptureConfig>,
) -> Result<(Vec<SetupIssue>, Option<Connection>, Option<Catalog>), CliError> {
    let cannot = || format!("cannot connect to {}", database.display_name);
    let mut sql = database.connect("sequor capture", false).await.context(cannot)?;
    let mut issues = database_setup::find_server_setting_issues(&mut sql).await?;

    // Test the replication privilege by connecting. Some hosting providers grant it through their own role, so the
    // role's attributes are not conclusive.
    let replicate = async {
        let mut stream = database.connect("sequor capture", true).await?;
        // A connection pooler may silently open an ordinary connection instead, so run a replication command to check.
        stream.query("IDENTIFY_SYSTEM").await.map(|_| stream)
    };

    let stream = match replicate.await {
        Ok(stream) => Some(stream),
        Err(error) if error.has_sqlstate("42501") => {
            let [role] = sql.query_one("SELECT quote_ident(current_user)").await?;
            let what = format!(
                "{role} lacks the REPLICATION privilege. With it, the role can read the changes of every table"
            );
            issues.push(database_setup::setup_issue(what, format!("ALTER ROLE {role} REPLICATION")));
            None
        }
        Err(error) if error.exit_code() == CliExitCode::Error => {
            let what = format!(
                "the replication connection was rejected, perhaps by a pooler: use the server's own address. {error}"
            );
            issues.push(database_setup::setup_issue(what, ""));
            None
        }
        Err(error) => return Err(error).context(cannot),
    };

    let Some(config) = config else { return Ok((issues, stream, None)) };
    let catalog = Catalog::read(&mut sql, config, &[]).await?;
    database_setup::ensure_tables_exist(&catalog, &[])?;
    let tables: Vec<_> = catalog.tables.iter().collect();
    issues.extend(config.column_exclusion_issues(&catalog, &[]));
    issues.extend(config.missing_backfill_privileges(&catalog, &tables));
    issues.extend(config.setup_issues(&catalog, &tables));
    issues.extend(config.find_slot_setup_issue(&mut sql).await?);
    Ok((issues, stream, Some(catalog)))
}

/// Returns the `application_name` of the process that holds `lock`: a hash of its cluster ID, and its fencing token.
fn postgres_application_name(client: &Client, lock: &Lock) -> String {
    format!("sequor capture {:016x} {}", xxh3_64(&client.config().cluster.0), lock.token())
}

/// Terminates the backend of a previous capture process that still holds the slot. That process may be frozen, or its
/// machine may be down.
async fn terminate_stale_slot_reader(
    sql: &mut Connection,
    slot: &str,
    application_name: &str,
) -> Result<(), CliError> {
    fn parts(name: &str) -> Option<(&str, u64)> {
        name.rsplit_once(' ').and_then(|(cluster, token)| Some((cluster, token.parse().ok()?)))
    }

    for _ in 0..100 {
        let Some(ReplicationSlot { reader_pid_and_name: Some((pid, name)), .. }) =
            ReplicationSlot::find(sql, slot).await?
        else {
            return Ok(());
        };

        let is_earlier = parts(&name)
            .zip(parts(application_name))
            .is_some_and(|(it, ours)| it.0 == ours.0 && it.1 <= ours.1);
        // A backend that has just exited has no application name.
        if !name.is_empty()
            && (!is_earlier || sql.query(&format!("SELECT pg_terminate_backend({pid})")).await.is_err())
        {
            return Err(CliExitCode::Unreachable.with_message(format!(
                "PostgreSQL backend {pid} (\"{name}\") is reading the slot {slot}. Terminate it with `SELECT \
                 pg_terminate_backend({pid})`"
            )));
        }
        sleep(Duration::from_millis(20)).await;
    }
    Err(CliExitCode::Unreachable.with_message(format!("the replication slot {slot} is still in use")))
}

//! The database being migrated, and its history table.
//!
//! ```text
//!   sequor_migrations
//!     name      the migration set that the row belongs to
//!     script    the script's name; empty in the *fence row*, which holds the newest runner's fencing token
//!     digest    the digest of the script as it was run, or of its started parts until it is done; in the fence row,
//!               the cluster that issued the token
//!     token     the runner's fencing token
//!     parts     number of parts of the script that are applied
//!     alone     1 if the next part is a standalone statement that was started; negative while the script is being
//!               reverted: minus the number of applied parts of the down script
//!     evidence  the previous state of what that statement changes, prefixed with "back" during a revert; in the
//!               fence row, the database's seed (`unique_id.rs`)
//!     done_at   when the whole script was applied; NULL until then
//! ```
//!
//! A script's row is written in the script's own transaction, so both commit atomically. A superseded runner commits
//! nothing, because each of its transactions first checks its fencing token.
//!
//! MariaDB commits implicitly on DDL. There the runner also holds an advisory lock (`advisory_lock.rs`), and most
//! statements are standalone (`non_transactional_statements.rs`). `apply_script.rs` executes a script part by part.

mod advisory_lock;
mod apply_script;
pub(crate) mod foreign_formats;
pub(crate) mod foreign_history;
mod history_import;
mod history_table;
mod non_transactional_statements;
mod script_session;
mod unique_id;

use std::{collections::BTreeMap, time::Duration};

use sequor_cli_common::{
    exit_codes::{CliExitCode, HasExitCode},
    process_lifecycle::print_progress,
    slow_operation_notice::with_wait_notices,
    terminal::humanize::format_elapsed,
};
use sequor_client::protocol::Token;
use sequor_migrate_state::{MigrationRunner, RegisteredDatabase};
use thiserror::Error;
use tokio::time::{Instant, sleep};

use crate::{
    database::{DatabaseAddress, DatabaseConnection, DatabaseError, RunnerTag},
    sql_splitter::{HISTORY_TABLE, SqlError},
};

/// How long a statement waits for a lock before it is rolled back and retried, in seconds. Other queries queue behind a
/// waiting statement.
const LOCK_WAIT_SECONDS: u64 = 5;
/// How long to keep retrying a statement that is blocked by a lock. Further retries would only load the database.
const LOCK_RETRY_TIMEOUT: Duration = Duration::from_secs(360);
/// The delay between two retries.
const LOCK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of rejected statements that are retried while taking over a database.
const TAKEOVER_RETRIES_MAX: usize = 60;
/// The prefix of the `evidence` column while a script is being reverted.
const REVERT_PREFIX: &str = "back ";

/// Returns the tag for the statements of a runner.
fn runner_tag(name: &str, run: &MigrationRunner) -> RunnerTag {
    RunnerTag {
        migration_set: name.to_owned(),
        cluster_id: run.cluster_id().to_string(),
        fencing_token: run.fencing_token().0,
    }
}

/// Returns the error for a lock that was unavailable until the retries timed out.
fn lock_timeout_error(text: &str, started: Instant) -> DatabaseError {
    DatabaseError::Locked(format!(
        "{text}. Gave up after {}. Run the command again when the table is less busy; if much of the script \
         precedes this statement, move the statement into its own script",
        format_elapsed(started.elapsed())
    ))
}

/// The state of one script in a database, from its row in the history table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScriptState {
    pub(crate) digest: String,
    pub(crate) applied_part_count: usize,
    /// Whether the next part is a standalone statement that was started, and whose outcome is unknown.
    pub(crate) is_in_doubt: bool,
    pub(crate) is_done: bool,
    /// Whether the script is being reverted. If so, `reverted_part_count` is the number of applied parts of its down
    /// script.
    pub(crate) is_reverting: bool,
    pub(crate) reverted_part_count: usize,
    /// A fingerprint of the objects that the in-doubt statement changes, recorded before the statement ran.
    schema_hashes_before_ddl: String,
}

impl ScriptState {
    /// Returns whether the version of the script with this digest is fully applied.
    pub(crate) fn is_applied_with(&self, digest: &str) -> bool {
        self.is_done && self.digest == digest
    }
}

/// An error from applying or reverting a script.
#[derive(Debug, Error)]
pub(crate) enum ApplyScriptError {
    /// The database rejected a statement, or the connection failed.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// Another runner has taken over.
    #[error(
        "no part of this script was committed: another runner has taken over this database, or the database URL now \
         leads to a different database"
    )]
    Superseded,
    /// The database was migrated by another cluster, whose fencing tokens are not comparable.
    #[error(
        "{database} is managed by the migration set {name} of another cluster, {cluster}: check that this is the \
         right database and the right cluster. If the other cluster is gone or was a trial, or if the database is a \
         copy, pass --from-another-cluster"
    )]
    OtherCluster {
        /// The display name of the database.
        database: String,
        /// The name of the migration set.
        name: String,
        /// The ID of the other cluster.
        cluster: String,
    },
    /// This runner has already taken over the database under another address.
    #[error("{0} is the same database as an earlier --database URL: specify each database only once")]
    DuplicateDatabase(String),
    /// The migrations were previously run with a different `search_path`.
    #[error(
        "all scripts would run again, because the history of {name} is in {table}, outside the connection's \
         search_path. Add that table's schema to the search_path. If the connection's schema has its own migrations, \
         give them a different --name"
    )]
    HistoryNotOnSearchPath {
        /// The schema-qualified name of the history table.
        table: String,
        /// The name of the migration set.
        name: String,
    },
    /// There is no schema in which to create the history table.
    #[error(
        "cannot create the migration history table: no schema on the connection's search_path exists. Create \
         one first"
    )]
    NoSchema,
    /// The script cannot be run as written.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// The script is partially reverted.
    #[error(
        "cannot apply the script, because it is partially reverted: run `sequor migrate down` again to \
         finish reverting it"
    )]
    PartiallyReverted,
    /// The script is partially applied, and the applied part was modified since.
    #[error(
        "the already applied part of this script was changed: restore it to its original text, and change only the \
         statements that are not applied yet"
    )]
    AppliedPartChanged,
    /// The outcome of an interrupted statement cannot be determined.
    #[error(
        "this statement was interrupted, and the database cannot show whether it was fully applied:\n{0}\n\
Check it, and then run `sequor migrate resolve` with --done or --again"
    )]
    UnknownOutcome(String),
    /// The rest of an interrupted script may need session state that the runner cannot restore.
    #[error(
        "cannot resume at `{next}`: {code} may have changed the session that applied the start of the script, and \
         that session is gone. If the rest needs settings, variables or temporary tables from it, create them again \
         just before this statement (after `sequor migrate resolve`, if it was interrupted). Then pass \
         --resume-in-new-session with the name of the script"
    )]
    SessionLost {
        /// The routine, trigger or block.
        code: String,
        /// The start of the first statement that is not applied.
        next: String,
    },
    /// The script writes to a non-transactional table, so a crash would leave partial changes.
    #[error(
        "the storage engine of the table {0} does not support rollback. Add `-- sequor: no transaction` to the \
         script to run and track each statement on its own, or change the engine to InnoDB"
    )]
    NonTransactionalTable(String),
}

impl HasExitCode for ApplyScriptError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Database(error) => error.exit_code(),
            Self::Superseded
            | Self::OtherCluster { .. }
            | Self::AppliedPartChanged
            | Self::SessionLost { .. }
            | Self::PartiallyReverted
            | Self::UnknownOutcome(_) => CliExitCode::Precondition,
            Self::Sql(_)
            | Self::NonTransactionalTable(_)
            | Self::DuplicateDatabase(_)
            | Self::HistoryNotOnSearchPath { .. }
            | Self::NoSchema => CliExitCode::Usage,
        }
    }
}

/// The history table's fence row, which stores the newest runner's fencing token and the database's random seed.
#[derive(Debug)]
struct FenceRow {
    cluster_id: String,
    fencing_token: u64,
    /// The random value from which the database's identity is derived: see `unique_id.rs`.
    identity_seed: String,
}

/// A connection to the database being migrated. It applies scripts and records them in the history table, under the
/// runner's fencing token.
#[derive(Debug)]
pub(crate) struct TargetDatabase {
    pub(crate) display_name: String,
    tag: RunnerTag,
    /// Whether this runner may take over the database from runners of other clusters.
    may_fence_other_clusters: bool,
    /// The name of the history table, quoted for SQL.
    quoted_history_table: String,
    /// The random seed of the database's identity. Empty until this runner has taken over the database.
    identity_seed: String,
    /// The tables other than sequor's own, once this connection has read the catalog.
    foreign_tables: Option<Vec<foreign_formats::CatalogTable>>,
    connection: DatabaseConnection,
    address: DatabaseAddress,
    /// The statements with which the applied parts of the current script have changed settings.
    script_settings: Vec<String>,
}

impl TargetDatabase {
    /// Connects for reading only, without taking over the database.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError`] if the connection fails, or if the history table cannot be located.
    pub(crate) async fn connect_read_only(
        address: &DatabaseAddress,
        name: &str,
    ) -> Result<Self, ApplyScriptError> {
        let tag = RunnerTag { migration_set: name.to_owned(), ..RunnerTag::default() };
        with_wait_notices(&address.display_name(), Box::pin(Self::connect(address, tag))).await
    }

    async fn connect(address: &DatabaseAddress, tag: RunnerTag) -> Result<Self, ApplyScriptError> {
        let mut connection = address.connect(&tag).await?;
        let quoted_history_table =
            history_table::find_history_table(&mut connection, &tag.migration_set).await?;
        Ok(Self {
            display_name: address.display_name(),
            tag,
            may_fence_other_clusters: false,
            quoted_history_table,
            identity_seed: String::new(),
            foreign_tables: None,
            connection,
            address: address.clone(),
            script_settings: Vec::new(),
        })
    }

    /// Takes over the database from the previous runner: terminates that runner's sessions, and fences it. A runner of
    /// another cluster is superseded only if `may_fence_other_clusters` is true, or if this cluster was restored from
    /// that cluster's backup. `known` lists the registered databases. Returns the connection and the database's
    /// identity.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError::OtherCluster`] if the database belongs to another cluster,
    /// [`ApplyScriptError::Superseded`] if a newer runner has it, [`ApplyScriptError::DuplicateDatabase`] if this
    /// runner already has it, or a database error.
    pub(crate) async fn take_over(
        address: &DatabaseAddress,
        name: &str,
        run: &MigrationRunner,
        may_fence_other_clusters: bool,
        known: &[(RegisteredDatabase, Token)],
    ) -> Result<(Self, RegisteredDatabase), ApplyScriptError> {
        let mut target =
            Self { may_fence_other_clusters, ..Self::connect(address, runner_tag(name, run)).await? };
        let holder = target.read_fence_row().await?;
        if let Some(holder @ FenceRow { cluster_id, .. }) = &holder {
            if target.owns_fence_row(holder) {
                // The database already holds this runner's unique token, so this runner has taken it over under another
                // address.
                return Err(ApplyScriptError::DuplicateDatabase(target.display_name));
            }
            if run.restored_from_clusters().iter().any(|earlier| earlier.to_string() == *cluster_id) {
                print_progress(&format!(
                    "taking over {} from the cluster {cluster_id}, from whose backup this cluster was restored. If \
                     that cluster is still running, its runners are fenced from now on",
                    target.display_name
                ));
                target.may_fence_other_clusters = true;
            }
        }

        target.check_owning_cluster().await?;
        target.identity_seed = target.choose_identity_seed(holder, known).await?;
        target.fence_previous_runners().await?;
        target.acquire_advisory_lock().await?;
        let identity = target.compute_identity(&target.identity_seed.clone()).await?;
        Ok((target, identity))
    }

    /// Terminates the sessions of previous runners, and raises the fencing token.
    async fn fence_previous_runners(&mut self) -> Result<(), ApplyScriptError> {
        let started = Instant::now();
        let mut rejections = 0;
        let mut has_reported = false;
        loop {
            self.connection.terminate_stale_sessions(self.may_fence_other_clusters).await?;
            let Err(error) = self.raise_fencing_token().await else { return Ok(()) };
            self.rollback().await;

            match error {
                // Two runners may be creating the table concurrently.
                ApplyScriptError::Database(DatabaseError::Rejected(_))
                    if rejections < TAKEOVER_RETRIES_MAX =>
                {
                    rejections += 1;
                }
                ApplyScriptError::Database(DatabaseError::Locked(text)) => {
                    let text = format!(
                        "{text}. {}",
                        self.connection.describe_blocking_sessions(&self.quoted_history_table).await?
                    );
                    if started.elapsed() > LOCK_RETRY_TIMEOUT {
                        return Err(DatabaseError::Locked(text).into());
                    }
                    self.report_lock_wait(&text, &mut has_reported);
                }
                error => return Err(error),
            }
            sleep(LOCK_RETRY_DELAY / 10).await;
        }
    }

    /// Reports, only once, that a statement is waiting for a database lock.
    fn report_lock_wait(&self, text: &str, has_reported: &mut bool) {
        if !std::mem::replace(has_reported, true) {
            print_progress(&format!(
                "{}: another session holds a required lock: {text}. Retrying for up to {}",
                self.display_name,
                format_elapsed(LOCK_RETRY_TIMEOUT)
            ));
        }
    }

    /// Reconnects to a database that this runner has taken over.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError::Superseded`] if another runner has taken over, or if the address now leads to a
    /// different database.
    pub(crate) async fn reconnect(
        address: &DatabaseAddress,
        name: &str,
        run: &MigrationRunner,
    ) -> Result<Self, ApplyScriptError> {
        let mut target = Self::connect(address, runner_tag(name, run)).await?;
        let holder = target.read_fence_row().await?.filter(|holder| target.owns_fence_row(holder));
        Ok(Self { identity_seed: holder.ok_or(ApplyScriptError::Superseded)?.identity_seed, ..target })
    }

    /// Reads the fence row, if it exists.
    async fn read_fence_row(&mut self) -> Result<Option<FenceRow>, DatabaseError> {
        if !self.has_history_table().await? {
            return Ok(None);
        }

        let holder = format!(
            "SELECT digest, token, evidence FROM {} WHERE {}",
            self.quoted_history_table,
            self.fence_row_condition()
        );
        let row = self.connection.run(&holder).await?.rows.into_iter().next().unwrap_or_default();
        Ok(match <[Option<String>; 3]>::try_from(row) {
            Ok([Some(cluster_id), Some(fencing_token), seed]) => {
                fencing_token.parse().ok().map(|fencing_token| FenceRow {
                    cluster_id,
                    fencing_token,
                    identity_seed: seed.unwrap_or_default(),
                })
            }
            _ => None,
        })
    }

    fn owns_fence_row(&self, holder: &FenceRow) -> bool {
        holder.cluster_id == self.tag.cluster_id && holder.fencing_token == self.tag.fencing_token
    }

    /// Returns the SQL condition that selects the fence row.
    fn fence_row_condition(&self) -> String {
        format!("name = {} AND script = ''", self.connection.quote_literal(&self.tag.migration_set))
    }

    /// Returns the SQL condition that selects the fence row only if it holds this runner's token.
    fn own_fence_row_condition(&self) -> String {
        let cluster = self.connection.quote_literal(&self.tag.cluster_id);
        format!(
            "{} AND digest = {cluster} AND token = {}",
            self.fence_row_condition(),
            self.tag.fencing_token
        )
    }

    /// Fails if the database belongs to another cluster that this runner does not supersede.
    async fn check_owning_cluster(&mut self) -> Result<(), ApplyScriptError> {
        match self.read_fence_row().await? {
            Some(FenceRow { cluster_id: cluster, .. })
                if cluster != self.tag.cluster_id && !self.may_fence_other_clusters =>
            {
                let database = self.display_name.clone();
                let name = self.tag.migration_set.clone();
                Err(ApplyScriptError::OtherCluster { database, name, cluster })
            }
            _ => Ok(()),
        }
    }

    /// Creates the history table if necessary, and writes the fencing token and the seed to the fence row.
    async fn raise_fencing_token(&mut self) -> Result<(), ApplyScriptError> {
        let exists = self.has_history_table().await?;
        let table = &self.quoted_history_table;
        let token = self.tag.fencing_token;
        let [name, cluster, seed] = [&self.tag.migration_set, &self.tag.cluster_id, &self.identity_seed]
            .map(|text| self.connection.quote_literal(text));

        if !exists {
            let (text, more) = self.connection.key_type_and_table_options();
            let create = format!(
                "CREATE TABLE {table} (name {text} NOT NULL, script {text} NOT NULL, digest text NOT NULL, \
                 token bigint NOT NULL, parts bigint NOT NULL, alone integer NOT NULL, evidence text, done_at text, \
                 PRIMARY KEY (name, script)){more}"
            );
            self.connection.run(&create).await?;
        }

        let (insert, more) = match self.connection {
            DatabaseConnection::Mariadb(_) => ("INSERT IGNORE", ""),
            _ => ("INSERT", "ON CONFLICT (name, script) DO NOTHING"),
        };
        let first = format!(
            "{insert} INTO {table} (name, script, digest, token, parts, alone) \
             VALUES ({name}, '', {cluster}, {token}, 0, 0) {more}"
        );

        let is_predecessor = if self.may_fence_other_clusters {
            format!("(digest <> {cluster} OR token <= {token})")
        } else {
            format!("digest = {cluster} AND token <= {token}")
        };
        let update = format!(
            "UPDATE {table} SET token = {token}, digest = {cluster}, evidence = {seed} WHERE {} AND {is_predecessor}",
            self.fence_row_condition()
        );
        let is_mariadb = matches!(self.connection, DatabaseConnection::Mariadb(_));
        self.begin("", "").await?;
        if is_mariadb {
            self.connection.run(&format!("SET innodb_lock_wait_timeout = {LOCK_WAIT_SECONDS}")).await?;
        }

        self.connection.run(&first).await?;
        if self.connection.run(&update).await?.rows_affected != 1 {
            self.rollback().await;
            self.check_owning_cluster().await?;
            return Err(ApplyScriptError::Superseded);
        }

        self.connection.commit().await?;
        if is_mariadb {
            self.connection.run("SET innodb_lock_wait_timeout = DEFAULT").await?;
        }
        Ok(())
    }

    /// Reads the state of each script from the history table.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if the query fails, or if a row cannot be parsed.
    pub(crate) async fn read_script_states(
        &mut self,
    ) -> Result<BTreeMap<String, ScriptState>, DatabaseError> {
        if !self.has_history_table().await? {
            return Ok(BTreeMap::new());
        }

        let rows = format!(
            "SELECT script, digest, parts, alone, evidence, done_at FROM {} WHERE name = {} AND script <> ''",
            self.quoted_history_table,
            self.connection.quote_literal(&self.tag.migration_set)
        );

        let state = |row: Vec<Option<String>>| {
            let [script, digest, parts, alone, evidence, done_at] =
                <[Option<String>; 6]>::try_from(row).ok()?;
            let alone = alone?.parse::<i64>().ok()?;
            let evidence = evidence.unwrap_or_default();
            let back = evidence.strip_prefix(REVERT_PREFIX);
            let state = ScriptState {
                digest: digest?,
                applied_part_count: parts?.parse().ok()?,
                is_in_doubt: alone > 0 || back.is_some(),
                is_done: done_at.is_some(),
                is_reverting: alone < 0 || back.is_some(),
                reverted_part_count: usize::try_from(-alone).unwrap_or(0),
                schema_hashes_before_ddl: back.map(str::to_owned).unwrap_or(evidence),
            };
            Some((script?, state))
        };

        // Skipping an unreadable row would run its script again.
        let unreadable = || {
            let text = format!(
                "{HISTORY_TABLE} has a row that cannot be parsed: it was edited manually, or written by a newer \
                    version"
            );
            DatabaseError::Rejected(text)
        };
        let rows = self.connection.run(&rows).await?.rows.into_iter();
        rows.map(|row| state(row).ok_or_else(unreadable)).collect()
    }
}

//! The configuration of a capture, and its prerequisites in the database: settings, a publication and a slot.
//! `table_prerequisites.rs` has those of the tables. Nothing is created until all other prerequisites are met.

use std::{collections::BTreeSet, fmt};

use sequor_capture_state::CdcSource;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    process_lifecycle::print_progress,
    slow_operation_notice::with_wait_notices,
};
use sequor_postgres::quote_literal;

use super::{
    catalog::Catalog,
    connection::{Connection, PostgresError},
    pgoutput::Lsn,
    record_mapping::RecordMapping,
};

/// The prefix of the default names of a capture's slot and publication.
pub(super) const NAME_PREFIX: &str = "sequor_";

/// The configuration of a capture, from the command line.
#[derive(Clone, Debug)]
pub(super) struct CaptureConfig {
    pub(super) source: CdcSource,
    pub(super) mapping: RecordMapping,
    pub(super) topic_prefix: Option<String>,
    pub(super) slot_name: String,
    pub(super) publication_name: String,
    /// Whether to backfill the rows that are already in an outbox.
    pub(super) backfills_outbox: bool,
    /// Whether to write a placeholder, instead of stopping, if a change does not fit into a record.
    pub(super) skips_unfit_changes: bool,
    /// Whether the user has declared that no row moves between the partitions of an outbox.
    pub(super) allows_partitioned_outbox: bool,
}

/// An unmet prerequisite of a capture.
#[derive(Clone, Debug)]
pub(super) struct SetupIssue {
    pub(super) description: String,
    /// The SQL that fixes the issue, or an empty string if SQL cannot fix it.
    pub(super) fix_sql: String,
    /// Whether the capture fixes the issue by running `fix_sql` itself.
    pub(super) is_auto_fixed: bool,
}

pub(super) fn setup_issue(what: impl Into<String>, sql: impl Into<String>) -> SetupIssue {
    SetupIssue { description: what.into(), fix_sql: sql.into(), is_auto_fixed: false }
}

impl fmt::Display for SetupIssue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.fix_sql {
            "" => f.write_str(&self.description),
            sql => write!(f, "{}. An administrator can run: {sql};", self.description),
        }
    }
}

/// A replication slot.
#[derive(Clone, Debug)]
pub(super) struct ReplicationSlot {
    /// The slot's `confirmed_flush_lsn`, at which its stream starts.
    pub(super) confirmed_lsn: u64,
    /// The slot's `restart_lsn`, from which the server retains WAL.
    pub(super) restart_lsn: u64,
    /// Whether the slot is invalidated, because the server has removed WAL that it needs.
    pub(super) is_invalidated: bool,
    /// Whether the slot belongs to this database and uses `pgoutput`.
    pub(super) matches_database_and_plugin: bool,
    /// The PID and the application name of the backend that is reading the slot.
    pub(super) reader_pid_and_name: Option<(String, String)>,
}

impl ReplicationSlot {
    pub(super) async fn find(sql: &mut Connection, name: &str) -> Result<Option<Self>, CliError> {
        let found = sql
            .query_opt(&format!(
                "SELECT confirmed_flush_lsn - '0/0', restart_lsn - '0/0', \
                 wal_status = 'lost' OR to_jsonb(s) ->> 'invalidation_reason' IS NOT NULL, \
                 plugin = 'pgoutput' AND database = current_database() AND NOT temporary AND NOT two_phase, \
                 active_pid, (SELECT application_name FROM pg_stat_activity WHERE pid = active_pid) \
                 FROM pg_replication_slots s WHERE slot_name = {}",
                quote_literal(name)
            ))
            .await?;
        Ok(found.map(|[confirmed, restart, is_lost, fits, process, reader]| Self {
            confirmed_lsn: confirmed.parse().unwrap_or(0),
            restart_lsn: restart.parse().unwrap_or(0),
            is_invalidated: is_lost == "t",
            matches_database_and_plugin: fits == "t",
            reader_pid_and_name: (!process.is_empty()).then_some((process, reader)),
        }))
    }

    pub(super) async fn create(sql: &mut Connection, name: &str) -> Result<Self, CliError> {
        // Since PostgreSQL 17, standbys can keep a copy of the slot.
        let failover = if sql.server_major_version >= 17 { ", failover => true" } else { "" };
        let create = format!(
            "SELECT pg_create_logical_replication_slot({}, 'pgoutput'{failover})",
            quote_literal(name)
        );
        with_wait_notices(
            "the slot: PostgreSQL creates it once all currently open transactions have ended",
            sql.query_without_timeout(&create),
        )
        .await?;
        print_progress(&format!("created the slot {name}"));
        Self::find(sql, name).await?.ok_or_else(|| {
            CliExitCode::Error
                .with_message("another session dropped the replication slot right after it was created")
        })
    }

    pub(super) async fn drop(sql: &mut Connection, name: &str) -> Result<(), CliError> {
        sql.query(&format!("SELECT pg_drop_replication_slot({})", quote_literal(name))).await?;
        Ok(())
    }
}

/// Quotes a name as an SQL identifier.
pub(super) fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the unmet prerequisites in the server's settings, which apply to any capture.
pub(super) async fn find_server_setting_issues(
    sql: &mut Connection,
) -> Result<Vec<SetupIssue>, PostgresError> {
    let [level, standbys] = sql
        .query_one("SELECT current_setting('wal_level'), current_setting('synchronous_standby_names')")
        .await?;
    let mut issues = Vec::new();
    if level != "logical" {
        let what = format!("wal_level is {level}. Restart the server after changing it");
        issues.push(setup_issue(what, "ALTER SYSTEM SET wal_level = logical"));
    }
    if standbys.contains('*') {
        let what = "synchronous_standby_names contains a *, so commits would count the capture as a standby and wait \
             for it. List the standbys by name";
        issues.push(setup_issue(what, ""));
    }
    Ok(issues)
}

/// Fails with a transient error while the server's settings do not allow a capture. Failover tools set
/// `synchronous_standby_names` to `*` for as long as no standby is available.
pub(super) fn fail_on_server_issues(issues: &[SetupIssue]) -> Result<(), CliError> {
    issues.first().map_or(Ok(()), |issue| Err(CliExitCode::Unreachable.with_message(issue.to_string())))
}

/// Fails if a name on the command line refers to no table, unless the capture had it before: it is in `known`.
pub(super) fn ensure_tables_exist(catalog: &Catalog, known: &[String]) -> Result<(), CliError> {
    match catalog.names.iter().find(|name| name.table.is_none() && !known.contains(&name.given)) {
        None => Ok(()),
        Some(name) => Err(CliExitCode::Precondition.with_message(format!(
            "the database has no table {}. Write the name as in SQL: SCHEMA.TABLE, with uppercase names in \"quotes\"",
            name.given
        ))),
    }
}

impl CaptureConfig {
    /// Returns the command that starts the stream at the LSN `from`, or at the slot's position if that is later.
    pub(super) fn start_replication_sql(&self, from: u64, has_messages: bool) -> String {
        format!(
            "START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', messages '{has_messages}', publication_names {})",
            quote_identifier(&self.slot_name),
            Lsn(from),
            quote_literal(&quote_identifier(&self.publication_name))
        )
    }

    /// Returns the unmet prerequisite of the slot, if there is one.
    pub(super) async fn find_slot_setup_issue(
        &self,
        sql: &mut Connection,
    ) -> Result<Option<SetupIssue>, CliError> {
        let name = &self.slot_name;
        if let Some(slot) = ReplicationSlot::find(sql, name).await? {
            let what = format!(
                "the slot {name} exists, but not for this database and pgoutput: pass a different --slot"
            );
            return Ok((!slot.matches_database_and_plugin).then(|| setup_issue(what, "")));
        }

        let capacity_query = "SELECT count(*) < current_setting('max_replication_slots')::int, count(*) + 5 \
             FROM pg_replication_slots";
        let [has_capacity, new_limit] = sql.query_one(capacity_query).await?;
        let what = "the server has no free replication slot. Restart it after raising the limit";
        Ok((has_capacity != "t")
            .then(|| setup_issue(what, format!("ALTER SYSTEM SET max_replication_slots = {new_limit}"))))
    }
}

/// Creates or extends the publication, provided that the capture can fix all `issues` itself.
pub(super) async fn auto_fix_setup_issues(
    sql: &mut Connection,
    issues: &[SetupIssue],
) -> Result<(), CliError> {
    ensure_issues_auto_fixable(issues)?;
    // Several tables can need the same statement.
    for statement in issues.iter().map(|issue| &issue.fix_sql).collect::<BTreeSet<_>>() {
        with_wait_notices("a lock on the table, to publish it", sql.query_without_timeout(statement)).await?;
        print_progress(&format!("executed: {statement}"));
    }
    Ok(())
}

/// Fails if there is an unmet prerequisite that the capture cannot fix itself.
pub(super) fn ensure_issues_auto_fixable(issues: &[SetupIssue]) -> Result<(), CliError> {
    if issues.iter().all(|issue| issue.is_auto_fixed) {
        return Ok(());
    }
    Err(CliError::Message {
        exit: CliExitCode::Precondition,
        text: "this capture cannot run. This attempt changed nothing in the database".to_owned(),
        causes: issues.iter().filter(|issue| !issue.is_auto_fixed).map(ToString::to_string).collect(),
    })
}

//! The prerequisites of a capture in the database: settings, privileges, tables with keys, a publication and a slot.
//!
//! [`CaptureConfig::find_issues`] only inspects the database. Nothing is created until all other prerequisites are met,
//! because publishing a table without a key would make the application's own UPDATEs fail.

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    process_lifecycle::print_progress,
    slow_operation_notice::with_progress,
};
use sequor_jobs::CdcSource;
use sequor_postgres::quote_literal;

use super::{
    connection::{Connection, columns},
    pgoutput::{Column, Table},
    record_mapping::RecordMapping,
};

/// The prefix of the default names of a capture's slot and publication.
pub(super) const NAME_PREFIX: &str = "sequor_";

/// The configuration of a capture, from the command line.
#[derive(Clone, Debug)]
pub(super) struct CaptureConfig {
    pub(super) source: CdcSource,
    pub(super) mapping: RecordMapping,
    pub(super) slot: String,
    pub(super) publication: String,
    /// Whether to backfill the rows that are already in an outbox.
    pub(super) backfill: bool,
    /// Whether to write a placeholder, instead of stopping, if a change does not fit into a record.
    pub(super) skips_oversized: bool,
}

/// An unmet prerequisite of a capture.
#[derive(Clone, Debug)]
pub(super) struct SetupIssue {
    pub(super) description: String,
    /// The SQL that fixes the issue, or an empty string if SQL cannot fix it.
    pub(super) sql: String,
    /// Whether the capture fixes the issue by running `sql` itself.
    pub(super) is_auto_fixed: bool,
}

pub(super) fn setup_issue(what: impl Into<String>, sql: impl Into<String>) -> SetupIssue {
    SetupIssue { description: what.into(), sql: sql.into(), is_auto_fixed: false }
}

/// A table that the user specified, resolved in the catalog.
#[derive(Clone, Debug)]
pub(super) struct TableRef {
    pub(super) id: u32,
    /// The qualified name, quoted for SQL.
    pub(super) quoted: String,
    /// The qualified name as it appears in the stream.
    pub(super) name: String,
}

/// A replication slot.
#[derive(Clone, Debug)]
pub(super) struct ReplicationSlot {
    /// The slot's `confirmed_flush_lsn`, at which its stream starts.
    pub(super) confirmed_lsn: u64,
    /// The slot's `restart_lsn`, from which the server retains WAL.
    pub(super) restart_lsn: u64,
    /// Whether the slot is invalidated, because the server has removed WAL that it needs.
    pub(super) is_lost: bool,
    /// Whether the slot belongs to this database and uses `pgoutput`.
    pub(super) is_compatible: bool,
    /// The PID and the application name of the backend that is reading the slot.
    pub(super) reader: Option<(String, String)>,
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
            is_lost: is_lost == "t",
            is_compatible: fits == "t",
            reader: (!process.is_empty()).then_some((process, reader)),
        }))
    }

    pub(super) async fn create(sql: &mut Connection, name: &str) -> Result<Self, CliError> {
        // Since PostgreSQL 17, standbys can keep a copy of the slot.
        let failover = if sql.version >= 17 { ", failover => true" } else { "" };
        let create = format!(
            "SELECT pg_create_logical_replication_slot({}, 'pgoutput'{failover})",
            quote_literal(name)
        );
        with_progress(
            "the slot: PostgreSQL creates it once all currently open transactions have ended",
            sql.query_without_timeout(&create),
        )
        .await?;
        print_progress(&format!("created the slot {name}"));
        Self::find(sql, name).await?.ok_or_else(|| {
            CliExitCode::Error
                .because("another session dropped the replication slot right after it was created")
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
pub(super) async fn server_issues(sql: &mut Connection) -> Result<Vec<SetupIssue>, CliError> {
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

/// Reads a table's columns from the catalog, as the stream would describe them now.
pub(super) async fn describe_table(sql: &mut Connection, id: u32, name: &str) -> Result<Table, CliError> {
    let all = format!(
        "SELECT attname, atttypid, attnum = ANY ((SELECT indkey[:indnkeyatts - 1] FROM pg_index WHERE indrelid = \
         attrelid AND (indisreplident OR indisprimary) ORDER BY indisreplident DESC LIMIT 1)::int2[]) \
         FROM pg_attribute WHERE attrelid = {id} AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER \
         BY attnum"
    );
    let column = |row| {
        let [name, kind, is_key] = columns(row)?;
        Ok(Column { name, kind: kind.parse().unwrap_or(0), is_key: is_key == "t" })
    };
    let columns = sql.query(&all).await?.into_iter().map(column).collect::<Result<_, CliError>>()?;
    Ok(Table { id, name: name.to_owned(), columns })
}

impl CaptureConfig {
    /// Resolves the configured tables, sorted by ID.
    pub(super) async fn tables(&self, sql: &mut Connection) -> Result<Vec<TableRef>, CliError> {
        let mut all = Vec::new();
        for given in self.source.tables() {
            let find = format!(
                "SELECT c.oid, format('%I.%I', nspname, relname), nspname || '.' || relname FROM pg_class c \
                 JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = to_regclass({})",
                quote_literal(given)
            );
            let [id, quoted, name] = sql.query_opt(&find).await?.ok_or_else(|| {
                CliExitCode::Precondition.because(format!(
                    "the database has no table {given}. Write the name as in SQL: SCHEMA.TABLE, with uppercase \
                     names in \"quotes\". If the table was renamed, start the capture with the new name"
                ))
            })?;
            all.push(TableRef { id: id.parse().unwrap_or(0), quoted, name });
        }
        all.sort_by_key(|table| table.id);
        all.dedup_by_key(|table| table.id);
        Ok(all)
    }

    /// Returns a fingerprint that changes when the publication is recreated or altered, or when a table leaves it or
    /// gains a partition or child table whose rows are not published. Empty if the publication does not exist.
    pub(super) async fn publication_fingerprint(
        &self,
        sql: &mut Connection,
        tables: &[TableRef],
    ) -> Result<String, CliError> {
        let ids: Vec<_> = tables.iter().map(|table| table.id.to_string()).collect();
        let ids = ids.join(",");
        let schemas = match sql.version {
            14 => "NULL",
            _ => {
                "ARRAY(SELECT oid FROM pg_publication_namespace WHERE pnpubid = p.oid \
                 AND pnnspid IN (SELECT relnamespace FROM family) ORDER BY 1)"
            }
        };
        // Avoid the functions that list partitions and published tables: they block on any lock on those tables.
        let fingerprint = format!(
            "WITH RECURSIVE tree (id) AS (SELECT unnest('{{{ids}}}'::oid[]) \
             UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = id), \
             family AS (SELECT * FROM pg_class JOIN tree ON oid = id) \
             SELECT concat_ws(' ', oid, xmin, '{ids}', {schemas}, \
             ARRAY(SELECT oid FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = ANY ('{{{ids}}}') ORDER \
             BY 1), ARRAY(SELECT id FROM family WHERE relpersistence <> 'p' OR relkind = 'f' \
             OR NOT relispartition AND id <> ALL ('{{{ids}}}') ORDER BY 1)) \
             FROM pg_publication p WHERE pubname = {}",
            quote_literal(&self.publication)
        );
        Ok(sql.query_opt(&fingerprint).await?.map(|[fingerprint]| fingerprint).unwrap_or_default())
    }

    /// Returns the unmet prerequisites of the tables, the publication and the slot.
    pub(super) async fn find_issues(
        &self,
        sql: &mut Connection,
        tables: &[TableRef],
    ) -> Result<Vec<SetupIssue>, CliError> {
        let mut issues = Vec::new();
        for table in tables {
            issues.extend(self.table_issues(sql, table).await?);
        }
        issues.extend(self.publication_issues(sql, tables).await?);
        let name = &self.slot;
        match ReplicationSlot::find(sql, name).await? {
            Some(slot) if !slot.is_compatible => {
                let what = format!(
                    "the slot {name} exists, but not for this database and pgoutput: pass a different --slot"
                );
                issues.push(setup_issue(what, ""));
            }
            Some(_) => {}
            None => {
                let capacity_query = "SELECT count(*) < current_setting('max_replication_slots')::int, count(*) + 5 \
                     FROM pg_replication_slots";
                let [has_capacity, new_limit] = sql.query_one(capacity_query).await?;
                let what = "the server has no free replication slot. Restart it after raising the limit";
                issues.extend((has_capacity != "t").then(|| {
                    setup_issue(what, format!("ALTER SYSTEM SET max_replication_slots = {new_limit}"))
                }));
            }
        }
        Ok(issues)
    }

    async fn table_issues(
        &self,
        sql: &mut Connection,
        named: &TableRef,
    ) -> Result<Vec<SetupIssue>, CliError> {
        let TableRef { id, quoted: table, name } = named;
        let [is_logged, has_children, may_read, hides_rows, role] = sql
            .query_one(&format!(
                "SELECT relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM pg_class WHERE (relpersistence <> 'p' \
                 OR relkind = 'f') AND (oid = {id} OR oid IN (SELECT relid FROM pg_partition_tree({id})))), \
                 relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = {id}), \
                 has_table_privilege(oid, 'SELECT'), row_security_active(oid), quote_ident(current_user) \
                 FROM pg_class WHERE oid = {id}"
            ))
            .await?;
        if is_logged != "t" {
            return Ok(vec![setup_issue(
                format!(
                    "the WAL contains no changes of {table}: it is not a table, or it or one of its partitions is \
                     unlogged or foreign"
                ),
                "",
            )]);
        }
        let mut issues = Vec::new();
        if has_children == "t" {
            issues.push(setup_issue(
                format!("other tables inherit from {table}, and their rows would be missing"),
                "",
            ));
        }
        let described = describe_table(sql, *id, name).await?;
        for column in [&self.mapping.key, &self.mapping.value].into_iter().flatten() {
            if described.columns.iter().all(|it| it.name != *column) {
                let all: Vec<_> = described.columns.iter().map(|it| &*it.name).collect();
                issues.push(setup_issue(
                    format!("the changes of {table} have no column {column}, only {}", all.join(", ")),
                    "",
                ));
            }
        }
        if let CdcSource::Tables(_) = self.source {
            issues.extend(self.replica_identity_issues(sql, named, &described).await?);
        } else if self.backfill {
            let what =
                format!("{role} may not read all existing rows of {table}. Pass --from-now to skip them");
            issues.extend(
                (may_read != "t").then(|| setup_issue(&what, format!("GRANT SELECT ON {table} TO {role}"))),
            );
            issues.extend(
                (hides_rows == "t").then(|| setup_issue(what, format!("ALTER ROLE {role} BYPASSRLS"))),
            );
        }
        Ok(issues)
    }

    /// Checks the replica identity: UPDATE and DELETE must identify their row, in the table and in each of its
    /// partitions.
    async fn replica_identity_issues(
        &self,
        sql: &mut Connection,
        named: &TableRef,
        table: &Table,
    ) -> Result<Vec<SetupIssue>, CliError> {
        let id = named.id;
        let is_key = |name: &String| table.columns.iter().any(|it| it.is_key && it.name == *name);
        // Decide whether REPLICA IDENTITY FULL is needed. Without it, a DELETE carries only the key columns, and an
        // UPDATE omits unchanged TOASTed values.
        let long = format!(
            "SELECT 1 FROM pg_attribute WHERE attrelid = {id} AND attstorage <> 'p' AND attname = {}",
            quote_literal(self.mapping.value.as_deref().unwrap_or_default())
        );
        let needs_full = !self.mapping.key.iter().all(is_key) || sql.query_opt::<1>(&long).await?.is_some();
        let parts = format!(
            "SELECT c.oid::regclass, relreplident, indexrelid IS NOT NULL, \
             EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped \
             AND (attnum = ANY (indkey[:indnkeyatts - 1]) OR {} AND (relreplident = 'f' OR {needs_full}))) \
             FROM pg_class c LEFT JOIN pg_index ON indrelid = c.oid AND indisvalid \
             AND indimmediate AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END \
             WHERE c.oid = {id} OR c.oid IN (SELECT relid FROM pg_partition_tree({id}) WHERE isleaf)",
            // Since PostgreSQL 18, the application's UPDATE fails if the replica identity has an unpublished generated
            // column.
            sql.version >= 18
        );
        let mut issues = Vec::new();
        for row in sql.query(&parts).await? {
            let [part, identity, has_key, is_generated] = columns(row)?;
            let fails = "If it were published, each UPDATE and DELETE of it would fail";
            issues.push(if has_key != "t" {
                setup_issue(
                    format!(
                        "{part} has no primary key, or only a deferrable one. {fails}. Add a primary key"
                    ),
                    "",
                )
            } else if is_generated == "t" {
                setup_issue(
                    format!(
                        "the replica identity of {part} needs a generated column, which its changes lack"
                    ),
                    "",
                )
            } else if needs_full && identity != "f" {
                let what = format!("not every change of {part} includes the column for --key or --value");
                setup_issue(what, format!("ALTER TABLE {part} REPLICA IDENTITY FULL"))
            } else if identity == "n" {
                setup_issue(
                    format!("{part} has no replica identity. {fails}"),
                    format!("ALTER TABLE {part} REPLICA IDENTITY DEFAULT"),
                )
            } else {
                continue;
            });
        }
        Ok(issues)
    }

    async fn publication_issues(
        &self,
        sql: &mut Connection,
        tables: &[TableRef],
    ) -> Result<Vec<SetupIssue>, CliError> {
        let (name, publication) = (&self.publication, quote_identifier(&self.publication));
        let (publish, has_all) = match self.source {
            CdcSource::Tables(_) => {
                ("insert, update, delete, truncate", "pubinsert AND pubupdate AND pubdelete AND pubtruncate")
            }
            CdcSource::Outbox(_) => ("insert", "pubinsert"),
            CdcSource::Messages(_) => ("insert", "true"),
        };
        let ids: Vec<_> = tables.iter().map(|table| table.id.to_string()).collect();
        let owns = format!(
            "NOT EXISTS (SELECT FROM pg_class WHERE oid = ANY ('{{{}}}') AND NOT pg_has_role(relowner, 'USAGE'))",
            ids.join(",")
        );
        let find =
            format!("SELECT oid, {has_all} FROM pg_publication WHERE pubname = {}", quote_literal(name));
        let Some([id, has_all]) = sql.query_opt(&find).await? else {
            let [is_permitted] = sql
                .query_one(&format!("SELECT has_database_privilege(current_database(), 'CREATE') AND {owns}"))
                .await?;
            let all: Vec<_> = tables.iter().map(|table| &*table.quoted).collect();
            let of = if all.is_empty() { String::new() } else { format!(" FOR TABLE {}", all.join(", ")) };
            return Ok(vec![SetupIssue {
                description: format!("there is no publication {name}"),
                sql: format!(
                    "CREATE PUBLICATION {publication}{of} WITH (publish = '{publish}', publish_via_partition_root \
                     = true)"
                ),
                is_auto_fixed: is_permitted == "t",
            }]);
        };
        let mut issues = Vec::new();
        if has_all != "t" {
            let what = format!(
                "the publication {name} omits some kinds of changes. If others use it, pass a different --publication"
            );
            issues.push(setup_issue(
                what,
                format!("ALTER PUBLICATION {publication} SET (publish = '{publish}')"),
            ));
        }
        for table in tables {
            issues.extend(self.published_table_issue(sql, &id, &owns, table).await?);
        }
        Ok(issues)
    }

    /// Checks that the publication `id` fully includes a table. `owns` is the SQL condition that this role owns all
    /// tables.
    async fn published_table_issue(
        &self,
        sql: &mut Connection,
        id: &str,
        owns: &str,
        TableRef { id: table, quoted: quoted_table, .. }: &TableRef,
    ) -> Result<Option<SetupIssue>, CliError> {
        let (name, alter) =
            (&self.publication, format!("ALTER PUBLICATION {}", quote_identifier(&self.publication)));
        let [is_published, is_filtered, uses_partition_names, is_permitted] = sql
            .query_one(&format!(
                "SELECT {table} IN (SELECT relid FROM pg_get_publication_tables(pubname::text)), \
                 EXISTS (SELECT FROM pg_publication_rel r WHERE prpubid = p.oid AND prrelid = {table} \
                 AND coalesce(to_jsonb(r) ->> 'prqual', to_jsonb(r) ->> 'prattrs') IS NOT NULL), \
                 NOT pubviaroot AND (SELECT relkind = 'p' FROM pg_class WHERE oid = {table}), \
                 pg_has_role(pubowner, 'USAGE') AND {owns} FROM pg_publication p WHERE oid = {id}"
            ))
            .await?;
        Ok(if uses_partition_names == "t" {
            let what = format!(
                "the publication {name} publishes the partitions of {quoted_table} instead of the table itself"
            );
            Some(setup_issue(what, format!("{alter} SET (publish_via_partition_root = true)")))
        } else if is_published != "t" {
            let (what, is_auto_fixed) = (
                format!("the publication {name} does not include {quoted_table}"),
                is_permitted == "t" && name.starts_with(NAME_PREFIX),
            );
            Some(SetupIssue {
                description: what,
                sql: format!("{alter} ADD TABLE {quoted_table}"),
                is_auto_fixed,
            })
        } else {
            let what = format!(
                "the publication {name} filters rows or columns of {quoted_table}: pass a different --publication"
            );
            (is_filtered == "t").then(|| setup_issue(what, ""))
        })
    }

    /// Creates or extends the publication, provided that all other prerequisites are met.
    pub(super) async fn publish(&self, sql: &mut Connection, tables: &[TableRef]) -> Result<(), CliError> {
        let issues = self.find_issues(sql, tables).await?;
        ensure_ready(&issues)?;
        for SetupIssue { sql: statement, .. } in issues {
            with_progress("a lock on the table, to publish it", sql.query_without_timeout(&statement))
                .await?;
            print_progress(&format!("executed: {statement}"));
        }
        Ok(())
    }
}

/// Fails if there is an unmet prerequisite that the capture cannot fix itself.
pub(super) fn ensure_ready(issues: &[SetupIssue]) -> Result<(), CliError> {
    if issues.iter().all(|issue| issue.is_auto_fixed) {
        return Ok(());
    }
    let describe_issue = |issue: &SetupIssue| match &*issue.sql {
        "" => issue.description.clone(),
        sql => format!("{}. An administrator can run: {sql};", issue.description),
    };
    Err(CliError::Message {
        exit: CliExitCode::Precondition,
        text: "this capture cannot run. This attempt changed nothing in the database".to_owned(),
        causes: issues.iter().filter(|issue| !issue.is_auto_fixed).map(describe_issue).collect(),
    })
}

//! The history tables of other migration tools. Most tools let users rename the table, so its columns identify it.

/// How one tool records its history. In the queries, `{table}` stands for the table.
#[derive(Debug)]
pub(super) struct HistoryFormat {
    pub(super) tool: &'static str,
    pub(super) default_table: &'static str,
    /// Columns that identify the table.
    columns: &'static [&'static str],
    /// Selects the versions or names of the applied scripts. The prefix `<=` covers all versions up to that one.
    pub(super) applied_query: &'static str,
    /// Selects those of the failed scripts, if the tool records them.
    pub(super) failed_query: Option<&'static str>,
}

/// A column of a table in the database.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) is_integer: bool,
}

impl HistoryFormat {
    /// Returns the format of a table, if it is a history table.
    pub(super) fn identify(table: &str, columns: &[Column]) -> Option<&'static Self> {
        FORMATS.iter().find(|format| {
            let has_columns =
                format.columns.iter().all(|name| columns.iter().any(|column| column.name == *name));
            has_columns
                && match format.columns {
                    _ if table == format.default_table && columns.len() > 1 => true,
                    [_] if !["migrat", "schema", "db_version"].iter().any(|part| table.contains(part)) => {
                        false
                    }
                    // Only the type distinguishes the counter of tern from the list of dbmate.
                    [_] => matches!(columns, [only] if only.is_integer == (format.tool == "tern")),
                    // The ids of sql-migrate are file names.
                    ["id", _] if columns.iter().any(|column| column.is_integer) => false,
                    // An application's table could have two of these names among its columns.
                    [_, _] => columns.len() == 2,
                    _ => true,
                }
        })
    }
}

/// The first match counts, so formats with fewer columns come last.
const FORMATS: &[HistoryFormat] = &[
    HistoryFormat {
        tool: "Flyway",
        default_table: "flyway_schema_history",
        columns: &["installed_rank", "version", "type", "success"],
        // The newest row of each version counts. A baseline covers all earlier versions.
        applied_query: "SELECT CASE WHEN type LIKE '%BASELINE' THEN CONCAT('<=', version) ELSE version END \
             FROM {table} a WHERE success AND type <> 'DELETE' AND type NOT LIKE 'UNDO%' \
             AND installed_rank IN (SELECT max(installed_rank) FROM {table} b GROUP BY version)",
        failed_query: Some(
            "SELECT version FROM {table} a WHERE NOT success \
             AND installed_rank IN (SELECT max(installed_rank) FROM {table} b GROUP BY version)",
        ),
    },
    HistoryFormat {
        tool: "sqlx",
        default_table: "_sqlx_migrations",
        columns: &["version", "success", "checksum", "installed_on"],
        applied_query: "SELECT version FROM {table} WHERE success",
        failed_query: Some("SELECT version FROM {table} WHERE NOT success"),
    },
    HistoryFormat {
        tool: "goose",
        default_table: "goose_db_version",
        columns: &["id", "version_id", "is_applied"],
        applied_query: "SELECT version_id FROM {table} a WHERE version_id > 0 AND is_applied \
             AND id IN (SELECT max(id) FROM {table} b GROUP BY version_id)",
        failed_query: None,
    },
    HistoryFormat {
        tool: "refinery",
        default_table: "refinery_schema_history",
        columns: &["version", "applied_on", "checksum"],
        applied_query: "SELECT version FROM {table}",
        failed_query: None,
    },
    HistoryFormat {
        tool: "Prisma",
        default_table: "_prisma_migrations",
        columns: &["migration_name", "finished_at", "rolled_back_at"],
        applied_query: "SELECT migration_name FROM {table} WHERE finished_at IS NOT NULL AND rolled_back_at IS NULL",
        failed_query: Some(
            "SELECT migration_name FROM {table} WHERE finished_at IS NULL AND rolled_back_at IS NULL",
        ),
    },
    HistoryFormat {
        tool: "Atlas",
        default_table: "atlas_schema_revisions",
        columns: &["version", "type", "applied", "total", "operator_version"],
        // Type 1 is a baseline.
        applied_query: "SELECT CASE WHEN type = 1 THEN CONCAT('<=', version) ELSE version END FROM {table} \
             WHERE applied = total",
        failed_query: Some("SELECT version FROM {table} WHERE applied <> total"),
    },
    HistoryFormat {
        tool: "node-pg-migrate",
        default_table: "pgmigrations",
        columns: &["id", "name", "run_on"],
        applied_query: "SELECT name FROM {table}",
        failed_query: None,
    },
    HistoryFormat {
        tool: "yoyo",
        default_table: "_yoyo_migration",
        columns: &["migration_hash", "migration_id", "applied_at_utc"],
        applied_query: "SELECT migration_id FROM {table}",
        failed_query: None,
    },
    HistoryFormat {
        tool: "golang-migrate",
        default_table: "schema_migrations",
        columns: &["version", "dirty"],
        applied_query: "SELECT CONCAT('<=', CASE WHEN dirty THEN version - 1 ELSE version END) FROM {table}",
        failed_query: Some("SELECT version FROM {table} WHERE dirty"),
    },
    HistoryFormat {
        tool: "sql-migrate",
        default_table: "gorp_migrations",
        columns: &["id", "applied_at"],
        applied_query: "SELECT id FROM {table}",
        failed_query: None,
    },
    HistoryFormat {
        tool: "Diesel",
        default_table: "__diesel_schema_migrations",
        columns: &["version", "run_on"],
        // A counter can follow the 14 digits of the date and time.
        applied_query: "SELECT CASE WHEN length(version) > 14 \
             THEN CONCAT(substr(version, 1, 14), '.', substr(version, 15)) ELSE version END FROM {table}",
        failed_query: None,
    },
    HistoryFormat {
        tool: "dbmate",
        default_table: "schema_migrations",
        columns: &["version"],
        applied_query: "SELECT version FROM {table}",
        failed_query: None,
    },
    HistoryFormat {
        tool: "tern",
        default_table: "schema_version",
        columns: &["version"],
        applied_query: "SELECT CONCAT('<=', version) FROM {table}",
        failed_query: None,
    },
];

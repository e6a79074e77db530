//! The history tables of other migration tools. Most tools let users rename the table, so its columns identify it.
//!
//! A tool is listed here only if `benches/system/compat/migration-tools/run.py` runs it.

use crate::migration_files::{normalize_name, normalize_version, parse_version, script_version};

/// Parts of a table's name, without underscores, that suggest a migration history.
const HISTORY_NAME_PARTS: [&str; 10] = [
    "migrations",
    "schemaversion",
    "schemahistory",
    "schemarevision",
    "dbversion",
    "databasechangelog",
    "evolutions",
    "alembic",
    "sequelizemeta",
    "versioninfo",
];
/// Parts of a column's name that suggest when a script ran, and which one.
const TIME_COLUMN_PARTS: [&str; 6] = ["applied", "executed", "installed", "deployed", "migrated", "run_on"];
const SCRIPT_COLUMN_PARTS: [&str; 6] = ["version", "script", "file", "name", "checksum", "hash"];
/// SQLite's `PRAGMA user_version`, in which some tools keep a high-water mark. It counts as a table with one row.
pub(crate) const USER_VERSION_TABLE: &str = "pragma.user_version";
/// A table with more columns is no history.
const COLUMNS_MAX: usize = 16;

/// How one tool records its history.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HistoryFormat {
    pub(crate) tool: &'static str,
    pub(super) default_table: &'static str,
    /// Columns that identify the table.
    columns: &'static [&'static str],
    /// Selects the id, the kind (see `RowKind`) and the checksum of each current row of `{table}`.
    pub(super) query: &'static str,
    pub(crate) versions: VersionScheme,
    pub(crate) checksum: Option<ChecksumAlgorithm>,
}

/// How a tool derives the id of a row from the name of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VersionScheme {
    /// The leading number, in which 007 equals 7 and 1.0 equals 1. A repeatable script has its name instead.
    Number,
    /// The leading digits, as text.
    Digits,
    /// The text before the first underscore, without hyphens.
    Prefix,
    /// The whole name.
    Name,
}

/// The checksums that `adopt` can compute: see `adopt/checksums.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChecksumAlgorithm {
    Crc32OfLines,
    Sha256,
    Sha384,
    CumulativeSha256,
    ScriptDigest,
}

/// What identifies a script for its tool. The order decides what a baseline or a high-water mark covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Version {
    Text(String),
    Number(Vec<u64>),
}

impl VersionScheme {
    pub(crate) fn version_of_script(self, name: &str) -> Version {
        Version::Text(match (self, script_version(name)) {
            (Self::Number, Some(number)) => return Version::Number(normalize_version(number)),
            (Self::Number, None) => name.replace(' ', "_"),
            (Self::Digits, _) => name.chars().take_while(char::is_ascii_digit).collect(),
            (Self::Prefix, _) => name.split('_').next().unwrap_or_default().replace('-', ""),
            (Self::Name, _) => name.to_owned(),
        })
    }

    pub(super) fn version_of_row(self, id: &str) -> Version {
        Version::Text(match (self, parse_version(id)) {
            (Self::Number, Some(number)) => return Version::Number(normalize_version(number)),
            (Self::Prefix, _) => id.replace('-', ""),
            _ => normalize_name(id.trim_end_matches(".sql").trim_end_matches(".up")),
        })
    }
}

/// A table of the database.
#[derive(Clone, Debug)]
pub(super) struct CatalogTable {
    /// The name, with the schema unless that is on the `search_path`.
    pub(super) name: String,
    pub(super) quoted_name: String,
    pub(super) columns: Vec<Column>,
}

/// A column of a table, with its name in lower case.
#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) is_integer: bool,
}

/// Returns a table's name without its schema.
pub(super) fn unqualified(table: &str) -> &str {
    table.rsplit('.').next().unwrap_or(table)
}

/// Returns whether the name of a table suggests a migration history.
pub(super) fn has_history_name(table: &str) -> bool {
    let name = table.to_lowercase();
    name.split(['_', '.']).any(|word| word.starts_with("migrat"))
        || HISTORY_NAME_PARTS.iter().any(|part| name.replace('_', "").contains(part))
}

impl CatalogTable {
    /// Returns the format, if this is the history table of a supported tool.
    pub(super) fn format(&self) -> Option<&'static HistoryFormat> {
        let columns = &self.columns[..];
        FORMATS.iter().find(|format| {
            let has_columns =
                format.columns.iter().all(|name| columns.iter().any(|column| column.name == *name));
            // Many tables have one or two of these names among their columns.
            let is_distinctive = format.columns.len() > 2 || format.columns.len() == columns.len();
            has_columns
                && is_distinctive
                && match format.columns {
                    // Only the type distinguishes the counter of tern from the list of dbmate.
                    [_] => has_history_name(&self.name) && columns[0].is_integer == (format.tool == "tern"),
                    // The ids of sql-migrate are file names.
                    ["id", _] => columns.iter().all(|column| !column.is_integer),
                    _ => true,
                }
        })
    }

    /// Returns whether this table could be a history at all. Tools also keep locks, and yoyo keeps a log and its own
    /// version.
    pub(super) fn may_be_history(&self) -> bool {
        let name = unqualified(&self.name).to_lowercase();
        self.columns.len() <= COLUMNS_MAX && !name.ends_with("lock") && !name.starts_with("_yoyo_")
    }

    /// Returns whether the name or the columns suggest the history of an unknown tool.
    pub(super) fn resembles_history(&self) -> bool {
        let has_column = |parts: &[&str]| {
            self.columns.iter().any(|column| parts.iter().any(|part| column.name.contains(part)))
        };
        self.may_be_history()
            && (has_history_name(&self.name)
                || has_column(&TIME_COLUMN_PARTS) && has_column(&SCRIPT_COLUMN_PARTS))
    }
}

/// The rows of another migration set in sequor's own table. The caller appends the set's name to the query.
pub(super) const OTHER_SET: HistoryFormat = HistoryFormat {
    tool: "`sequor migrate`",
    default_table: "",
    columns: &[],
    query: "SELECT script, CASE WHEN done_at IS NULL THEN 'failed' ELSE 'applied' END, digest FROM {table} \
            WHERE script <> '' AND name = ",
    versions: VersionScheme::Name,
    checksum: Some(ChecksumAlgorithm::ScriptDigest),
};

const FORMATS: &[HistoryFormat] = &[
    HistoryFormat {
        tool: "Flyway",
        default_table: "flyway_schema_history",
        columns: &["installed_rank", "version", "type", "success"],
        // The newest row of each script counts. A repeatable script has no version.
        query: "SELECT COALESCE(version, CONCAT('R__', REPLACE(description, ' ', '_'))), \
                CASE WHEN NOT success THEN 'failed' WHEN type LIKE '%BASELINE' THEN 'baseline' ELSE 'applied' END, \
                checksum FROM {table} WHERE type NOT IN ('SCHEMA', 'DELETE') AND NOT (success AND type LIKE 'UNDO%') \
                AND installed_rank IN (SELECT max(installed_rank) FROM {table} b \
                GROUP BY COALESCE(version, CONCAT('R__', description)))",
        versions: VersionScheme::Number,
        checksum: Some(ChecksumAlgorithm::Crc32OfLines),
    },
    HistoryFormat {
        tool: "sqlx",
        default_table: "_sqlx_migrations",
        columns: &["version", "success", "checksum", "installed_on"],
        query: "SELECT version, CASE WHEN success THEN 'applied' ELSE 'failed' END, lower(hex(checksum)) FROM {table}",
        versions: VersionScheme::Number,
        checksum: Some(ChecksumAlgorithm::Sha384),
    },
    HistoryFormat {
        tool: "goose",
        default_table: "goose_db_version",
        columns: &["id", "version_id", "is_applied"],
        query: "SELECT version_id, 'applied' FROM {table} WHERE version_id > 0 AND is_applied \
                AND id IN (SELECT max(id) FROM {table} b GROUP BY version_id)",
        versions: VersionScheme::Number,
        checksum: None,
    },
    HistoryFormat {
        tool: "Prisma",
        default_table: "_prisma_migrations",
        columns: &["migration_name", "finished_at", "rolled_back_at"],
        query: "SELECT migration_name, CASE WHEN finished_at IS NULL THEN 'failed' ELSE 'applied' END, checksum \
                FROM {table} WHERE rolled_back_at IS NULL",
        versions: VersionScheme::Name,
        checksum: Some(ChecksumAlgorithm::Sha256),
    },
    HistoryFormat {
        tool: "Atlas",
        default_table: "atlas_schema_revisions",
        columns: &["version", "type", "applied", "total", "operator_version"],
        // The type is a set of flags: 1 is a baseline, and 4 was resolved by hand. A version with a dot is metadata.
        query: "SELECT version, CASE WHEN type & 1 = 1 THEN 'baseline' \
                WHEN applied = total AND COALESCE(error, '') = '' OR type & 4 = 4 THEN 'applied' \
                ELSE 'failed' END, hash FROM {table} WHERE version NOT LIKE '.%'",
        versions: VersionScheme::Prefix,
        checksum: Some(ChecksumAlgorithm::CumulativeSha256),
    },
    HistoryFormat {
        tool: "node-pg-migrate",
        default_table: "pgmigrations",
        columns: &["id", "name", "run_on"],
        query: "SELECT name, 'applied' FROM {table}",
        versions: VersionScheme::Name,
        checksum: None,
    },
    HistoryFormat {
        tool: "yoyo",
        default_table: "_yoyo_migration",
        columns: &["migration_hash", "migration_id", "applied_at_utc"],
        query: "SELECT migration_id, 'applied' FROM {table}",
        versions: VersionScheme::Name,
        checksum: None,
    },
    HistoryFormat {
        tool: "golang-migrate",
        default_table: "schema_migrations",
        columns: &["version", "dirty"],
        query: "SELECT version, CASE WHEN dirty THEN 'dirty mark' ELSE 'mark' END FROM {table}",
        versions: VersionScheme::Number,
        checksum: None,
    },
    HistoryFormat {
        tool: "sql-migrate",
        default_table: "gorp_migrations",
        columns: &["id", "applied_at"],
        query: "SELECT id, 'applied' FROM {table}",
        versions: VersionScheme::Name,
        checksum: None,
    },
    HistoryFormat {
        tool: "Diesel",
        default_table: "__diesel_schema_migrations",
        columns: &["version", "run_on"],
        query: "SELECT version, 'applied' FROM {table}",
        versions: VersionScheme::Prefix,
        checksum: None,
    },
    HistoryFormat {
        tool: "dbmate",
        default_table: "schema_migrations",
        columns: &["version"],
        query: "SELECT version, 'applied' FROM {table}",
        versions: VersionScheme::Digits,
        checksum: None,
    },
    HistoryFormat {
        tool: "tern",
        default_table: "schema_version",
        columns: &["version"],
        query: "SELECT version, 'mark' FROM {table} WHERE version <> 0",
        versions: VersionScheme::Number,
        checksum: None,
    },
];

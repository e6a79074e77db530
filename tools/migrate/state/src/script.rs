//! Migration scripts and migration events.

use sequor_client::{protocol::Revision, stored::StoredValue};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// The prefix of the name of a repeatable script, as in Flyway.
pub const REPEATABLE_PREFIX: &str = "R__";

/// A migration script: the SQL that changes a database, and optionally the SQL that reverts the change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationScript {
    /// The name, such as `0007_add_index`. Unique within the migration set.
    pub name: String,
    /// The SQL that applies the change.
    pub up: String,
    /// The SQL that reverts the change, if it is reversible.
    pub down: Option<String>,
}

impl StoredValue for MigrationScript {
    const FORMAT: u8 = 1;
}

impl MigrationScript {
    /// Returns whether the name starts with [`REPEATABLE_PREFIX`]. A repeatable script may change after it has run, and
    /// then runs again. It follows all other scripts.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        self.name.starts_with(REPEATABLE_PREFIX)
    }

    /// Returns a key for a stable sort that moves the repeatable scripts to the end, in Flyway's order: by name, with
    /// an underscore counting as a space.
    #[must_use]
    pub fn repeatable_sort_key(&self) -> Option<String> {
        self.is_repeatable().then(|| self.name.replace('_', " "))
    }

    /// Returns a checksum of the up script that ignores line endings and trailing whitespace.
    #[must_use]
    pub fn digest(&self) -> String {
        let lines: Vec<_> = self.up.trim_end().lines().map(str::trim_end).collect();
        format!("{:032x}", xxh3_128(lines.join("\n").as_bytes()))
    }
}

/// A published script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// The script's position in the publication order. A withdrawn script leaves a gap.
    pub rank: u64,
    /// The script's name and SQL.
    pub script: MigrationScript,
    /// The revision that published this version of the script.
    pub(super) revision: Revision,
}

/// An event in the history of one script in one database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationEvent {
    /// A runner started the script.
    Started {
        /// The script's name.
        script: String,
        /// The database's [`RegisteredDatabase`](super::RegisteredDatabase), formatted for display.
        database: String,
        /// The runner's name.
        runner: String,
    },
    /// The script was applied successfully.
    Done {
        /// The script's name.
        script: String,
        /// The database that the script was applied to, formatted for display.
        database: String,
        /// The run time in milliseconds.
        took_ms: u64,
    },
    /// The database rejected the script, or the script could not finish. If its statements are transactional, they were
    /// rolled back.
    Failed {
        /// The script's name.
        script: String,
        /// The database in which the script failed, formatted for display.
        database: String,
        /// Why the script failed.
        reason: String,
    },
    /// The script is no longer applied.
    Undone {
        /// The script's name.
        script: String,
        /// The database to which the script is no longer applied, formatted for display.
        database: String,
        /// The reason: a user reverted the script, or the database no longer exists.
        reason: String,
    },
    /// The script was already applied by another tool or by hand, and was only recorded.
    Adopted {
        /// The script's name.
        script: String,
        /// The database that already had the script applied, formatted for display.
        database: String,
        /// How the script is known to be applied, for example from another tool's history table.
        source: String,
    },
    /// The previous runner was killed, and the script's outcome was determined from the database.
    Resolved {
        /// The script's name.
        script: String,
        /// The database from which the outcome was determined, formatted for display.
        database: String,
        /// The outcome that was determined.
        finding: String,
    },
}

impl StoredValue for MigrationEvent {
    const FORMAT: u8 = 1;
}

impl MigrationEvent {
    /// Returns the script name and the database that the event refers to.
    #[must_use]
    pub fn script_and_database(&self) -> (&str, &str) {
        match self {
            Self::Started { script, database, .. }
            | Self::Done { script, database, .. }
            | Self::Failed { script, database, .. }
            | Self::Undone { script, database, .. }
            | Self::Adopted { script, database, .. }
            | Self::Resolved { script, database, .. } => (script, database),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_ignores_line_endings_and_trailing_whitespace() {
        let digest = |up: &str| MigrationScript { name: "a".into(), up: up.into(), down: None }.digest();
        assert_eq!(digest("SELECT 1;\nSELECT 2;"), digest("SELECT 1; \r\nSELECT 2;\r\n\r\n"));
        assert_ne!(digest("SELECT 1;"), digest("SELECT  1;"));
    }
}

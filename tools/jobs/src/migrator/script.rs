//! A script, and what became of it in a database.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use sequor_client::protocol::Revision;

/// A script that changes a database, and one that takes the change back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    /// Its name, such as `0007_add_index`. No other script of these migrations has it.
    pub name: String,
    /// What changes the database.
    pub up: String,
    /// What takes the change back, if that is possible.
    pub down: Option<String>,
}

impl Script {
    /// A checksum of the script that changes the database. Ends of lines and blanks at them do not count.
    #[must_use]
    pub fn digest(&self) -> String {
        let lines: Vec<_> = self.up.trim_end().lines().map(str::trim_end).collect();
        format!("{:032x}", xxh3_128(lines.join("\n").as_bytes()))
    }
}

/// A script that was published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// Its place in the order. One that was withdrawn leaves a gap.
    pub rank: u64,
    /// What is to be done.
    pub script: Script,
    /// The revision that published it in this form.
    pub(super) revision: Revision,
}

/// What happened to a script in a database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationEvent {
    /// A runner has begun it.
    Begun {
        /// The script.
        script: String,
        /// The database, for people: its [`Identity`](super::Identity) as text.
        database: String,
        /// Who runs it.
        runner: String,
    },
    /// It is done.
    Done {
        /// The script.
        script: String,
        /// The database.
        database: String,
        /// How long it took. Milliseconds.
        took_ms: u64,
    },
    /// It was refused by the database, or could not be finished. Nothing of it is left, if its statements can be taken
    /// back.
    Failed {
        /// The script.
        script: String,
        /// The database.
        database: String,
        /// The reason.
        reason: String,
    },
    /// It is not done any more.
    Undone {
        /// The script.
        script: String,
        /// The database.
        database: String,
        /// How that came: somebody has taken it back, or the database is gone.
        how: String,
    },
    /// It was done before, by another tool or by hand, and is only noted.
    Adopted {
        /// The script.
        script: String,
        /// The database.
        database: String,
        /// Who says so.
        source: String,
    },
    /// The runner before had been killed, and the database has told what became of the script.
    Settled {
        /// The script.
        script: String,
        /// The database.
        database: String,
        /// What was found.
        found: String,
    },
}

impl MigrationEvent {
    /// The script and the database that it speaks of.
    #[must_use]
    pub fn place(&self) -> (&str, &str) {
        match self {
            Self::Begun { script, database, .. }
            | Self::Done { script, database, .. }
            | Self::Failed { script, database, .. }
            | Self::Undone { script, database, .. }
            | Self::Adopted { script, database, .. }
            | Self::Settled { script, database, .. } => (script, database),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_does_not_see_how_lines_end() {
        let digest = |up: &str| Script { name: "a".into(), up: up.into(), down: None }.digest();
        assert_eq!(digest("SELECT 1;\nSELECT 2;"), digest("SELECT 1; \r\nSELECT 2;\r\n\r\n"));
        assert_ne!(digest("SELECT 1;"), digest("SELECT  1;"));
    }
}

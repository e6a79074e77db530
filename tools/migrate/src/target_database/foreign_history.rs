//! What another tool, or another migration set, has recorded in a database.

use std::fmt;

use sequor_migrate_state::MigrationScript;
use xxhash_rust::xxh3::xxh3_64;

use super::foreign_formats::{HistoryFormat, OTHER_SET, Version, has_history_name, unqualified};

/// A history table, or a table that looks like one.
#[derive(Debug)]
pub(crate) struct ForeignHistory {
    /// The name of the table, or of the other migration set.
    pub(crate) table: String,
    /// `None` if sequor cannot interpret the rows.
    pub(crate) format: Option<&'static HistoryFormat>,
    /// The rows, if there is a format.
    pub(crate) rows: Vec<HistoryRow>,
    pub(crate) row_count: usize,
    /// A value that changes when the tool applies or reverts a script.
    pub(crate) digest: String,
    /// What the last `adopt` has recorded about this table.
    pub(crate) adoption: Option<Adoption>,
}

/// The record that `adopt` has accounted for a history.
#[derive(Clone, Debug)]
pub(crate) struct Adoption {
    /// The history's digest at that time.
    pub(crate) digest: String,
    /// Short hashes of the names of the scripts that it covered. The names might not fit into one column.
    pub(super) script_hashes: Vec<String>,
    pub(crate) is_ignored: bool,
}

impl Adoption {
    pub(crate) fn new(history: &ForeignHistory, scripts: &[MigrationScript], is_ignored: bool) -> Self {
        let covered = scripts.iter().filter(|script| !is_ignored && history.covers(script));
        Self { digest: history.digest.clone(), script_hashes: covered.map(name_hash).collect(), is_ignored }
    }
}

fn name_hash(script: &MigrationScript) -> String {
    format!("{:08x}", xxh3_64(script.name.as_bytes()) >> 32)
}

/// One current row of a history.
#[derive(Debug)]
pub(crate) struct HistoryRow {
    /// The version or the name, as the tool has written it.
    pub(crate) id: String,
    pub(crate) version: Version,
    pub(crate) kind: RowKind,
    pub(crate) checksum: Option<String>,
}

/// What a row says about the scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowKind {
    /// The script is applied.
    Applied,
    /// The script has failed or was interrupted.
    Failed,
    /// The database started at this version, which needs no script.
    Baseline,
    /// The script and all earlier ones are applied.
    HighWaterMark,
    /// The earlier scripts are applied. This one has failed, or the revert of the next one has.
    DirtyHighWaterMark,
}

impl HistoryRow {
    /// Converts a result row of the format's query. A row without an id matches no script.
    pub(super) fn parse(format: &HistoryFormat, cells: &[Option<String>]) -> Self {
        let cell = |at: usize| cells.get(at).cloned().flatten().filter(|text| !text.is_empty());
        let id = cell(0).unwrap_or_else(|| "NULL".to_owned());
        let kind = match cell(1).as_deref() {
            Some("applied") => RowKind::Applied,
            Some("baseline") => RowKind::Baseline,
            Some("mark") => RowKind::HighWaterMark,
            Some("dirty mark") => RowKind::DirtyHighWaterMark,
            _ => RowKind::Failed,
        };
        Self { version: format.versions.version_of_row(&id), id, kind, checksum: cell(2) }
    }

    /// Returns whether the row is about `script`, which has this version.
    pub(crate) fn covers(&self, script: &MigrationScript, version: &Version) -> bool {
        let covers_earlier =
            !matches!(self.kind, RowKind::Applied | RowKind::Failed) && !script.is_repeatable();
        *version == self.version || covers_earlier && *version < self.version
    }
}

impl ForeignHistory {
    /// Returns whether the history lists a script that must not run twice, as applied or as failed.
    pub(crate) fn covers(&self, script: &MigrationScript) -> bool {
        let Some(format) = self.format.filter(|_| !script.is_repeatable()) else { return false };
        // Two applications can use the same script names.
        if self.is_other_set() {
            let digest = Some(script.digest());
            return self.rows.iter().any(|row| row.checksum == digest);
        }
        let version = format.versions.version_of_script(&script.name);
        self.rows.iter().any(|row| row.covers(script, &version))
    }

    /// Makes the row of this script a baseline, if the script is applied.
    pub(crate) fn treat_as_baseline(&mut self, script: &str) {
        let version = self.format.map(|format| format.versions.version_of_script(script));
        for row in &mut self.rows {
            if row.kind == RowKind::Applied && Some(&row.version) == version.as_ref() {
                row.kind = RowKind::Baseline;
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.row_count == 0
    }

    pub(crate) fn is_other_set(&self) -> bool {
        self.format == Some(&OTHER_SET)
    }

    /// Returns whether the history covered this script at the last adoption. If the script is pending, the user has
    /// declared it so, or has reverted it.
    pub(crate) fn was_adopted_with(&self, script: &MigrationScript) -> bool {
        self.adoption.as_ref().is_some_and(|adoption| adoption.script_hashes.contains(&name_hash(script)))
    }

    pub(crate) fn was_ignored(&self) -> bool {
        self.adoption.as_ref().is_some_and(|adoption| adoption.is_ignored)
    }

    /// Returns whether the history covers a script that no adoption has accounted for.
    pub(crate) fn covers_unadopted(&self, script: &MigrationScript) -> bool {
        !self.was_ignored() && self.covers(script) && !self.was_adopted_with(script)
    }

    /// Returns whether the table is as the last `adopt` has found it.
    pub(crate) fn is_unchanged_since_adoption(&self) -> bool {
        self.adoption.as_ref().is_some_and(|adoption| adoption.digest == self.digest)
    }

    /// Returns whether `adopt` imports this history without `--table`. A renamed table often belongs to another
    /// application.
    pub(crate) fn is_default_source(&self) -> bool {
        match &self.adoption {
            Some(adoption) => !adoption.is_ignored,
            None => {
                self.is_other_set()
                    || self.format.is_some_and(|it| it.default_table == unqualified(&self.table))
            }
        }
    }

    /// Returns whether only the columns suggest that this table is a history.
    pub(crate) fn is_guessed_from_columns(&self) -> bool {
        self.format.is_none() && !has_history_name(&self.table)
    }
}

impl fmt::Display for ForeignHistory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = &self.table;
        match self.format {
            Some(format) if self.is_other_set() => {
                write!(out, "history from {} under the name {table}", format.tool)
            }
            Some(format) => write!(out, "history from {} in {table}", format.tool),
            None => write!(out, "history from an unknown tool in {table}"),
        }
    }
}

/// Returns whether one of the scripts creates this table, or renames another to it. It is then the application's.
pub(crate) fn is_created_by(table: &str, scripts: &[&MigrationScript]) -> bool {
    let table = unqualified(table).to_lowercase();
    scripts.iter().any(|script| {
        let sql = script.up.to_lowercase();
        let mut heads = sql.split(['(', ';']).filter(|head| head.contains(&table));
        heads.any(|head| {
            let words = head.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
            let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
            let Some(at) = words.iter().rposition(|word| *word == table) else { return false };
            // The longest introduction is `CREATE UNLOGGED TABLE IF NOT EXISTS schema`.
            let before = &words[at.saturating_sub(7)..at];
            before.contains(&"rename")
                || before.contains(&"create") && before.contains(&"table") && !before.contains(&"from")
        })
    })
}

//! Matches the rows of a history with the scripts of a directory. The rules are the same for all tools: every row needs
//! exactly one script, and no pending script precedes an applied one. The user resolves each exception by name.

use std::collections::BTreeSet;

use sequor_migrate_state::MigrationScript;

use super::checksums::Checksums;
use crate::{
    options::parse_script_name,
    target_database::{
        foreign_formats::{Version, VersionScheme},
        foreign_history::{ForeignHistory, HistoryRow, RowKind},
    },
};

/// The user's answers to the problems that `adopt` has listed.
#[derive(Debug, clap::Args)]
pub(super) struct Resolutions {
    /// Record this script as applied, whatever the history says. Can be repeated.
    #[arg(long, value_name = "SCRIPT", value_parser = parse_script_name)]
    pub(super) applied: Vec<String>,
    /// Leave this script for `up` to run, whatever the history says. Can be repeated.
    #[arg(long, value_name = "SCRIPT", value_parser = parse_script_name)]
    pub(super) pending: Vec<String>,
    /// Accept that this row of the history has no script. Can be repeated.
    #[arg(long, value_name = "ID", allow_negative_numbers = true)]
    pub(super) ignore_row: Vec<String>,
}

impl Resolutions {
    /// Returns whether the user has declared the script applied or pending.
    pub(super) fn is_applied(&self, script: &MigrationScript) -> Option<bool> {
        let is_applied = self.applied.contains(&script.name);
        (is_applied || self.pending.contains(&script.name)).then_some(is_applied)
    }
}

/// What a history says about one script.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Applied,
    Pending,
    /// The user has to decide, for this reason.
    Unclear(String),
}

/// The result of matching a history.
#[derive(Debug, Default)]
pub(super) struct HistoryMatch<'a> {
    /// The names of the scripts that the tool has applied.
    pub(super) applied: BTreeSet<&'a str>,
    /// The unresolved problems, each with its remedy.
    pub(super) problems: Vec<String>,
}

/// A history and the scripts to match it with.
pub(super) struct Matcher<'a, 'h> {
    history: &'h ForeignHistory,
    /// The scripts in the directory's order, each with its version for that tool.
    scripts: Vec<(&'a MigrationScript, Version)>,
    scheme: VersionScheme,
    checksums: Checksums,
    /// The position of the last script that a row covers, apart from the repeatable ones.
    last_covered: Option<usize>,
    /// The same at the time of an earlier adoption.
    last_adopted: Option<usize>,
    /// The rows that need a script, and have none.
    unmatched_rows: Vec<&'h HistoryRow>,
}

impl<'a, 'h> Matcher<'a, 'h> {
    pub(super) fn new(
        history: &'h ForeignHistory,
        scheme: VersionScheme,
        scripts: &'a [MigrationScript],
        checksums: Checksums,
    ) -> Self {
        let last_adopted = scripts.iter().rposition(|script| history.was_adopted_with(script));
        let scripts: Vec<_> =
            scripts.iter().map(|script| (script, scheme.version_of_script(&script.name))).collect();
        let last_covered = scripts.iter().rposition(|(script, version)| {
            !script.is_repeatable() && history.rows.iter().any(|row| row.covers(script, version))
        });
        let is_unmatched = |row: &&HistoryRow| {
            row.kind != RowKind::Baseline && scripts.iter().all(|(_, version)| *version != row.version)
        };
        let unmatched_rows = history.rows.iter().filter(is_unmatched).collect();
        Self { history, scripts, scheme, checksums, last_covered, last_adopted, unmatched_rows }
    }

    /// Matches the history. `is_recorded` says whether sequor's own history has a script, which then takes precedence.
    pub(super) fn run(
        &self,
        resolutions: &Resolutions,
        is_recorded: impl Fn(&str) -> bool,
    ) -> HistoryMatch<'a> {
        let mut result = HistoryMatch::default();
        for HistoryRow { id, .. } in
            self.unmatched_rows.iter().filter(|row| !resolutions.ignore_row.contains(&row.id))
        {
            result
                .problems
                .push(format!("the row {id} has no script: restore its file, or pass --ignore-row {id}"));
        }

        for (at, (script, _)) in self.scripts.iter().enumerate() {
            let name = &*script.name;
            if resolutions.is_applied(script).is_some() {
                continue;
            }
            if is_recorded(name) {
                if self.history.was_adopted_with(script) && self.rows_covering(at).is_empty() {
                    result.problems.push(format!(
                        "{name} was adopted, but has left the history: apply it again with the other tool or, if its \
                         changes are still there, pass --applied {name}"
                    ));
                }
                continue;
            }
            match self.verdict(at, resolutions) {
                Verdict::Applied => _ = result.applied.insert(name),
                Verdict::Pending => {}
                Verdict::Unclear(reason) => {
                    result
                        .problems
                        .push(format!("{name} {reason}: pass --applied {name} or --pending {name}"));
                }
            }
        }
        result
    }

    fn rows_covering(&self, at: usize) -> Vec<&'h HistoryRow> {
        let (script, version) = &self.scripts[at];
        self.history.rows.iter().filter(|row| row.covers(script, version)).collect()
    }

    fn verdict(&self, at: usize, resolutions: &Resolutions) -> Verdict {
        let (script, version) = &self.scripts[at];
        let mut rows = self.rows_covering(at);
        if rows.is_empty() {
            return if script.is_repeatable() { Verdict::Pending } else { self.verdict_without_row(at) };
        }

        rows.retain(|row| row.version == *version && row.kind != RowKind::Baseline);
        let has_failed =
            rows.iter().any(|row| matches!(row.kind, RowKind::Failed | RowKind::DirtyHighWaterMark));
        let mut recorded_checksums = rows.iter().filter_map(|row| row.checksum.as_ref());
        let has_changed = recorded_checksums
            .any(|recorded| self.checksums.get(&script.name).is_none_or(|own| !own.contains(recorded)));
        let duplicate =
            self.scripts.iter().find(|(other, same)| same == version && other.name != script.name);

        Verdict::Unclear(match duplicate {
            Some((other, _)) => format!("has the same version as {}", other.name),
            None if has_failed => {
                "has failed or was interrupted, so complete or undo its changes first".to_owned()
            }
            None if has_changed && script.is_repeatable() => return Verdict::Pending,
            None if has_changed => {
                "has run, but has another checksum now (in Atlas, an earlier file can be the cause)"
                    .to_owned()
            }
            None if Some(at) <= self.last_adopted || self.history.is_unchanged_since_adoption() => {
                "was added, reverted or left pending after the last adoption".to_owned()
            }
            None if rows.iter().any(|row| row.checksum.is_some()) => return Verdict::Applied,
            None => match self.row_suggesting_reuse(at, resolutions) {
                Some(row) => {
                    format!("may reuse the number of a squashed script, as the later row {} has none", row.id)
                }
                None => return Verdict::Applied,
            },
        })
    }

    /// Returns a later row without a script. After a squash, new scripts may have taken the numbers before that row,
    /// unless the user confirms that one between the two is applied.
    fn row_suggesting_reuse(&self, at: usize, resolutions: &Resolutions) -> Option<&'h HistoryRow> {
        if matches!(self.scheme, VersionScheme::Name) || self.scripts[at].0.is_repeatable() {
            return None;
        }
        self.unmatched_rows.iter().copied().find(|row| {
            let precedes = |version: &Version| match (version, &row.version) {
                (Version::Text(own), Version::Text(other)) => (own.len(), own) < (other.len(), other),
                (own, other) => own < other,
            };
            let mut between = self.scripts[at..].iter().take_while(|(_, version)| precedes(version));
            between.next().is_some()
                && between.all(|(script, _)| resolutions.is_applied(script) != Some(true))
        })
    }

    fn verdict_without_row(&self, at: usize) -> Verdict {
        let is_dirty = self.history.rows.iter().any(|row| row.kind == RowKind::DirtyHighWaterMark);
        Verdict::Unclear(match (self.last_covered, self.unmatched_rows.first()) {
            (Some(last), _) if at < last => {
                format!("is not in the history, but the later {} is", self.scripts[last].0.name)
            }
            (Some(last), _) if is_dirty && at == last + 1 => "may be partly reverted".to_owned(),
            // The row may be that of a checkpoint, or of this script before it was renamed.
            (_, Some(row)) => format!("is not in the history, unless the row {} stands for it", row.id),
            (_, None) => return Verdict::Pending,
        })
    }
}

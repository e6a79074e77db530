//! Decides what `adopt` records in one database, without changing it.

use std::collections::BTreeMap;

use sequor_cli_common::exit_codes::{CliError, CliExitCode, ErrorContext as _};
use sequor_migrate_state::MigrationScript;

use super::{
    AdoptArgs,
    checksums::{Checksums, compute_checksums},
    matching::{HistoryMatch, Matcher},
};
use crate::{
    migration_files::{MigrationDirectory, ignored_checkpoints},
    preflight::validate_script,
    target_database::{
        ScriptState, TargetDatabase,
        foreign_formats::USER_VERSION_TABLE,
        foreign_history::{Adoption, ForeignHistory, is_created_by},
    },
};

/// What `adopt` records in one database.
#[derive(Debug)]
pub(super) struct AdoptionPlan<'a> {
    /// The scripts to record as applied.
    pub(super) scripts: Vec<&'a MigrationScript>,
    /// The tables whose later changes stop `up`.
    pub(super) adoptions: Vec<(String, Adoption)>,
    /// The tool whose history lists the scripts, if one was read.
    pub(super) tool: Option<&'static str>,
}

/// Plans the adoption of one database.
///
/// # Errors
/// Lists the problems unless every table that may be a history, and every row of the selected one, is accounted for.
pub(super) async fn plan_adoption<'a>(
    args: &AdoptArgs,
    directory: &'a MigrationDirectory,
    target: &mut TargetDatabase,
) -> Result<AdoptionPlan<'a>, CliError> {
    let planner = Planner::read(args, directory, target).await?;
    let refusal = |problems: Vec<String>| {
        let list = problems.join("\n- ");
        CliExitCode::Precondition
            .with_message(format!("nothing was adopted in {}:\n- {list}", target.display_name))
    };
    let source = planner.select_source().map_err(refusal)?;
    let matched = planner.match_rows(source)?;
    if !matched.problems.is_empty() {
        return Err(refusal(matched.problems));
    }
    let scripts = planner.select_scripts(source, &matched).map_err(refusal)?;

    let placeholders = &args.target_args.databases.placeholders;
    for script in scripts.iter().filter(|_| !args.no_validate) {
        validate_script(script, Some(directory), placeholders, target.dialect()).context(|| {
            format!(
                "{} could not run in a new database, and cannot change once it is adopted. Correct that first, or \
                 pass --no-validate",
                script.name
            )
        })?;
    }

    let tool = source.and_then(|history| Some(history.format?.tool));
    Ok(AdoptionPlan { scripts, adoptions: planner.adoptions(source), tool })
}

/// The inputs of a plan. The errors of its steps are lists of problems, each with its remedy.
struct Planner<'a, 'b> {
    args: &'b AdoptArgs,
    directory: &'a MigrationDirectory,
    states: BTreeMap<String, ScriptState>,
    /// The scripts that are not in `states`.
    unrecorded: Vec<&'a MigrationScript>,
    /// All that may be a history of these scripts.
    histories: Vec<ForeignHistory>,
    /// The scripts that the rows of each table name.
    names_by_table: BTreeMap<String, Vec<&'a str>>,
    selected_table: Option<String>,
    ignored_tables: Vec<String>,
}

impl<'a, 'b> Planner<'a, 'b> {
    async fn read(
        args: &'b AdoptArgs,
        directory: &'a MigrationDirectory,
        target: &mut TargetDatabase,
    ) -> Result<Self, CliError> {
        let states = target.read_script_states().await?;
        let scripts: Vec<_> = directory.scripts.iter().collect();
        let mut unrecorded = scripts.clone();
        unrecorded.retain(|script| !states.contains_key(&script.name));
        let selected_table = target.resolve_table_names(args.table.as_slice()).await?.pop();
        let ignored_tables = target.resolve_table_names(&args.ignore_table).await?;
        let names_by_table = target.find_script_names(&directory.scripts).await?;

        let mut named: Vec<_> = names_by_table.keys().chain(&selected_table).cloned().collect();
        named.push(USER_VERSION_TABLE.to_owned());
        let mut histories = target.read_foreign_histories(&named).await?;
        for checkpoint in ignored_checkpoints(&directory.root)? {
            histories.iter_mut().for_each(|history| history.treat_as_baseline(&checkpoint));
        }
        histories.retain(|history| {
            if history.adoption.is_some() || named.contains(&history.table) {
                true
            } else if history.is_other_set() {
                unrecorded.iter().any(|script| history.covers(script))
            } else {
                // A script that is a dump also creates the tool's table, so that alone clears no suspicion.
                let is_doubtful = history.is_guessed_from_columns()
                    || history.format.is_none() && ignored_tables.contains(&history.table);
                !(is_doubtful && is_created_by(&history.table, &scripts))
            }
        });
        Ok(Self {
            args,
            directory,
            states,
            unrecorded,
            histories,
            names_by_table,
            selected_table,
            ignored_tables,
        })
    }

    fn is_selected(&self, history: &ForeignHistory) -> bool {
        self.selected_table.as_ref() == Some(&history.table)
    }

    /// Returns whether a history needs no decision, because the user or an earlier adoption has accounted for it.
    fn is_settled(&self, history: &ForeignHistory) -> bool {
        let is_reopened = history.was_ignored() && self.is_selected(history)
            || self.unrecorded.iter().any(|script| history.covers_unadopted(script));
        self.ignored_tables.contains(&history.table) || history.is_unchanged_since_adoption() && !is_reopened
    }

    /// Selects the history to import. Returns `None` if there is nothing new, or if only the user names the scripts.
    fn select_source(&self) -> Result<Option<&ForeignHistory>, Vec<String>> {
        let unsettled = self.histories.iter().filter(|history| !self.is_settled(history));
        let (unused, open): (Vec<_>, Vec<_>) = unsettled.partition(|history| {
            history.is_empty() && history.adoption.is_none() && !self.is_selected(history)
        });

        let mut candidates = open.clone();
        candidates
            .retain(|it| self.is_selected(it) || self.selected_table.is_none() && it.is_default_source());
        let was_adopted = self.histories.iter().any(|history| history.adoption.is_some());
        let source = match candidates[..] {
            [only] => Some(only),
            [] if !was_adopted => unused.into_iter().find(|history| history.is_default_source()),
            _ => None,
        };

        let names_scripts = self.args.up_to.is_some() || !self.args.resolutions.applied.is_empty();
        let mut problems = Vec::new();
        for history in open {
            let table = &history.table;
            let up_to = if history.format.is_some() { "" } else { " --up-to SCRIPT" };
            if source.is_none_or(|source| source.table != *table)
                || history.format.is_none() && !names_scripts
            {
                problems.push(format!(
                    "there seems to be a {history}: if it belongs to these scripts, pass --table {table}{up_to}, and \
                     otherwise --ignore-table {table}"
                ));
            }
        }
        if let Some(table) = &self.selected_table
            && !self.histories.iter().any(|it| self.is_selected(it))
        {
            problems
                .push(format!("there is no table {table}: in PostgreSQL, add its schema to the search_path"));
        } else if problems.is_empty() && source.is_none() && !names_scripts && !was_adopted {
            problems.push(
                "there is no history from another tool: name the last applied script with --up-to".to_owned(),
            );
        }
        if problems.is_empty() { Ok(source) } else { Err(problems) }
    }

    /// Matches the rows of the source with the scripts, if it is readable.
    fn match_rows(&self, source: Option<&ForeignHistory>) -> Result<HistoryMatch<'a>, CliError> {
        let Some(history @ ForeignHistory { format: Some(format), .. }) = source else {
            return Ok(HistoryMatch::default());
        };
        let placeholders = &self.args.target_args.databases.placeholders;
        let checksums = format
            .checksum
            .map_or(Ok(Checksums::new()), |algorithm| {
                compute_checksums(algorithm, self.directory, placeholders)
            })
            .map_err(|error| CliExitCode::Usage.with_message("cannot read the scripts").caused_by(&error))?;
        let matcher = Matcher::new(history, format.versions, &self.directory.scripts, checksums);
        Ok(matcher.run(&self.args.resolutions, |name| self.states.contains_key(name)))
    }

    /// Combines the history with the user's options, and checks that they agree.
    fn select_scripts(
        &self,
        source: Option<&ForeignHistory>,
        matched: &HistoryMatch<'_>,
    ) -> Result<Vec<&'a MigrationScript>, Vec<String>> {
        let AdoptArgs { resolutions, up_to, .. } = self.args;
        let position = |name: &str| self.directory.scripts.iter().position(|script| script.name == name);
        let last = up_to.as_deref().and_then(position);
        let is_applied = |script: &MigrationScript| {
            resolutions.is_applied(script).unwrap_or_else(|| match last {
                Some(last) if !script.is_repeatable() => position(&script.name) <= Some(last),
                _ => matched.applied.contains(&*script.name) || position(&script.name) <= last,
            })
        };
        let mut scripts = self.unrecorded.clone();
        scripts.retain(|script| is_applied(script));
        let newest = scripts.iter().rfind(|script| !script.is_repeatable());

        let done = resolutions
            .pending
            .iter()
            .filter(|name| self.states.get(*name).is_some_and(|state| state.is_done));
        let mut problems: Vec<_> =
            done.map(|name| format!("{name} is already applied: omit --pending {name}")).collect();
        for (at, script) in self.unrecorded.iter().enumerate() {
            let name = &*script.name;
            let reason = match (source, newest) {
                _ if script.is_repeatable() || resolutions.is_applied(script).is_some() => continue,
                (Some(history), _) if self.is_listed(history, matched, name) == Some(!is_applied(script)) => {
                    format!("--up-to contradicts the {history} about {name}: correct --up-to, or")
                }
                (_, Some(newest)) if !is_applied(script) && position(name) < position(&newest.name) => {
                    format!("{name} would be pending, but the later {} is applied:", newest.name)
                }
                (Some(history), None)
                    if at == 0 && history.format.is_none() && history.adoption.is_some() =>
                {
                    format!("the {history} has changed, so {name} may have run: correct --up-to, or")
                }
                _ => continue,
            };
            problems.push(format!("{reason} pass --applied {name} or --pending {name}"));
        }
        if problems.is_empty() { Ok(scripts) } else { Err(problems) }
    }

    /// Returns whether a history lists a script as applied, if that can be known.
    fn is_listed(&self, history: &ForeignHistory, matched: &HistoryMatch<'_>, script: &str) -> Option<bool> {
        if history.format.is_some() {
            return Some(matched.applied.contains(script));
        }
        // A single row may be a high-water mark. Several rows without names stand for as many scripts.
        if let Some(names) = self.names_by_table.get(&history.table) {
            return Some(names.contains(&script)).filter(|is_listed| *is_listed || names.len() > 1);
        }
        let scripts =
            self.directory.scripts.iter().filter(|it| !self.args.resolutions.pending.contains(&it.name));
        (history.row_count > 1 && self.args.up_to.is_some())
            .then(|| scripts.take(history.row_count).any(|it| it.name == script))
    }

    fn adoptions(&self, source: Option<&ForeignHistory>) -> Vec<(String, Adoption)> {
        let record = |history: &ForeignHistory, is_ignored| {
            (history.table.clone(), Adoption::new(history, &self.directory.scripts, is_ignored))
        };
        let ignored = self.histories.iter().filter(|history| self.ignored_tables.contains(&history.table));
        ignored
            .map(|history| record(history, true))
            .chain(source.map(|history| record(history, false)))
            .collect()
    }
}

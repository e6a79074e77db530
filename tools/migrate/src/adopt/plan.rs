//! Decides what `adopt` records in one database, without changing it.

use sequor_cli_common::exit_codes::{CliError, CliExitCode, ErrorContext as _};
use sequor_migrate_state::MigrationScript;

use super::{
    AdoptArgs,
    checksums::{Checksums, compute_checksums},
    matching::{HistoryMatch, Matcher},
};
use crate::{
    migration_files::MigrationDirectory,
    preflight::validate_script,
    target_database::{
        TargetDatabase,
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
    let placeholders = &args.target_args.databases.placeholders;
    let states = target.read_script_states().await?;
    let is_recorded = |name: &str| states.contains_key(name);
    let histories = read_relevant_histories(args, directory, target, is_recorded).await?;
    let refusal = |problems: &[String]| {
        let list = problems.join("\n- ");
        CliExitCode::Precondition
            .with_message(format!("nothing was adopted in {}:\n- {list}", target.display_name))
    };
    let source = select_source(args, &histories).map_err(|problems| refusal(&problems))?;

    let readable = source.and_then(|history| Some((history, history.format?)));
    let mut matched = HistoryMatch::default();
    if let Some((history, format)) = readable {
        let checksums = format
            .checksum
            .map_or(Ok(Checksums::new()), |algorithm| compute_checksums(algorithm, directory, placeholders))
            .map_err(|error| CliExitCode::Usage.with_message("cannot read the scripts").caused_by(&error))?;
        matched = Matcher::new(history, format.versions, &directory.scripts, checksums)
            .run(&args.resolutions, is_recorded);
    }

    let up_to = directory.scripts.iter().position(|script| Some(&script.name) == args.up_to.as_ref());
    let mut scripts = Vec::new();
    for (at, script) in directory.scripts.iter().enumerate() {
        let name = &*script.name;
        let declared = args.resolutions.is_applied(script);
        if is_recorded(name) {
            if declared == Some(false) && states[name].is_done {
                matched
                    .problems
                    .push(format!("{name} is already recorded as applied: omit --pending {name}"));
            }
            continue;
        }

        let is_listed = matched.applied.contains(name);
        let is_within_up_to = Some(at) <= up_to;
        if let Some((history, _)) = readable.filter(|_| up_to.is_some() && declared.is_none())
            && !script.is_repeatable()
            && is_listed != is_within_up_to
            && matched.problems.is_empty()
        {
            matched.problems.push(format!(
                "--up-to contradicts the {history} about {name}: omit --up-to or, if that history is wrong, pass \
                 --ignore-table {}",
                history.table
            ));
        }
        if declared.unwrap_or(is_listed || is_within_up_to) {
            scripts.push(script);
        }
    }
    if !matched.problems.is_empty() {
        return Err(refusal(&matched.problems));
    }

    for script in scripts.iter().filter(|_| !args.no_validate) {
        validate_script(script, Some(directory), placeholders, target.dialect()).context(|| {
            format!(
                "{} could not run in a new database, and cannot change once it is adopted. Correct that first, or \
                 pass --no-validate",
                script.name
            )
        })?;
    }

    let adoptions = histories.iter().filter_map(|history| {
        let is_ignored = history.is_among(&args.ignore_table);
        let last_script = matched.last_script.filter(|_| !is_ignored).map(str::to_owned);
        let adoption = Adoption { digest: history.digest.clone(), last_script, is_ignored };
        let is_source = source.is_some_and(|source| source.table == history.table);
        (is_ignored || is_source).then(|| (history.table.clone(), adoption))
    });
    Ok(AdoptionPlan {
        scripts,
        adoptions: adoptions.collect(),
        tool: readable.map(|(_, format)| format.tool),
    })
}

/// Reads all that may be a history of these scripts.
async fn read_relevant_histories(
    args: &AdoptArgs,
    directory: &MigrationDirectory,
    target: &mut TargetDatabase,
    is_recorded: impl Fn(&str) -> bool,
) -> Result<Vec<ForeignHistory>, CliError> {
    let scripts: Vec<_> = directory.scripts.iter().collect();
    let mut named = target.find_tables_that_list(&scripts).await?;
    named.extend(args.table.clone());
    let mut histories = target.read_foreign_histories(&named).await?;
    histories.retain(|history| {
        if history.adoption.is_some() || history.is_among(&named) {
            true
        } else if history.is_other_set() {
            scripts.iter().any(|script| !is_recorded(&script.name) && history.covers(script))
        } else {
            // A script that is a dump also creates the tool's table.
            !(history.is_guessed_from_columns() && is_created_by(&history.table, &scripts))
        }
    });
    Ok(histories)
}

/// Selects the history to import. Returns `None` if there is nothing new, or if the user names the scripts.
fn select_source<'h>(
    args: &AdoptArgs,
    histories: &'h [ForeignHistory],
) -> Result<Option<&'h ForeignHistory>, Vec<String>> {
    let is_selected = |history: &ForeignHistory| history.is_among(args.table.as_slice());
    let is_unused =
        |history: &ForeignHistory| history.is_empty && history.adoption.is_none() && !is_selected(history);
    let is_settled = |history: &ForeignHistory| {
        history.is_among(&args.ignore_table)
            || history.is_unchanged_since_adoption() && (history.is_default_source() || !is_selected(history))
    };
    let (unused, open): (Vec<_>, Vec<_>) =
        histories.iter().filter(|history| !is_settled(history)).partition(|history| is_unused(history));

    let mut candidates = open.clone();
    candidates.retain(
        |history| if args.table.is_some() { is_selected(history) } else { history.is_default_source() },
    );
    let was_adopted = histories.iter().any(|history| history.adoption.is_some());
    let source = match candidates[..] {
        [only] => Some(only),
        [] if !was_adopted => unused.into_iter().find(|history| history.is_default_source()),
        _ => None,
    };

    let names_scripts = args.up_to.is_some() || !args.resolutions.applied.is_empty();
    let mut problems = Vec::new();
    for history in open {
        let table = &history.table;
        let up_to = if history.format.is_some() { "" } else { " --up-to SCRIPT" };
        if source.is_none_or(|source| source.table != *table) || history.format.is_none() && !names_scripts {
            problems.push(format!(
                "there seems to be a {history}: if it belongs to these scripts, pass --table {table}{up_to}, and \
                 otherwise --ignore-table {table}"
            ));
        }
    }
    if let Some(table) = args.table.as_ref().filter(|_| !histories.iter().any(is_selected)) {
        problems
            .push(format!("there is no table {table}: check the name and, in PostgreSQL, the search_path"));
    } else if problems.is_empty() && source.is_none() && !names_scripts && !was_adopted {
        problems.push(
            "there is no history from another tool: name the last applied script with --up-to".to_owned(),
        );
    }
    if problems.is_empty() { Ok(source) } else { Err(problems) }
}

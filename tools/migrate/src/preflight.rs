//! The checks that precede the first script of `migrate up`, also in a dry run. They only read the database.

use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_migrate_state::MigrationScript;

use crate::{
    migration_files::{MigrationDirectory, resembles_down_marker, resembles_up_marker},
    placeholders::Placeholders,
    sql_splitter::{Dialect, ScriptPart, SqlError, line_number_at, statement_spans},
    target_database::{
        TargetDatabase,
        foreign_history::{ForeignHistory, is_created_by},
    },
};

/// The options that relax the checks.
#[derive(Debug, clap::Args)]
pub(crate) struct PreflightArgs {
    /// Run the first scripts although the database already has tables, and no migration history.
    #[arg(long)]
    allow_non_empty: bool,
    /// Ignore a table that looks like a migration history, but is not one of these scripts. Can be repeated.
    #[arg(long, value_name = "NAME")]
    ignore_table: Vec<String>,
    /// Skip the checks against applying a script twice: ignore existing tables and another tool's history, and treat a
    /// script as new even if it has the text or the number of a published script whose file is missing.
    #[arg(long)]
    pub(crate) ignore_history: bool,
}

impl PreflightArgs {
    /// Checks that no other tool has run since the adoption, or has applied one of the `pending` scripts. Returns the
    /// remaining histories, which were neither adopted nor ignored.
    ///
    /// # Errors
    /// Fails if an adopted history has changed, or another one lists a pending script.
    pub(crate) async fn check_foreign_histories(
        &self,
        target: &mut TargetDatabase,
        pending: &[&MigrationScript],
    ) -> Result<Vec<ForeignHistory>, CliError> {
        // Applications run `up` at every start, so that case reads the catalog only after an adoption.
        if self.ignore_history || pending.is_empty() && target.read_adoptions().await?.is_empty() {
            return Ok(Vec::new());
        }

        let mut histories = target.read_foreign_histories(&[]).await?;
        let ignored = target.resolve_table_names(&self.ignore_table).await?;
        histories.retain(|history| !ignored.contains(&history.table));
        for history in &histories {
            let is_watched = history.adoption.is_some() && !(history.was_ignored() && pending.is_empty());
            if is_watched && !history.is_unchanged_since_adoption() {
                return Err(foreign_history_error(target, history, "has changed since the adoption"));
            }
            if let Some(script) = pending.iter().find(|script| history.covers_unadopted(script)) {
                return Err(foreign_history_error(target, history, &format!("covers {}", script.name)));
            }
        }
        histories.retain(|history| history.adoption.is_none());
        Ok(histories)
    }

    /// Checks that the database is empty, or that this tool has migrated it.
    ///
    /// # Errors
    /// Fails if the database has tables of unknown origin.
    pub(crate) async fn check_empty_or_migrated(&self, target: &mut TargetDatabase) -> Result<(), CliError> {
        if self.allow_non_empty || self.ignore_history {
            return Ok(());
        }

        let Some(table) = target.find_table_without_history().await? else { return Ok(()) };
        Err(CliExitCode::Precondition.with_message(format!(
            "{} has tables, such as {table}, but no history of these scripts, so they might run a second time. If \
             some are applied, specify the last one: `sequor migrate adopt DIR --up-to SCRIPT`. If none is, pass \
             --allow-non-empty",
            target.display_name
        )))
    }
}

/// Checks that each of the `histories` is empty, of another migration set, or a table that the `scripts` create.
///
/// # Errors
/// Fails if a history may list a script in a way that sequor does not recognize.
pub(crate) fn check_no_unexplained_history(
    target: &TargetDatabase,
    histories: &[ForeignHistory],
    scripts: &[&MigrationScript],
) -> Result<(), CliError> {
    let unexplained = histories.iter().find(|history| {
        !history.is_empty() && !history.is_other_set() && !is_created_by(&history.table, scripts)
    });
    unexplained.map_or(Ok(()), |history| Err(foreign_history_error(target, history, "was not adopted")))
}

fn foreign_history_error(target: &TargetDatabase, history: &ForeignHistory, problem: &str) -> CliError {
    let table = &history.table;
    let table_option = if history.is_default_source() { String::new() } else { format!(" --table {table}") };
    let up_to_option = if history.format.is_some() { "" } else { " --up-to SCRIPT" };
    CliExitCode::Precondition.with_message(format!(
        "{} has a migration {history}, which {problem}, so a script might run twice. Stop that tool, and run `sequor \
         migrate adopt DIR{table_option}{up_to_option}`. If it is not a history of these scripts, pass --ignore-table \
         {table}",
        target.display_name
    ))
}

/// Checks that the runner can run `script`, and returns its parts. Syntax errors are left to the database.
///
/// # Errors
/// Returns the file and the line of the first obstacle. Without a `directory`, the script's name replaces the file.
pub(crate) fn validate_script(
    script: &MigrationScript,
    directory: Option<&MigrationDirectory>,
    placeholders: &Placeholders,
    dialect: Dialect,
) -> Result<Vec<ScriptPart>, CliError> {
    let checked = check_no_down_section(&script.up, dialect)
        .and_then(|()| placeholders.substitute_and_split(&script.name, &script.up, dialect));

    let path = directory.and_then(|directory| directory.paths.get(&script.name));
    let origin = path.map_or(script.name.clone(), |path| path.display().to_string());
    checked.map_err(|error| CliExitCode::Usage.with_message(format!("{origin}: {error}")))
}

/// Rejects an up script in which statements follow a comment that looks like the heading of a down section.
///
/// Comments inside a statement do not count. Neither does a header that only describes how to revert the script.
fn check_no_down_section(sql: &str, dialect: Dialect) -> Result<(), SqlError> {
    let mut previous_end = 0;
    let mut is_in_up_section = false;
    let mut spans = statement_spans(sql, dialect)?;
    spans.pop_if(|last| sql[last.clone()].eq_ignore_ascii_case("COMMIT"));
    for span in spans {
        for (index, comment) in sql[previous_end..span.start].lines().enumerate() {
            if is_in_up_section && resembles_down_marker(comment) {
                let line = line_number_at(sql, previous_end) + index;
                return Err(SqlError::UnknownDownMarker { line });
            }
            is_in_up_section |= resembles_up_marker(comment);
        }
        is_in_up_section = true;
        previous_end = span.end;
    }
    Ok(())
}

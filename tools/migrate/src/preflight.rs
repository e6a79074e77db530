//! The checks that precede the first script of `migrate up`, also in a dry run. They only read the database.

use sequor_cli_common::exit_codes::{CliError, CliExitCode, ErrorContext as _};
use sequor_migrate_state::MigrationScript;

use crate::{
    migration_files::{MigrationDirectory, resembles_down_marker, resembles_up_marker},
    placeholders::Placeholders,
    sql_splitter::{Dialect, SqlError, line_number_at, statement_spans},
    target_database::TargetDatabase,
};

/// The options that relax the checks.
#[derive(Debug, clap::Args)]
pub(crate) struct PreflightArgs {
    /// Run the first scripts although the database already has tables, and no migration history.
    #[arg(long)]
    allow_non_empty: bool,
    /// Skip the checks against applying a script twice: ignore existing tables and another tool's history, and treat a
    /// script as new even if it has the text or the number of a published script whose file is missing.
    #[arg(long)]
    pub(crate) ignore_history: bool,
}

impl PreflightArgs {
    /// Checks that no other tool, and no other migration set, has applied one of the `pending` scripts.
    ///
    /// # Errors
    /// Fails if another history lists one of them, or cannot be read.
    pub(crate) async fn check_foreign_histories(
        &self,
        target: &mut TargetDatabase,
        pending: &[&MigrationScript],
    ) -> Result<(), CliError> {
        if self.ignore_history {
            return Ok(());
        }

        let histories = target.read_foreign_histories().await.context(|| {
            format!(
                "cannot read another tool's history in {}; --ignore-history skips it",
                target.display_name
            )
        })?;
        for history in histories {
            let Some(script) = pending.iter().find(|script| history.lists_script(script)) else { continue };
            let option =
                if history.has_default_name { String::new() } else { format!(" --table {}", history.table) };
            return Err(CliExitCode::Precondition.with_message(format!(
                "{} has a migration history from {}, which covers {}. If that script is applied, import the \
                 history with `sequor migrate adopt DIR{option}`, or it would run again. If it was reverted or added \
                 since, or if the history belongs to other migrations, pass --ignore-history",
                target.display_name, history.tool_name, script.name
            )));
        }
        Ok(())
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

/// Checks that the runner can run `script`, without executing it. Syntax errors are left to the database.
///
/// # Errors
/// Returns the file and the line of the first obstacle. Without a `directory`, the script's name replaces the file.
pub(crate) fn validate_script(
    script: &MigrationScript,
    directory: Option<&MigrationDirectory>,
    placeholders: &Placeholders,
    dialect: Dialect,
) -> Result<(), CliError> {
    let checked = check_no_down_section(&script.up, dialect)
        .and_then(|()| placeholders.substitute_and_split(&script.name, &script.up, dialect));
    let Err(error) = checked else { return Ok(()) };

    let path = directory.and_then(|directory| directory.paths.get(&script.name));
    let origin = path.map_or(script.name.clone(), |path| path.display().to_string());
    Err(CliExitCode::Usage.with_message(format!("{origin}: {error}")))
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

//! `sequor migrate publish`: stores the scripts of a directory in the cluster.
//!
//! Any client may add scripts at any time. Only the lock holder withdraws or replaces a script, so that a script is
//! never removed while another runner is about to apply it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use clap::ValueHint;
use sequor_cli_common::{
    connection::with_client,
    exit_codes::{CliError, CliExitCode, HasExitCode},
    global_flags::GlobalArgs,
    process_lifecycle::print_progress,
    terminal::buffered_stdout,
};
use sequor_client::KvError;
use sequor_migrate_state::{
    Migration, MigrationRunner, MigrationScript, Migrator, MigratorError, RegisteredDatabase,
};

use crate::{
    lock_wait::acquire_runner,
    migration_files::{self, MigrationDirectory},
    options::MigrationSetArgs,
    reconcile_with_database,
};

/// How long other runners wait if this command dies while it holds the lock.
const TTL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor migrate publish migrations --name shop")]
pub(crate) struct PublishArgs {
    /// The directory with the scripts, such as 0001_create_orders.sql.
    #[arg(value_hint = ValueHint::DirPath)]
    directory: PathBuf,
    #[command(flatten)]
    set: MigrationSetArgs,
    /// Save the published order to a file in the directory. Commit the file, so that a new --name gets the same order.
    #[arg(long)]
    save_order: bool,
    /// Treat a script as new even if it has the text or the number of a published script whose file is missing.
    #[arg(long)]
    ignore_history: bool,
}

pub(crate) async fn run(args: PublishArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let local_scripts = MigrationDirectory::read(&args.directory)?.scripts;
    with_client(global, async |client| {
        let migrator = Migrator::new(client, &args.set.name);
        let mut published = migrator.migrations().await?;
        let mut run = None;
        let first = ScriptDiff::between(&published, &local_scripts);
        if !first.changed.is_empty() || !first.unstarted_missing_ranks(&migrator).await?.is_empty() {
            run = Some(acquire_runner(&migrator, TTL).await?);
            published = migrator.migrations().await?;
        }

        let difference = ScriptDiff::between(&published, &local_scripts);
        let added = difference.publish(&migrator, run.as_ref(), args.ignore_history).await?;
        let changed = difference.changed.len();
        let changed = if changed == 0 { String::new() } else { format!(", {changed} changed") };
        buffered_stdout::print(&format!("{added} of {} scripts are new{changed}\n", local_scripts.len()))?;

        if args.save_order {
            let all = migrator.migrations().await?;
            let names = match_published_migrations(&all, &local_scripts)?
                .into_iter()
                .map(|migration| &*migration.script.name);
            let path = migration_files::write_order_file(&args.directory, names)?;
            buffered_stdout::print(&format!("saved their order to {}\n", path.display()))?;
        }
        Ok(())
    })
    .await
}

/// Returns the published migrations that correspond to the local scripts, in published order.
///
/// # Errors
/// Fails if a local script is not published, or differs from its published version.
pub(crate) fn match_published_migrations<'a>(
    published: &'a [Migration],
    local_scripts: &[MigrationScript],
) -> Result<Vec<&'a Migration>, CliError> {
    let ScriptDiff { unpublished, changed, .. } = ScriptDiff::ignoring_down_scripts(published, local_scripts);
    if let Some(MigrationScript { name, .. }) = unpublished.first().or(changed.first()) {
        let text = format!("another client just withdrew or replaced {name}: run this command again");
        return Err(CliExitCode::Precondition.with_message(text));
    }
    let names: BTreeSet<_> = local_scripts.iter().map(|script| &script.name).collect();
    Ok(published.iter().filter(|migration| names.contains(&migration.script.name)).collect())
}

/// Returns whether `script` is published with the same up script but a different down script.
pub(crate) fn has_different_down_script(published: &[Migration], script: &MigrationScript) -> bool {
    let existing =
        published.iter().map(|existing| &existing.script).find(|existing| existing.name == script.name);
    existing.is_some_and(|existing| {
        existing.down.is_some() && existing.down != script.down && existing.digest() == script.digest()
    })
}

/// The differences between a local directory and the published scripts.
#[derive(Debug)]
pub(crate) struct ScriptDiff<'a> {
    /// The local scripts that are not published.
    pub(crate) unpublished: Vec<&'a MigrationScript>,
    /// The local scripts that are published with a different text.
    pub(crate) changed: Vec<&'a MigrationScript>,
    /// The published scripts that have no local file.
    pub(crate) missing_locally: Vec<&'a Migration>,
}

impl<'a> ScriptDiff<'a> {
    pub(crate) fn between(published: &'a [Migration], local_scripts: &'a [MigrationScript]) -> Self {
        let mut missing: BTreeMap<_, _> =
            published.iter().map(|existing| (&existing.script.name, existing)).collect();
        let mut unpublished = Vec::new();
        let mut changed = Vec::new();
        for script in local_scripts {
            match missing.remove(&script.name) {
                None => unpublished.push(script),
                Some(existing) if existing.script != *script => changed.push(script),
                Some(_) => {}
            }
        }
        Self { unpublished, changed, missing_locally: missing.into_values().collect() }
    }

    /// Like `between`, for commands that apply scripts. Ignores changes to a published down script: old versions of the
    /// application run these commands too, and would otherwise overwrite a corrected down script.
    pub(crate) fn ignoring_down_scripts(
        published: &'a [Migration],
        local_scripts: &'a [MigrationScript],
    ) -> Self {
        let mut difference = Self::between(published, local_scripts);
        difference.changed.retain(|script| !has_different_down_script(published, script));
        difference
    }

    /// Returns whether every local script is published unchanged.
    pub(crate) fn is_fully_published(&self) -> bool {
        self.unpublished.is_empty() && self.changed.is_empty()
    }

    /// Returns the ranks of the published scripts that have no local file and are not started in any database.
    ///
    /// # Errors
    /// Returns [`KvError`] if the cluster cannot be read.
    pub(crate) async fn unstarted_missing_ranks(
        &self,
        migrator: &Migrator,
    ) -> Result<BTreeSet<u64>, KvError> {
        if self.missing_locally.is_empty() {
            return Ok(BTreeSet::new());
        }

        let used = migrator.started_script_ranks(None).await?;
        Ok(self
            .missing_locally
            .iter()
            .map(|missing| missing.rank)
            .filter(|rank| !used.contains(rank))
            .collect())
    }

    /// Publishes the new and changed local scripts, and returns the number of new ones. If the caller passes a runner
    /// (holds the migration lock), also withdraws the scripts that have no file and are not applied to any database.
    ///
    /// # Errors
    /// Returns [`PublishError`] if a new script may be a renamed old one (unless `ignores_history`), if a started
    /// script was modified, or if the cluster fails.
    pub(crate) async fn publish(
        &self,
        migrator: &Migrator,
        run: Option<&MigrationRunner>,
        ignores_history: bool,
    ) -> Result<usize, PublishError> {
        if !ignores_history {
            self.check_no_renamed_scripts(migrator).await?;
        }

        // Withdraw first, so that a crash here cannot leave a script published under two names.
        if let Some(run) = run.filter(|_| !self.missing_locally.is_empty()) {
            for name in
                run.unpublish_unstarted_scripts(&self.missing_locally).await.map_err(to_publish_error)?
            {
                print_progress(&format!(
                    "withdrew {name}, so it will not run: it is not applied to any database, and this directory \
                     has no file for it. If the file is missing by mistake, publish a directory that contains it"
                ));
            }
        }

        if self.is_fully_published() {
            return Ok(0);
        }

        let scripts: Vec<_> = self.changed.iter().chain(&self.unpublished).copied().cloned().collect();
        let added = migrator.publish(&scripts).await.map_err(to_publish_error)?;
        for MigrationScript { name, .. } in &self.changed {
            print_progress(&format!("{name} has changed: the local file replaces the published version"));
        }
        Ok(added)
    }

    /// Checks, without publishing, that the changed scripts could replace their `published` versions.
    ///
    /// # Errors
    /// Returns [`PublishError::Changed`] if one of them has run.
    pub(crate) async fn check_no_started_script_changed(
        &self,
        migrator: &Migrator,
        published: &[Migration],
    ) -> Result<(), CliError> {
        for script in self.changed.iter().filter(|script| !script.is_repeatable()) {
            let old = published.iter().find(|old| old.script.name == script.name);
            let Some(old) = old.filter(|old| old.script.digest() != script.digest()) else { continue };
            let databases = migrator.databases_where_started(old).await?;
            if !databases.is_empty() {
                let difference = line_diff(&old.script.up, &script.up);
                return Err(PublishError::Changed { name: script.name.clone(), databases, difference }.into());
            }
        }
        Ok(())
    }

    /// Checks for new files with the same text or number as a published script whose file is missing.
    ///
    /// # Errors
    /// Returns [`PublishError::Renamed`] or [`PublishError::SameNumber`] for such a file, because the script would be
    /// applied twice. Scripts that are not applied to any database are exempt.
    pub(crate) async fn check_no_renamed_scripts(&self, migrator: &Migrator) -> Result<(), PublishError> {
        if self.unpublished.is_empty() {
            return Ok(());
        }

        let unused =
            self.unstarted_missing_ranks(migrator).await.map_err(|error| to_publish_error(error.into()))?;
        let missing = self
            .missing_locally
            .iter()
            .filter(|missing| !unused.contains(&missing.rank) && !missing.script.is_repeatable())
            .map(|missing| &missing.script);

        let texts: BTreeMap<_, _> = missing.clone().map(|old| (old.digest(), &old.name)).collect();
        let numbers: BTreeMap<_, _> =
            missing.map(|old| (migration_files::script_version(&old.name), &old.name)).collect();
        for new in &self.unpublished {
            if let Some(old) = texts.get(&new.digest()) {
                return Err(PublishError::Renamed { old: (*old).clone(), new: new.name.clone() });
            }
            if let Some(old) = numbers.get(&migration_files::script_version(&new.name)) {
                return Err(PublishError::SameNumber { old: (*old).clone(), new: new.name.clone() });
            }
        }
        Ok(())
    }
}

/// An error from publishing migrations.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    /// A script was modified after it had been run.
    #[error(
        "{name} was changed after it had been run in {}. Restore it, and put the change into a new script. If \
         that database is gone or was recreated, run `sequor migrate unregister {}` with the same --name\n{difference}",
        reconcile_with_database::format_database_names(.databases),
        reconcile_with_database::format_database_ids(.databases)
    )]
    Changed { name: String, databases: Vec<RegisteredDatabase>, difference: String },
    /// A script appears to have been renamed.
    #[error(
        "{new} has the same text as {old}, whose file is missing, so it would be applied twice. Restore the old \
         file name or, if it is a different script, pass --ignore-history"
    )]
    Renamed { old: String, new: String },
    /// Two scripts use the same number, or a script was both renamed and modified.
    #[error(
        "two scripts have the same number: {old}, which has run and has no file in this directory, and {new}. If \
         {new} is a new script, give it the next free number. If it is {old} renamed, restore the old name. If both \
         scripts should have this number, pass --ignore-history"
    )]
    SameNumber { old: String, new: String },
    /// Any other error.
    #[error(transparent)]
    Other(MigratorError),
}

impl HasExitCode for PublishError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Changed { .. } | Self::Renamed { .. } | Self::SameNumber { .. } => {
                CliExitCode::Precondition
            }
            Self::Other(error) => error.exit_code(),
        }
    }
}

/// Converts a migrator error, and adds a diff if a script was modified.
fn to_publish_error(error: MigratorError) -> PublishError {
    match error {
        MigratorError::Changed { published, changed, databases } => {
            let difference = line_diff(&published.up, &changed.up);
            PublishError::Changed { name: published.name, databases, difference }
        }
        other => PublishError::Other(other),
    }
}

/// Returns a diff of two texts that spans from the first to the last differing line.
fn line_diff(before: &str, after: &str) -> String {
    let before: Vec<_> = before.lines().collect();
    let after: Vec<_> = after.lines().collect();
    let same = |(one, other): &(&&str, &&str)| one.trim_end() == other.trim_end();
    let first = before.iter().zip(&after).take_while(same).count();
    let last = before[first..].iter().rev().zip(after[first..].iter().rev()).take_while(same).count();
    let marked = |mark: &str, lines: &[&str]| {
        lines[first..lines.len() - last].iter().map(|line| format!("  {mark} {line}\n")).collect::<String>()
    };
    marked("-", &before) + &marked("+", &after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_diff_contains_only_the_differing_lines() {
        assert_eq!(line_diff("a\nb\nc\n", "a\nB\nc\n"), "  - b\n  + B\n");
        assert_eq!(line_diff("a\n", "a\nb"), "  + b\n");
        assert_eq!(line_diff("a \r\n", "a"), "");
    }
}

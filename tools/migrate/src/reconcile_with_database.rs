//! Reconciles the cluster's records with a database. The database is the source of truth: a runner that takes it over
//! updates the cluster to match.
//!
//! The cluster's records can differ from the database because a runner was killed after updating only one of them,
//! because the cluster was restored from a backup, or because the database is a copy that the cluster does not know
//! yet.

use std::collections::{BTreeMap, BTreeSet};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    process_lifecycle::print_progress,
    slow_operation_notice::with_wait_notices,
};
use sequor_migrate_state::{Migration, MigrationRunner, Migrator, MigratorError, RegisteredDatabase};

use crate::{
    database::DatabaseAddress,
    migration_files::ScriptDirectives,
    options::TargetArgs,
    placeholders::Placeholders,
    target_database::{ScriptState, TargetDatabase},
};

/// The identity and the script states that a database reported.
#[derive(Debug)]
pub(crate) struct DatabaseState {
    pub(crate) identity: RegisteredDatabase,
    pub(crate) script_states: BTreeMap<String, ScriptState>,
    /// The values that the scripts get in this database.
    pub(crate) placeholders: Placeholders,
}

impl DatabaseState {
    /// Returns whether exactly this version of the script is applied to the database.
    pub(crate) fn has_applied(&self, migration: &Migration) -> bool {
        let state = self.script_states.get(&migration.script.name);
        state.is_some_and(|state| state.is_applied_with(&self.placeholders.digest(&migration.script)))
    }

    /// Detects a renamed script. Returns the name under which the same text is applied to the database, if no published
    /// script has that name.
    pub(crate) fn script_name_before_rename(
        &self,
        migration: &Migration,
        published: &[Migration],
    ) -> Option<&String> {
        let digest = migration.script.digest();
        let mut same =
            self.script_states.iter().filter(|(_, state)| state.digest == digest).map(|(name, _)| name);
        same.find(|name| published.iter().all(|other| other.script.name != **name))
    }

    /// Checks that the script was not applied with a different text, unless it is repeatable.
    ///
    /// # Errors
    /// Fails if the digest of the applied script differs from the published one.
    pub(crate) fn check_script_digest(&self, migration: &Migration) -> Result<(), CliError> {
        let script = &migration.script.name;
        let database = &self.identity.address;
        let is_done = self.script_states.get(script).is_some_and(|state| state.is_done);
        if is_done && !self.has_applied(migration) && !migration.script.is_repeatable() {
            return Err(CliExitCode::Precondition.with_message(format!(
                "{script} differs from the script that was run in {database}: the database has an older version \
                 of it, perhaps from a backup. Nothing was changed. Use a database that has the current version \
                 of this script, or does not have it at all"
            )));
        }
        Ok(())
    }

    /// Returns whether a script is applied, but missing from the `ranks` that the cluster has recorded for this
    /// database.
    pub(crate) fn is_applied_but_unrecorded(&self, migration: &Migration, ranks: &BTreeSet<u64>) -> bool {
        !ranks.contains(&migration.rank) && self.has_applied(migration)
    }

    /// Returns whether a script is in the recorded `ranks`, but the database has no trace of it.
    pub(crate) fn is_recorded_but_missing(&self, migration: &Migration, ranks: &BTreeSet<u64>) -> bool {
        ranks.contains(&migration.rank) && !self.script_states.contains_key(&migration.script.name)
    }

    /// Updates the cluster's records of the `published` scripts to match the database. These records determine which
    /// scripts may change and which application versions may start.
    ///
    /// # Errors
    /// Fails if another runner has taken over.
    pub(crate) async fn reconcile_cluster_records(
        &self,
        migrator: &Migrator,
        run: &mut MigrationRunner,
        published: &[Migration],
    ) -> Result<(), MigratorError> {
        let ranks = migrator.started_script_ranks(Some(&self.identity)).await?;
        for migration in published {
            if self.is_applied_but_unrecorded(migration, &ranks) {
                let min_version = ScriptDirectives::parse(&migration.script.up).min_app_version;
                run.record_applied_externally(migration, &self.identity, "the database", min_version).await?;
            } else if self.is_recorded_but_missing(migration, &ranks) {
                run.record_script_reverted(
                    migration,
                    &self.identity,
                    "not applied: the database has no record of it",
                )
                .await?;
            }
        }
        Ok(())
    }
}

impl TargetArgs {
    /// Takes over a database from the previous runner, and reconciles the cluster's records of the `published` scripts
    /// with it.
    ///
    /// # Errors
    /// Fails if the database or the cluster rejects the takeover.
    pub(crate) async fn take_over_database(
        &self,
        address: &DatabaseAddress,
        migrator: &Migrator,
        run: &mut MigrationRunner,
        published: &[Migration],
    ) -> Result<(TargetDatabase, DatabaseState), CliError> {
        let known = migrator.registered_databases().await?;
        let takeover =
            TargetDatabase::take_over(address, migrator.name(), run, self.from_another_cluster, &known);
        let (mut target, identity) = with_wait_notices(&address.display_name(), Box::pin(takeover)).await?;
        if known.iter().all(|(known, _)| known.id != identity.id) {
            let same = known.iter().filter(|(known, _)| known.address == identity.address);
            if let Some((before, _)) = same.max_by_key(|(_, token)| *token) {
                print_progress(&format!(
                    "{} is not the same database that previously had this address. The cluster keeps its records \
                     of the previous one. If that database is gone, run `sequor migrate unregister {}` with the same \
                     --name",
                    identity.address,
                    before.hex_id()
                ));
            }
        }

        run.register_database(&identity).await?;
        let db_state = DatabaseState {
            identity,
            script_states: target.read_script_states().await?,
            placeholders: self.databases.placeholders.clone(),
        };
        db_state.reconcile_cluster_records(migrator, run, published).await?;
        Ok((target, db_state))
    }
}

/// Reads the script states from a database without modifying it.
///
/// # Errors
/// Fails if the database has no scripts of this migration set, because the address may be wrong.
pub(crate) async fn read_script_states(
    address: &DatabaseAddress,
    name: &str,
) -> Result<BTreeMap<String, ScriptState>, CliError> {
    let states = TargetDatabase::connect_read_only(address, name).await?.read_script_states().await?;
    if states.is_empty() {
        return Err(CliExitCode::Precondition.with_message(format!(
            "no script of {name} is applied to {}, so this may be the wrong database or migration set: check --name \
             and --database",
            address.display_name()
        )));
    }
    Ok(states)
}

/// Formats databases for display.
pub(crate) fn format_database_names(databases: &[RegisteredDatabase]) -> String {
    databases.iter().map(RegisteredDatabase::to_string).collect::<Vec<_>>().join(", ")
}

/// Formats the IDs of databases as arguments for `sequor migrate unregister`.
pub(crate) fn format_database_ids(databases: &[RegisteredDatabase]) -> String {
    databases.iter().map(RegisteredDatabase::hex_id).collect::<Vec<_>>().join(" ")
}

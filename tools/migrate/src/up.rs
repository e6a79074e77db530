//! `sequor migrate up`: applies the pending scripts in published order.
//!
//! If nothing is pending, the command returns at once without taking the lock. Otherwise it acquires the lock first,
//! and only then reads the databases and publishes its directory. If it loses the lock while it waits for old
//! instances, it starts over.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::ValueHint;
use sequor_cli_common::{
    connection::with_client,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::GlobalArgs,
    process_lifecycle::print_progress,
    signals::ShutdownSignalListener,
    slow_operation_notice::with_wait_notices,
    terminal::buffered_stdout,
};
use sequor_client::{Client, LockError};
use sequor_migrate_state::{
    Migration, MigrationEvent, MigrationRunner, MigrationScript, Migrator, MigratorError, RegisteredDatabase,
};
use tokio::time::sleep;

use crate::{
    database::{DatabaseAddress, DatabaseError},
    lock_wait::{POLL_INTERVAL, acquire_runner, is_outage},
    migration_files::{MigrationDirectory, ScriptDirectives},
    options::{MigrationSetArgs, ResumeArgs, TargetArgs, parse_script_name},
    preflight::{PreflightArgs, check_no_unexplained_history, validate_script},
    publish_scripts::{PublishError, ScriptDiff, has_different_down_script, match_published_migrations},
    reconcile_with_database::DatabaseState,
    target_database::{ApplyScriptError, TargetDatabase},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A script runs in one transaction, together with the record that it was applied. Statements that PostgreSQL does \
not allow in a transaction, such as CREATE INDEX CONCURRENTLY, run on their own; after a crash the runner looks \
up their outcome.

MariaDB commits implicitly after each DDL statement, so a script that fails there keeps the changes before the \
failure: fix the rest and run it again. After a crash, the next runner continues after the last applied \
statement. If the database cannot show whether a statement was applied, the runner stops and asks you to resolve \
it; it never repeats a statement blindly.

Directives in a script's comments:
  -- sequor: no transaction            run each statement on its own
  -- sequor: no placeholders           ${name} and {{ .name }} are literal text
  -- requires: no instance below 42    wait until no older version runs (see `sequor instance`); none can start afterwards

Examples:
  sequor migrate up migrations --name shop --database postgres://shop@db/shop
  sequor migrate up --name shop --database sqlite:a.db --database sqlite:b.db     all published scripts, in both
  sequor migrate up migrations --name shop --database sqlite:a.db --dry-run")]
pub(crate) struct UpArgs {
    /// Publish the scripts of this directory first, and apply only those. Default: apply all published scripts.
    #[arg(value_hint = ValueHint::DirPath)]
    directory: Option<PathBuf>,
    #[command(flatten)]
    set: MigrationSetArgs,
    #[command(flatten)]
    target_args: TargetArgs,
    /// Stop after this script.
    #[arg(long, value_name = "SCRIPT", value_parser = parse_script_name)]
    until: Option<String>,
    #[command(flatten)]
    preflight: PreflightArgs,
    #[command(flatten)]
    resume: ResumeArgs,
    /// Only check the pending scripts, and print their names.
    #[arg(long)]
    dry_run: bool,
    /// Like --dry-run, but exit with code 8 if a script is pending.
    #[arg(long)]
    check: bool,
}

/// Returns the error for a migration set without published scripts.
pub(crate) fn nothing_published_error(name: &str) -> CliError {
    CliExitCode::Precondition.with_message(format!(
        "no migration is published under the name {name}: check --name, or pass the directory that contains the \
         scripts"
    ))
}

/// Returns the position of the script `name` in `all`.
pub(crate) fn script_position<'a>(
    name: &str,
    mut all: impl Iterator<Item = &'a String>,
) -> Result<usize, CliError> {
    all.position(|other| other == name)
        .ok_or_else(|| CliExitCode::Usage.with_message(format!("no migration script is named {name}")))
}

pub(crate) async fn run(args: UpArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let directory = args.directory.as_deref().map(MigrationDirectory::read).transpose()?;
    with_client(global, async |client| {
        let migrator = Migrator::new(client, &args.set.name);
        let mut up = UpCommand {
            args: &args,
            directory: directory.as_ref(),
            migrator,
            applied_script_count: 0,
            connection: None,
        };
        if args.dry_run || args.check {
            return up.dry_run().await;
        }

        let mut interruptions = ShutdownSignalListener::listen()?;
        tokio::select! {
            biased;
            interruption = interruptions.next() => Err(interruption.into()),
            result = Box::pin(up.execute(client)) => result,
        }
    })
    .await
}

/// The state of one `migrate up` invocation.
struct UpCommand<'a> {
    args: &'a UpArgs,
    directory: Option<&'a MigrationDirectory>,
    migrator: Migrator,
    /// Number of scripts applied so far, counted per database.
    applied_script_count: usize,
    /// The single open connection, with its database ID. Servers limit connections, and close idle ones.
    connection: Option<(u64, TargetDatabase)>,
}

/// The result of one attempt while holding the migration lock.
enum AttemptResult {
    Done,
    /// The attempt must be repeated: while no script was running, the lock was lost, the cluster was unreachable, or
    /// another client republished the script.
    LockLost,
}

impl<'a> UpCommand<'a> {
    fn local_scripts(&self) -> Option<&'a [MigrationScript]> {
        self.directory.map(|directory| &directory.scripts[..])
    }

    /// Returns how many of the scripts in `names` to apply, given `--until`.
    fn count_scripts_to_apply<'n>(
        &self,
        names: impl ExactSizeIterator<Item = &'n String>,
    ) -> Result<usize, CliError> {
        let Some(until) = &self.args.until else { return Ok(names.len()) };
        Ok(script_position(until, names)? + 1)
    }

    /// Returns the migrations to apply, in order.
    fn selected_migrations<'p>(&self, published: &'p [Migration]) -> Result<Vec<&'p Migration>, CliError> {
        let mut all = match self.local_scripts() {
            Some(directory) => match_published_migrations(published, directory)?,
            None if published.is_empty() => return Err(nothing_published_error(&self.args.set.name)),
            None => published.iter().collect(),
        };
        all.truncate(self.count_scripts_to_apply(all.iter().map(|migration| &migration.script.name))?);
        Ok(all)
    }

    /// Returns the scripts to apply, in the order that they have once the directory is published.
    fn planned_scripts<'p>(&self, published: &'p [Migration]) -> Result<Vec<&'p MigrationScript>, CliError>
    where
        'a: 'p,
    {
        let Some(directory) = self.local_scripts() else {
            return Ok(self
                .selected_migrations(published)?
                .iter()
                .map(|migration| &migration.script)
                .collect());
        };

        let ranks: BTreeMap<_, _> =
            published.iter().map(|migration| (&migration.script.name, migration.rank)).collect();
        let mut scripts: Vec<_> = directory.iter().collect();
        // New scripts come after the published ones.
        scripts.sort_by_cached_key(|script| {
            (script.repeatable_sort_key(), *ranks.get(&script.name).unwrap_or(&u64::MAX))
        });
        scripts.truncate(self.count_scripts_to_apply(scripts.iter().map(|script| &script.name))?);
        Ok(scripts)
    }

    /// Returns those of `scripts` that are pending in a database, after checking that all of them can run there.
    async fn check_pending_scripts<'s>(
        &self,
        target: &mut TargetDatabase,
        scripts: &[&'s MigrationScript],
    ) -> Result<Vec<&'s MigrationScript>, CliError> {
        let placeholders = &self.args.target_args.databases.placeholders;
        let states = target.read_script_states().await?;
        let mut pending = scripts.to_vec();
        pending.retain(|script| match states.get(&script.name) {
            Some(state) if script.is_repeatable() => !state.is_applied_with(&placeholders.digest(script)),
            state => state.is_none_or(|state| !state.is_done),
        });

        let histories = self.args.preflight.check_foreign_histories(target, &pending).await?;
        if !pending.is_empty() {
            check_no_unexplained_history(target, &histories, scripts)?;
        }
        if states.is_empty() {
            self.args.preflight.check_empty_or_migrated(target).await?;
        }
        for script in &pending {
            let parts = validate_script(script, self.directory, placeholders, target.dialect())?;
            let state = states.get(&script.name).filter(|state| !state.is_done);
            target
                .check_session(&parts, state.map_or(0, |state| state.applied_part_count))
                .map_err(|error| CliExitCode::Usage.with_message(format!("{}: {error}", script.name)))?;
        }
        Ok(pending)
    }

    async fn dry_run(&self) -> Result<(), CliError> {
        let published = self.migrator.migrations().await?;
        if let Some(directory) = self.local_scripts() {
            let difference = ScriptDiff::ignoring_down_scripts(&published, directory);
            difference.check_no_started_script_changed(&self.migrator, &published).await?;
            if !self.args.preflight.ignore_history {
                difference.check_no_renamed_scripts(&self.migrator).await?;
            }
        }

        let scripts = self.planned_scripts(&published)?;
        let mut report = String::new();
        for address in self.args.target_args.databases.addresses() {
            let mut target = TargetDatabase::connect_read_only(address, &self.args.set.name).await?;
            for script in self.check_pending_scripts(&mut target, &scripts).await? {
                report += &format!("{}  {}  would be run\n", script.name, target.display_name);
            }
        }

        if report.is_empty() {
            return buffered_stdout::print("nothing to do\n");
        }
        buffered_stdout::print_best_effort(&report)?;
        if self.args.check { Err(CliError::Code(CliExitCode::Pending as u8)) } else { Ok(()) }
    }

    async fn execute(&mut self, client: &Client) -> Result<(), CliError> {
        let before = self.migrator.migrations().await?;
        let differs =
            |script: &&MigrationScript| script.down.is_some() && has_different_down_script(&before, script);
        for MigrationScript { name, .. } in self.local_scripts().unwrap_or_default().iter().filter(differs) {
            print_progress(&format!(
                "the down script of {name} in this directory differs from the published one, which is kept. If \
                 the local one is newer, replace it with `sequor migrate publish`"
            ));
        }

        // Ignore errors here and report them under the lock, because another runner may be about to fix the cause.
        let mut is_done = self.is_up_to_date(client, &before).await.unwrap_or(false);
        while !is_done {
            let mut run = acquire_runner(&self.migrator, self.args.target_args.ttl).await?;
            match self.apply_pending_scripts(&mut run, &before).await? {
                AttemptResult::Done => {
                    // If the release fails, the next runner waits until the lease expires.
                    let _ignored = run.release_lock().await;
                    is_done = true;
                }
                AttemptResult::LockLost => {
                    print_progress("lost the lock while no script was running; waiting for it again");
                    self.connection = None;
                }
            }
        }

        if self.applied_script_count == 0 {
            buffered_stdout::print_best_effort("nothing to do\n")?;
        }
        Ok(())
    }

    /// Returns whether taking the lock would change nothing, in the databases or in the cluster.
    async fn is_up_to_date(&self, client: &Client, published: &[Migration]) -> Result<bool, CliError> {
        let chosen = self.selected_migrations(published)?;
        let known = self.migrator.registered_databases().await?;
        // Check for missing or withdrawable scripts only if no runner is active. An active runner records a script in
        // the cluster before it applies it, and no script is withdrawn meanwhile.
        let is_idle = self.migrator.current_runner_name().await?.is_none();
        let mut ids = BTreeSet::new();
        for address in self.args.target_args.databases.addresses() {
            let display_name = address.display_name();
            if known.iter().all(|(known, _)| known.address != display_name) {
                return Ok(false);
            }
            let mut target = TargetDatabase::connect_read_only(address, &self.args.set.name).await?;
            let Some(identity) = target.registered_identity(&known, client.config().cluster).await? else {
                return Ok(false);
            };

            self.args.preflight.check_foreign_histories(&mut target, &[]).await?;
            let ranks = self.migrator.started_script_ranks(Some(&identity)).await?;
            let db_state = DatabaseState {
                identity,
                script_states: target.read_script_states().await?,
                placeholders: self.args.target_args.databases.placeholders.clone(),
            };
            let differs = |it: &Migration| {
                db_state.is_applied_but_unrecorded(it, &ranks)
                    || (is_idle && db_state.is_recorded_but_missing(it, &ranks))
            };
            let has_all = chosen.iter().all(|migration| db_state.has_applied(migration));
            if !has_all || published.iter().any(differs) || !ids.insert(db_state.identity.id) {
                return Ok(false);
            }
        }

        match self.local_scripts().filter(|_| is_idle) {
            Some(directory) => Ok(ScriptDiff::ignoring_down_scripts(published, directory)
                .unstarted_missing_ranks(&self.migrator)
                .await?
                .is_empty()),
            None => Ok(true),
        }
    }

    /// Applies the pending scripts under the lock. `before` holds the scripts that were published when this command
    /// started.
    async fn apply_pending_scripts(
        &mut self,
        run: &mut MigrationRunner,
        before: &[Migration],
    ) -> Result<AttemptResult, CliError> {
        let mut published = self.migrator.migrations().await?;
        if self.directory.is_none() {
            self.check_scripts_still_published(before, &published)?;
        }

        let scripts = self.planned_scripts(&published)?;
        let databases = self.take_over_databases(run, &published, &scripts).await?;
        if let Some(directory) = self.local_scripts() {
            let difference = ScriptDiff::ignoring_down_scripts(&published, directory);
            // Withdraw scripts only if the directory has new scripts, or if no runner is waiting. Otherwise the
            // directory may be outdated, and a waiting runner may need the scripts that it lacks.
            let withdraws =
                !difference.unpublished.is_empty() || self.migrator.waiting_runner_count().await? == 0;
            difference
                .publish(&self.migrator, withdraws.then_some(run), self.args.preflight.ignore_history)
                .await?;
            if !difference.is_fully_published() {
                published = self.migrator.migrations().await?;
                for (_, db_state) in &databases {
                    db_state.reconcile_cluster_records(&self.migrator, run, &published).await?;
                }
            }
        }

        for migration in self.selected_migrations(&published)? {
            for (address, db_state) in
                databases.iter().filter(|(_, db_state)| !db_state.has_applied(migration))
            {
                db_state.check_script_digest(migration)?;
                // A copied or restored database may have the script under an old name that the cluster does not know.
                if let Some(old) = db_state
                    .script_name_before_rename(migration, &published)
                    .filter(|_| !self.args.preflight.ignore_history)
                {
                    return Err(PublishError::Renamed {
                        old: old.clone(),
                        new: migration.script.name.clone(),
                    }
                    .into());
                }

                match self.wait_and_record_start(run, migration, &db_state.identity).await {
                    Err(MigratorError::Republished) => return Ok(AttemptResult::LockLost),
                    Err(error) if is_outage(&error) => return Ok(AttemptResult::LockLost),
                    result => result?,
                }
                self.apply_script(run, migration, address, db_state).await?;
            }
        }
        Ok(AttemptResult::Done)
    }

    /// Fails if a selected script was withdrawn while this command waited for the lock. Without a directory, this
    /// command cannot republish it.
    fn check_scripts_still_published(
        &self,
        before: &[Migration],
        published: &[Migration],
    ) -> Result<(), CliError> {
        let names: BTreeSet<_> = published.iter().map(|migration| &migration.script.name).collect();
        let wanted = self.selected_migrations(before).unwrap_or_default();
        match wanted.iter().find(|migration| !names.contains(&migration.script.name)) {
            None => Ok(()),
            Some(Migration { script, .. }) => Err(CliExitCode::Precondition.with_message(format!(
                "the script {} was withdrawn while this command waited, and has not run. If it should run, \
                 publish a directory that contains it. Then run this command again",
                script.name
            ))),
        }
    }

    /// Takes over and checks all databases before any script is applied.
    async fn take_over_databases(
        &mut self,
        run: &mut MigrationRunner,
        published: &[Migration],
        scripts: &[&MigrationScript],
    ) -> Result<Vec<(&'a DatabaseAddress, DatabaseState)>, CliError> {
        let args = self.args;
        let mut databases = Vec::new();
        for address in args.target_args.databases.addresses() {
            self.connection = None;
            // A takeover creates the history table, so check a new database first: a rejection then leaves no trace.
            // In other databases, a previous runner could block the checks until the takeover.
            let mut reader = TargetDatabase::connect_read_only(address, &args.set.name).await?;
            let is_new = !reader.has_history_table().await?;
            if is_new {
                self.check_pending_scripts(&mut reader, scripts).await?;
            }
            drop(reader);

            let (mut target, db_state) =
                args.target_args.take_over_database(address, &self.migrator, run, published).await?;
            if !is_new {
                self.check_pending_scripts(&mut target, scripts).await?;
            }

            self.connection = Some((db_state.identity.id, target));
            databases.push((address, db_state));
        }
        Ok(databases)
    }

    /// Records the start of a script, after waiting for old application instances to exit if the script requires it.
    async fn wait_and_record_start(
        &mut self,
        run: &mut MigrationRunner,
        migration: &Migration,
        database: &RegisteredDatabase,
    ) -> Result<(), MigratorError> {
        loop {
            let min_version = match run
                .record_script_started(
                    migration,
                    database,
                    ScriptDirectives::parse(&migration.script.up).min_app_version,
                )
                .await
            {
                Err(MigratorError::OldVersionRunning { min_version, .. }) => min_version,
                result => return result,
            };

            // Close the connection, because the wait may take hours.
            self.connection = None;
            tokio::select! {
                ended = self.wait_for_old_apps_to_exit(&migration.script.name, min_version) => ended?,
                () = run.lock_lost() => return Err(LockError::Lost.into()),
            }
        }
    }

    /// Waits until no application version older than `min_version` is running.
    async fn wait_for_old_apps_to_exit(&self, script: &str, min_version: u64) -> Result<(), MigratorError> {
        let mut last_reported = None;
        loop {
            let mut versions = self.migrator.instance_counts_by_version().await?;
            versions.retain(|(version, _)| *version < min_version);
            let Some(&(version, _)) = versions.first() else { return Ok(()) };
            let old: usize = versions.iter().map(|(_, count)| count).sum();
            if last_reported.replace((version, old)) != Some((version, old)) {
                print_progress(&format!(
                    "{script} is waiting for instances below version {min_version} to exit: {old} running, the \
                     oldest is version {version}"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a new session in a database that this runner has taken over.
    async fn connect(
        &mut self,
        run: &MigrationRunner,
        address: &DatabaseAddress,
        db_state: &DatabaseState,
    ) -> Result<TargetDatabase, ApplyScriptError> {
        if let Some((id, mut target)) = self.connection.take()
            && id == db_state.identity.id
        {
            target.renew_session().await?;
            return Ok(target);
        }
        TargetDatabase::reconnect(address, &self.args.set.name, run).await
    }

    /// Applies a started script, and records the outcome.
    async fn apply_script(
        &mut self,
        run: &mut MigrationRunner,
        migration: &Migration,
        address: &DatabaseAddress,
        db_state: &DatabaseState,
    ) -> Result<(), CliError> {
        let script = &migration.script.name;
        let database = &db_state.identity;
        let context = format!("{script} in {}", database.address);
        let connecting = with_wait_notices(&database.address, self.connect(run, address, db_state));
        let mut target = connecting.await.context(|| context.clone())?;
        // Another tool may have run during the earlier scripts, or during the wait for old instances.
        self.args.preflight.check_foreign_histories(&mut target, &[&migration.script]).await?;
        if let Some(count) = target.non_atomic_part_count(&migration.script, &db_state.placeholders) {
            print_progress(&format!(
                "{script} is applied in {count} parts: MariaDB commits each part, even if a later one fails"
            ));
        }

        let adopted_tables = target.adopted_tables_in(&migration.script).await?;
        let started_at = Instant::now();
        let applying = target.apply(
            &migration.script,
            db_state.script_states.get(script),
            &db_state.placeholders,
            &self.args.resume,
        );
        let applied = tokio::select! {
            applied = with_wait_notices(&context, applying) => applied,
            () = run.lock_lost() => return Err(CliExitCode::Precondition.with_message(
                "another runner took over, because this runner's lease expired. Everything that this runner \
                 committed stays applied",
            )),
        };

        match applied {
            Ok(resolution) => {
                Box::pin(target.refresh_adoptions(&adopted_tables)).await?;
                self.connection = Some((database.id, target));
                self.applied_script_count += 1;
                record_script_applied(run, script, database, resolution, started_at.elapsed()).await
            }
            Err(source) => {
                record_script_failed(run, migration, database, &mut target, &source).await;
                Err(source).context(|| context)
            }
        }
    }
}

async fn record_script_applied(
    run: &mut MigrationRunner,
    script: &str,
    database: &RegisteredDatabase,
    resolution: Option<String>,
    took: Duration,
) -> Result<(), CliError> {
    let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    buffered_stdout::print_best_effort(&format!("{script}  {}  done in {took_ms} ms\n", database.address))?;
    let script = script.to_owned();
    let database = database.to_string();
    if let Some(found) = resolution {
        run.record_event(MigrationEvent::Resolved {
            script: script.clone(),
            database: database.clone(),
            finding: found,
        })
        .await?;
    }
    Ok(run.record_event(MigrationEvent::Done { script, database, took_ms }).await?)
}

/// Records that a script failed. If the database rejected it without applying anything, the script may be modified
/// afterwards. Errors are ignored, because a superseded runner cannot record anything.
async fn record_script_failed(
    run: &mut MigrationRunner,
    migration: &Migration,
    database: &RegisteredDatabase,
    target: &mut TargetDatabase,
    error: &ApplyScriptError,
) {
    let is_rejected = matches!(
        error,
        ApplyScriptError::Sql(_)
            | ApplyScriptError::NonTransactionalTable(_)
            | ApplyScriptError::AppliedPartChanged
            | ApplyScriptError::SessionLost { .. }
            | ApplyScriptError::Database(DatabaseError::Rejected(_) | DatabaseError::Locked(_))
    );

    // The role that the script has selected may be unable to read the history.
    if is_rejected {
        let _ignored = target.renew_session().await;
    }
    let state_after =
        target.read_script_states().await.map(|mut states| states.remove(&migration.script.name));
    let is_open = matches!(&state_after, Ok(Some(state_after)) if state_after.is_in_doubt);
    let may_change = is_rejected && !is_open;
    let _ignored = run.record_script_failed(migration, database, error.to_string(), may_change).await;
    if may_change
        && state_after.is_ok_and(|state_after| {
            state_after.is_none_or(|state_after| state_after.applied_part_count == 0)
        })
    {
        // Record the script as reverted, so that it can be withdrawn.
        let _ignored = run
            .record_script_reverted(migration, database, "the script left no changes in the database")
            .await;
    }
}

//! `sequor migrate down` reverts scripts. The down scripts are stored in the cluster, so an older binary of the
//! application can also find them. `sequor migrate unregister` removes the records of a database that no longer exists.

use std::time::Duration;

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::parse_session_ttl,
    process_lifecycle::print_progress,
    slow_operation_notice::with_wait_notices,
    terminal::buffered_stdout,
};
use sequor_client::Client;
use sequor_migrate_state::{Migration, MigrationEvent, Migrator, RegisteredDatabase};

use crate::{
    database::DatabaseAddress,
    lock_wait::acquire_runner,
    migration_files::ScriptDirectives,
    options::{MigrationSetArgs, ResumeArgs, TargetArgs, parse_script_name},
    reconcile_with_database,
    up::{nothing_published_error, script_position},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without --to, reverts the newest applied script. If another runner changes the applied scripts while this command \
waits for the lock, nothing is reverted (exit code 3).

Examples:
  sequor migrate down --name shop --database sqlite:shop.db
  sequor migrate down --name shop --database sqlite:shop.db --to 0004_orders      everything after it")]
pub(crate) struct DownArgs {
    #[command(flatten)]
    set: MigrationSetArgs,
    #[command(flatten)]
    target_args: TargetArgs,
    /// Revert all scripts after this one.
    #[arg(long, value_name = "SCRIPT", value_parser = parse_script_name)]
    to: Option<String>,
    #[command(flatten)]
    resume: ResumeArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A script can only be modified while it is applied to no database, so delete the records of a database that is \
permanently gone. This does not connect to the database. A database that was recreated or restored from a dump \
counts as a new one: sequor cannot know that the old one is gone.

Examples:
  sequor migrate unregister db.test/shop --name shop
  sequor migrate unregister 5f3a90c1d2e4b786 --name shop      if several databases have had this address")]
pub(crate) struct DeleteArgs {
    /// The database: a URL as for --database, or its address or ID as shown by `sequor migrate why`.
    #[arg(required = true)]
    database: Vec<String>,
    #[command(flatten)]
    set: MigrationSetArgs,
    /// How long other runners wait if this machine or its connection dies: 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_session_ttl)]
    ttl: Duration,
}

pub(crate) async fn revert(args: DownArgs, client: &Client) -> Result<(), CliError> {
    let migrator = Migrator::new(client, &args.set.name);
    if migrator.migrations().await?.is_empty() {
        return Err(nothing_published_error(&args.set.name));
    }

    let mut reader = migrator.event_reader().await?;
    let mut run = acquire_runner(&migrator, args.target_args.ttl).await?;
    let concurrent_events = reader.read_new_events().await?;
    let all = migrator.migrations().await?;
    let mut undone = Vec::new();
    let names = all.iter().map(|migration| &migration.script.name);
    let first = args.to.as_ref().map(|to| script_position(to, names)).transpose()?.map(|kept| kept + 1);
    for address in args.target_args.databases.addresses() {
        reconcile_with_database::read_script_states(address, &args.set.name).await?;
        let (mut target, db_state) =
            args.target_args.take_over_database(address, &migrator, &mut run, &all).await?;
        let changes = concurrent_events.iter().filter_map(|entry| match &entry.event {
            MigrationEvent::Started { .. } | MigrationEvent::Failed { .. } => None,
            change => Some(change.script_and_database()),
        });
        let mut changes =
            changes.filter(|(_, database)| first.is_none() && *database == db_state.identity.to_string());
        if let Some((script, _)) = changes.next_back() {
            return Err(CliExitCode::Precondition.with_message(format!(
                "nothing was reverted in {}: another runner applied or reverted {script} while this command \
                 waited. Check `sequor migrate status`, and pass --to with the newest script to keep",
                target.display_name
            )));
        }

        let states = &db_state.script_states;
        let done = all.iter().skip(first.unwrap_or(0)).rev();
        let done = done.filter(|migration| !migration.script.is_repeatable());
        let done = done.filter(|migration| states.contains_key(&migration.script.name));
        let to_revert: Vec<_> = done.take(if first.is_some() { usize::MAX } else { 1 }).collect();
        // Check all scripts first, to avoid a partial rollback.
        for migration in &to_revert {
            let name = &migration.script.name;
            let Some(down) = &migration.script.down else {
                let text = format!("{name} cannot be reverted: it has no down script");
                return Err(CliExitCode::Precondition.with_message(text));
            };
            db_state.check_script_digest(migration)?;
            let parts = db_state.placeholders.substitute_and_split(name, down, target.dialect());
            if let Err(error) =
                parts.and_then(|parts| target.check_session(&parts, states[name].reverted_part_count))
            {
                return Err(CliExitCode::Usage.with_message(format!("the down script of {name}: {error}")));
            }
        }

        if to_revert.is_empty() {
            buffered_stdout::print_best_effort(&format!("{}  nothing to revert\n", target.display_name))?;
        }

        for migration in to_revert {
            let script = migration.script.name.clone();
            let database = target.display_name.clone();
            let down = migration.script.down.as_deref().unwrap_or_default();
            let context = format!("{script} in {database}");
            with_wait_notices(
                &context,
                target.revert_script(&script, down, &states[&script], &db_state.placeholders, &args.resume),
            )
            .await
            .context(|| context)?;
            buffered_stdout::print_best_effort(&format!("{script}  {database}  reverted\n"))?;
            run.record_script_reverted(migration, &db_state.identity, "reverted").await?;
            if !undone.contains(&migration) {
                undone.push(migration);
            }
        }
    }

    for migration in undone {
        warn_if_old_versions_blocked(&migrator, migration).await?;
    }
    Ok(())
}

/// Warns if a reverted script still prevents old application versions from starting.
async fn warn_if_old_versions_blocked(migrator: &Migrator, migration: &Migration) -> Result<(), CliError> {
    let Some(min_version) = ScriptDirectives::parse(&migration.script.up).min_app_version else {
        return Ok(());
    };

    let others = migrator.databases_where_started(migration).await?;
    if !others.is_empty() {
        print_progress(&format!(
            "versions below {min_version} still cannot start: {} is applied to {}. Revert it there too or, if \
             that database is gone, run `sequor migrate unregister {}` with the same --name",
            migration.script.name,
            reconcile_with_database::format_database_names(&others),
            reconcile_with_database::format_database_ids(&others)
        ));
    }
    Ok(())
}

pub(crate) async fn unregister_databases(args: DeleteArgs, client: &Client) -> Result<(), CliError> {
    let migrator = Migrator::new(client, &args.set.name);
    let mut run = acquire_runner(&migrator, args.ttl).await?;
    let all: Vec<_> = migrator.registered_databases().await?.into_iter().map(|(known, _)| known).collect();
    let gone: Result<Vec<_>, _> = args.database.iter().map(|name| find_database(name.trim(), &all)).collect();
    let reason =
        format!("record deleted: {} declared this database gone", connection::default_process_name());

    for database in gone? {
        for migration in run.unregister_database(&database, &reason).await? {
            buffered_stdout::print_best_effort(&format!(
                "{}  {database}  record deleted\n",
                migration.script.name
            ))?;
        }
    }
    Ok(())
}

/// Finds the single database whose address or ID is `name`.
fn find_database(name: &str, all: &[RegisteredDatabase]) -> Result<RegisteredDatabase, CliError> {
    let display_name = name.parse::<DatabaseAddress>().map(|address| address.display_name());
    let name = display_name.as_deref().unwrap_or(name);
    let matches_name = |known: &&RegisteredDatabase| {
        known.address == name || known.hex_id() == name || known.to_string() == name
    };

    match &all.iter().filter(matches_name).cloned().collect::<Vec<_>>()[..] {
        [one] => Ok(one.clone()),
        [] => Err(CliExitCode::Precondition.with_message(format!(
            "the cluster has no record of database {name}. Known databases: {}",
            reconcile_with_database::format_database_names(all)
        ))),
        several => Err(CliExitCode::Precondition.with_message(format!(
            "the address is ambiguous, because several databases have had this address: {}. Specify the databases \
             that no longer exist by their IDs; `sequor migrate why` shows what was applied to each, and when",
            reconcile_with_database::format_database_names(several)
        ))),
    }
}

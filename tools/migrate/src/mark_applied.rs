//! `sequor migrate adopt` and `resolve`: record scripts or statements as applied, so that they do not run again.

use std::path::PathBuf;

use clap::ValueHint;
use sequor_cli_common::{
    connection::{self, with_client},
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::GlobalArgs,
    terminal::buffered_stdout,
};
use sequor_client::Client;
use sequor_migrate_state::{Migration, MigrationScript, Migrator};

use crate::{
    lock_wait::acquire_runner,
    migration_files::{MigrationDirectory, ScriptDirectives},
    options::{MigrationSetArgs, TargetArgs, parse_script_name},
    preflight::validate_script,
    publish_scripts::{ScriptDiff, match_published_migrations},
    reconcile_with_database,
    target_database::{ForeignMigrationHistory, TargetDatabase},
    up::script_position,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Reads the history table of Atlas, dbmate, Diesel, Flyway, golang-migrate, goose, node-pg-migrate, Prisma, refinery, \
sql-migrate, sqlx, tern or yoyo, and leaves it unchanged. If there is no such table, or if it is wrong, pass --up-to \
to specify which scripts are applied.

Examples:
  sequor migrate adopt migrations --name shop --database postgres://shop@db/shop
  sequor migrate adopt migrations --name shop --database sqlite:shop.db --up-to 0004_orders")]
pub(crate) struct AdoptArgs {
    /// The directory that contains the scripts.
    #[arg(value_hint = ValueHint::DirPath)]
    directory: PathBuf,
    #[command(flatten)]
    set: MigrationSetArgs,
    #[command(flatten)]
    target_args: TargetArgs,
    /// Record this script and all earlier ones as applied, regardless of another tool's history.
    #[arg(long, value_name = "SCRIPT", value_parser = parse_script_name)]
    up_to: Option<String>,
    /// The other tool's history table, if it does not have the default name.
    #[arg(long, value_name = "NAME", conflicts_with = "up_to")]
    table: Option<String>,
    /// Also adopt scripts that `migrate up` would reject. No new database can then be migrated with them.
    #[arg(long)]
    no_validate: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor migrate resolve 0009_detach --done --name shop --database postgres://shop@db/shop
  sequor migrate resolve 0009_detach --again --name shop --database postgres://shop@db/shop")]
pub(crate) struct ResolveArgs {
    /// The script that contains the interrupted statement.
    #[arg(value_parser = parse_script_name)]
    script: String,
    #[command(flatten)]
    set: MigrationSetArgs,
    #[command(flatten)]
    target_args: TargetArgs,
    #[command(flatten)]
    resolution: OperatorResolution,
}

/// The statement's outcome, as the operator determined it in the database.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct OperatorResolution {
    /// The statement was applied.
    #[arg(long)]
    done: bool,
    /// The statement was not applied and left no partial changes: run it again.
    #[arg(long)]
    again: bool,
}

pub(crate) async fn run(args: AdoptArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let directory = MigrationDirectory::read(&args.directory)?;
    with_client(global, async |client| adopt_applied_scripts(args, &directory, client).await).await
}

/// Returns the history to import: that in `table`, or else one with a default name. If there are several, prefers one
/// that lists a `pending` script.
async fn select_history(
    target: &mut TargetDatabase,
    table: Option<&str>,
    pending: &[&MigrationScript],
) -> Result<ForeignMigrationHistory, CliError> {
    let all = target.read_foreign_histories().await?;
    let table = table.and_then(|qualified| qualified.rsplit('.').next());
    let candidates =
        all.iter().filter(|history| table.map_or(history.has_default_name, |name| name == history.table));
    let selected =
        candidates.min_by_key(|history| !pending.iter().any(|script| history.lists_script(script)));

    let reason = match selected {
        None if all.is_empty() && table.is_some() => String::from(
            "has no recognizable history in that table, so `up` cannot see what the other tool applies. In \
             PostgreSQL, add its schema to the search_path. Or stop that tool for good, and",
        ),
        None if all.is_empty() => "has no history from another tool:".to_owned(),
        None => {
            let tables: Vec<_> = all.iter().map(|history| &*history.table).collect();
            format!("has a history only in {}: select the table with --table, or", tables.join(", "))
        }
        Some(history) if !history.failed_versions.is_empty() => format!(
            "has a history from {}, in which migration {} failed or was interrupted: check how much of it was \
             applied, fix that, and then",
            history.tool_name,
            history.failed_versions.join(", ")
        ),
        Some(history) if history.applied_versions.is_empty() => {
            format!("has an empty history from {}: check the database, and", history.tool_name)
        }
        Some(history) => return Ok(history.clone()),
    };
    Err(CliExitCode::Precondition.with_message(format!(
        "{} {reason} pass --up-to to specify which scripts are applied",
        target.display_name
    )))
}

async fn adopt_applied_scripts(
    args: AdoptArgs,
    directory: &MigrationDirectory,
    client: &Client,
) -> Result<(), CliError> {
    let local_scripts = &directory.scripts;
    let migrator = Migrator::new(client, &args.set.name);
    let names = local_scripts.iter().map(|script| &script.name);
    let up_to = args.up_to.as_ref().map(|name| script_position(name, names)).transpose()?;
    let mut run = acquire_runner(&migrator, args.target_args.ttl).await?;
    ScriptDiff::between(&migrator.migrations().await?, local_scripts)
        .publish(&migrator, Some(&run), true)
        .await?;

    let published = migrator.migrations().await?;
    let all = match_published_migrations(&published, local_scripts)?;
    for address in args.target_args.databases.addresses() {
        let (mut target, db_state) =
            args.target_args.take_over_database(address, &migrator, &mut run, &published).await?;
        let database = target.display_name.clone();
        let mut adopted = all.clone();
        adopted.retain(|migration| !db_state.script_states.contains_key(&migration.script.name));
        let source = if let Some(last) = up_to {
            adopted
                .retain(|known| local_scripts[..=last].iter().any(|script| script.name == known.script.name));
            connection::default_process_name()
        } else {
            let pending: Vec<_> = adopted.iter().map(|migration| &migration.script).collect();
            let history = select_history(&mut target, args.table.as_deref(), &pending).await?;
            adopted.retain(|migration| history.has_applied(&migration.script));
            history.tool_name
        };

        if adopted.is_empty() {
            buffered_stdout::print_best_effort(&format!("{database}  nothing to adopt\n"))?;
        }
        for Migration { script, .. } in adopted.iter().filter(|_| !args.no_validate) {
            validate_script(script, Some(directory), &db_state.placeholders, target.dialect()).context(|| {
                format!(
                    "{} could not run in a new database, and cannot change once it is adopted. Correct that first, \
                     or pass --no-validate",
                    script.name
                )
            })?;
        }

        for migration in adopted {
            target.mark_applied(&migration.script, &db_state.placeholders).await?;
            let script = &migration.script.name;
            let what = match up_to {
                Some(_) => "recorded as applied without running it (--up-to)".to_owned(),
                None => format!("already applied, according to {source}"),
            };
            buffered_stdout::print_best_effort(&format!("{script}  {database}  {what}\n"))?;
            let min_version = ScriptDirectives::parse(&migration.script.up).min_app_version;
            run.record_applied_externally(migration, &db_state.identity, &source, min_version).await?;
        }
    }
    Ok(())
}

pub(crate) async fn resolve_in_doubt_statement(args: ResolveArgs, client: &Client) -> Result<(), CliError> {
    let migrator = Migrator::new(client, &args.set.name);
    let mut before = Vec::new();
    for address in args.target_args.databases.addresses() {
        before.push((
            address,
            reconcile_with_database::read_script_states(address, &args.set.name).await?.remove(&args.script),
        ));
    }

    let mut run = acquire_runner(&migrator, args.target_args.ttl).await?;
    let all = migrator.migrations().await?;
    let migration = &all[script_position(&args.script, all.iter().map(|migration| &migration.script.name))?];
    for (address, before) in before {
        let (mut target, db_state) =
            args.target_args.take_over_database(address, &migrator, &mut run, &all).await?;
        let script = &args.script;
        let database = &target.display_name;
        let Some(state) = db_state.script_states.get(script).filter(|state| state.is_in_doubt) else {
            return Err(CliExitCode::Precondition
                .with_message(format!("{script} has no statement with an unknown outcome in {database}")));
        };

        if before.as_ref() != Some(state) {
            return Err(CliExitCode::Precondition.with_message(format!(
                "another runner continued {script} in {database} while this command waited, so nothing was \
                 recorded: `sequor migrate up` shows which statement is unresolved now"
            )));
        }

        target
            .record_in_doubt_resolution(
                &migration.script,
                state,
                args.resolution.done,
                &db_state.placeholders,
            )
            .await?;
        let what = if args.resolution.done { "was applied" } else { "must run again" };
        let finding =
            format!("resolved by {}: the interrupted statement {what}", connection::default_process_name());
        // If the statement was not applied, the script may be modified before it runs again.
        run.record_in_doubt_resolution(migration, &db_state.identity, finding, args.resolution.again).await?;
    }
    Ok(())
}

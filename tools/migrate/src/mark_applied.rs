//! `sequor migrate adopt` and `resolve`: record scripts or statements as applied, so that they do not run again.

use std::path::PathBuf;

use clap::ValueHint;
use sequor_cli_common::{
    connection::{self, with_client},
    exit_codes::{CliError, CliExitCode},
    global_flags::GlobalArgs,
    terminal::buffered_stdout,
};
use sequor_client::Client;
use sequor_migrate_state::{Migration, MigrationScript, Migrator};

use crate::{
    lock_wait::acquire_runner,
    migration_files::{self, ScriptDirectives},
    options::{MigrationSetArgs, TargetArgs, parse_script_name},
    publish_scripts::{ScriptDiff, match_published_migrations},
    reconcile_with_database,
    target_database::ForeignMigrationHistory,
    up::script_position,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Reads the history table of golang-migrate, sqlx, goose, Flyway, refinery, dbmate, Diesel or Prisma, and leaves it \
unchanged. If there is no such table, or if it is wrong, pass --up-to to specify which scripts are applied.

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
    let local_scripts = migration_files::read_scripts(&args.directory)?;
    with_client(global, async |client| adopt_applied_scripts(args, &local_scripts, client).await).await
}

async fn adopt_applied_scripts(
    args: AdoptArgs,
    local_scripts: &[MigrationScript],
    client: &Client,
) -> Result<(), CliError> {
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
        let other = target.find_foreign_history(local_scripts.iter()).await?;
        let database = target.display_name.clone();
        let (done, source): (Vec<&Migration>, String) = match (up_to, other) {
            (Some(last), _) => {
                let done = local_scripts[..=last].iter();
                let done = done
                    .filter_map(|script| all.iter().copied().find(|known| known.script.name == script.name));
                (done.collect(), connection::default_process_name())
            }
            (None, None) => {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "{database} has no history from another tool: pass --up-to to specify which scripts are applied"
                )));
            }
            (None, Some(ForeignMigrationHistory { tool_name, failed_versions: stuck, .. }))
                if !stuck.is_empty() =>
            {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "according to {tool_name}'s history in {database}, migration {} failed or was interrupted: check \
                     how much of it was applied, fix that, and then pass --up-to to specify which scripts are \
                     applied",
                    stuck.join(", ")
                )));
            }
            (None, Some(history)) if history.applied_versions.is_empty() => {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "according to {}'s history in {database}, no migration is applied: check the database, and \
                     pass --up-to to specify which scripts are applied",
                    history.tool_name
                )));
            }
            (None, Some(history)) => (
                all.iter().copied().filter(|known| history.has_applied(&known.script)).collect(),
                history.tool_name,
            ),
        };

        for migration in
            done.into_iter().filter(|migration| !db_state.script_states.contains_key(&migration.script.name))
        {
            target.mark_applied(&migration.script).await?;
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

        target.record_in_doubt_resolution(&migration.script, state, args.resolution.done).await?;
        let what = if args.resolution.done { "was applied" } else { "must run again" };
        let finding =
            format!("resolved by {}: the interrupted statement {what}", connection::default_process_name());
        // If the statement was not applied, the script may be modified before it runs again.
        run.record_in_doubt_resolution(migration, &db_state.identity, finding, args.resolution.again).await?;
    }
    Ok(())
}

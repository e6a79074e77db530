//! `sequor migrate resolve`: records the outcome of an interrupted statement, as the operator has determined it.

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
};
use sequor_client::Client;
use sequor_migrate_state::Migrator;

use crate::{
    lock_wait::acquire_runner,
    options::{MigrationSetArgs, TargetArgs, parse_script_name},
    reconcile_with_database,
    up::script_position,
};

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

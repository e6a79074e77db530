//! `sequor migrate adopt`: records the scripts that another tool has applied, so that they do not run again.
//!
//! The command accounts for every row of that tool's history, or changes nothing. `plan.rs` selects the history,
//! `matching.rs` matches its rows with the scripts, and `checksums.rs` computes the tools' checksums.

mod checksums;
mod matching;
mod plan;

use std::path::PathBuf;

use clap::ValueHint;
use sequor_cli_common::{
    connection::{self, with_client},
    exit_codes::{CliError, CliExitCode},
    global_flags::GlobalArgs,
    terminal::buffered_stdout,
};
use sequor_client::Client;
use sequor_migrate_state::Migrator;

use self::{matching::Resolutions, plan::plan_adoption};
use crate::{
    lock_wait::acquire_runner,
    migration_files::{MigrationDirectory, ScriptDirectives},
    options::{MigrationSetArgs, TargetArgs, parse_script_name},
    publish_scripts::{ScriptDiff, match_published_migrations},
    target_database::TargetDatabase,
    up::script_position,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Reads the history table of Atlas, dbmate, Diesel, Flyway, golang-migrate, goose, node-pg-migrate, Prisma, \
sql-migrate, sqlx, tern or yoyo, and leaves it unchanged. For any other database, pass --up-to. The output ends with \
the scripts that `up` would run.

Exit code 3: the history and the scripts do not match, and nothing was changed. The error lists each problem with the \
option that resolves it. Look at the database before you choose: a script that you declare pending runs on its data.

Examples:
  sequor migrate adopt migrations --name shop --database postgres://shop@db/shop
  sequor migrate adopt migrations --name shop --database sqlite:shop.db --up-to 0004_orders
  sequor migrate adopt migrations --name shop --database sqlite:shop.db --ignore-row 7 --applied 0008_renamed")]
pub(crate) struct AdoptArgs {
    /// The directory that contains the scripts.
    #[arg(value_hint = ValueHint::DirPath)]
    directory: PathBuf,
    #[command(flatten)]
    set: MigrationSetArgs,
    #[command(flatten)]
    target_args: TargetArgs,
    /// Record this script and all earlier ones as applied. A readable history has to agree.
    #[arg(long, value_name = "SCRIPT", value_parser = parse_script_name)]
    up_to: Option<String>,
    /// The other tool's history table, if it was renamed or the tool is unknown.
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Ignore the current rows of a table that looks like a history. Can be repeated.
    #[arg(long, value_name = "NAME")]
    ignore_table: Vec<String>,
    #[command(flatten)]
    resolutions: Resolutions,
    /// Also adopt scripts that `migrate up` would reject. No new database can then be migrated with them.
    #[arg(long)]
    no_validate: bool,
}

pub(crate) async fn run(args: AdoptArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let directory = MigrationDirectory::read(&args.directory)?;
    let Resolutions { applied, pending, .. } = &args.resolutions;
    for name in args.up_to.iter().chain(applied).chain(pending) {
        script_position(name, directory.scripts.iter().map(|script| &script.name))?;
    }
    if let Some(name) = applied.iter().find(|name| pending.contains(name)) {
        return Err(CliExitCode::Usage.with_message(format!("{name} cannot be both --applied and --pending")));
    }

    // Publishing and taking over a database are changes, so check all databases first.
    for address in args.target_args.databases.addresses() {
        let mut reader = TargetDatabase::connect_read_only(address, &args.set.name).await?;
        Box::pin(plan_adoption(&args, &directory, &mut reader)).await?;
    }
    with_client(global, async |client| Box::pin(adopt(&args, &directory, client)).await).await
}

async fn adopt(args: &AdoptArgs, directory: &MigrationDirectory, client: &Client) -> Result<(), CliError> {
    let migrator = Migrator::new(client, &args.set.name);
    let mut run = acquire_runner(&migrator, args.target_args.ttl).await?;
    ScriptDiff::between(&migrator.migrations().await?, &directory.scripts)
        .publish(&migrator, Some(&run), true)
        .await?;

    let published = migrator.migrations().await?;
    let migrations = match_published_migrations(&published, &directory.scripts)?;
    let mut pending_lines = String::new();
    for address in args.target_args.databases.addresses() {
        let (mut target, db_state) =
            args.target_args.take_over_database(address, &migrator, &mut run, &published).await?;
        // The database may have changed while this command waited for the lock.
        let plan = plan_adoption(args, directory, &mut target).await?;
        target.mark_applied(&plan.scripts, &plan.adoptions, &db_state.placeholders).await?;

        let database = &target.display_name;
        if plan.scripts.is_empty() {
            buffered_stdout::print_best_effort(&format!("{database}  nothing to adopt\n"))?;
        }
        for migration in &migrations {
            let name = &migration.script.name;
            if plan.scripts.iter().any(|script| script.name == *name) {
                let (source, what) = match plan.tool.filter(|_| !args.resolutions.applied.contains(name)) {
                    Some(tool) => (tool.to_owned(), format!("already applied, according to {tool}")),
                    None => (
                        connection::default_process_name(),
                        "recorded as applied without running it".to_owned(),
                    ),
                };
                buffered_stdout::print_best_effort(&format!("{name}  {database}  {what}\n"))?;
                let min_version = ScriptDirectives::parse(&migration.script.up).min_app_version;
                run.record_applied_externally(migration, &db_state.identity, &source, min_version).await?;
            } else if !db_state.has_applied(migration) {
                pending_lines += &format!("{name}  {database}  would be run\n");
            }
        }
    }
    buffered_stdout::print_best_effort(if pending_lines.is_empty() {
        "no script is pending\n"
    } else {
        &pending_lines
    })
}

//! `sequor migrate status` and `why`: show the state of each script in each database, and a script's history.

use sequor_cli_common::{
    connection,
    exit_codes::CliError,
    global_flags::{GlobalArgs, OutputFormat},
    reports::migrations::format_event,
    terminal::{
        buffered_stdout::BufferedStdout,
        humanize::format_timestamp,
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_migrate_state::Migrator;
use serde::Serialize;

use crate::{
    options::{DatabaseArgs, MigrationSetArgs, parse_script_name},
    target_database::TargetDatabase,
    up::{nothing_published_error, script_position},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor migrate status --name shop --database postgres://shop@db/shop
  sequor migrate status --name shop --database sqlite:shop.db -o json")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) set: MigrationSetArgs,
    #[command(flatten)]
    pub(crate) databases: DatabaseArgs,
    /// The output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor migrate why 0007_add_index --name shop")]
pub(crate) struct WhyArgs {
    /// The name of the script.
    #[arg(value_parser = parse_script_name)]
    script: String,
    #[command(flatten)]
    set: MigrationSetArgs,
}

/// The JSON output for one script in one database.
#[derive(Debug, Serialize)]
struct ScriptStatusJson<'a> {
    script: &'a str,
    database: &'a str,
    state: &'a str,
}

pub(crate) async fn run(args: StatusArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let migrator = Migrator::new(&client, &args.set.name);
    let all = migrator.migrations().await?;
    let runner = migrator.current_runner_name().await?;
    if all.is_empty() {
        return Err(nothing_published_error(&args.set.name));
    }

    let mut output = BufferedStdout::new();
    let placeholders = &args.databases.placeholders;
    let mut table = Table::new(["script", "database", "state"]);
    for address in args.databases.addresses() {
        let mut target = TargetDatabase::connect_read_only(address, &args.set.name).await?;
        let states = target.read_script_states().await?;
        for script in all.iter().map(|migration| &migration.script) {
            let (tone, state) = match states.get(&script.name) {
                None => (RowStyle::Plain, "pending".to_owned()),
                Some(state)
                    if script.is_repeatable()
                        && state.is_done
                        && state.digest != placeholders.digest(script) =>
                {
                    (RowStyle::Plain, "pending".to_owned())
                }
                Some(state) if state.is_reverting => {
                    (RowStyle::Bad, "partially reverted: run `sequor migrate down` again".to_owned())
                }
                Some(state) if !target.script_matches_state(script, state, placeholders) => {
                    let progress = if state.is_done { "done" } else { "interrupted" };
                    (RowStyle::Bad, format!("{progress}, but with a different version of the script"))
                }
                Some(state) if state.is_done => (RowStyle::Good, "done".to_owned()),
                Some(state) => {
                    (RowStyle::Bad, format!("interrupted after {} parts", state.applied_part_count))
                }
            };
            match args.output {
                OutputFormat::Json => {
                    output.push_json(&ScriptStatusJson {
                        script: &script.name,
                        database: &target.display_name,
                        state: &state,
                    });
                }
                OutputFormat::Table => {
                    table.add_row(tone, [sanitize(&script.name), sanitize(&target.display_name), state]);
                }
            }
        }
    }

    if args.output == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(..0).as_bytes());
        if let Some(runner) = runner {
            output.push_line(&format!("{} is running migrations", sanitize(&runner)));
        }
    }

    output.flush().await?;
    client.close_without_flush().await;
    Ok(())
}

pub(crate) async fn run_why_command(args: WhyArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let migrator = Migrator::new(&client, &args.set.name);
    script_position(
        &args.script,
        migrator.migrations().await?.iter().map(|migration| &migration.script.name),
    )?;

    let mut output = BufferedStdout::new();
    for entry in
        migrator.events().await?.iter().filter(|entry| entry.event.script_and_database().0 == args.script)
    {
        output.push_line(&format!(
            "{}  revision {}  {}",
            format_timestamp(entry.at_ms),
            entry.revision,
            format_event(entry)
        ));
    }

    output.flush().await?;
    client.close_without_flush().await;
    Ok(())
}

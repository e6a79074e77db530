//! `sequor migrate status` and `why`: what is done where, and how it came to that.

use sequor_cli_common::{global::{Global, Shape}, exit::Failure, remote, terminal::{output::Output, table::{Table, Tone}, visible::visible, words::moment}};
use sequor_jobs::Migrator;
use serde::Serialize;

use crate::{
    options::{Databases, Which, script_name},
    target_database::Target,
    telling::line,
    up::{place_of, unpublished},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor migrate status --name shop --database postgres://shop@db/shop
  sequor migrate status --name shop --database sqlite:shop.db -o json")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) which: Which,
    #[command(flatten)]
    pub(crate) place: Databases,
    /// How to print it.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor migrate why 0007_add_index --name shop")]
pub(crate) struct WhyArgs {
    /// The script.
    #[arg(value_parser = script_name)]
    script: String,
    #[command(flatten)]
    which: Which,
}

/// A script in a database, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    script: &'a str,
    database: &'a str,
    state: &'a str,
}

pub(crate) async fn run(args: StatusArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let migrator = Migrator::new(&client, &args.which.name);
    let (all, runner) = (migrator.migrations().await?, migrator.runner().await?);
    if all.is_empty() {
        return Err(unpublished(&args.which.name));
    }
    let (mut output, mut table) = (Output::new(), Table::new(["script", "database", "state"]));
    for address in args.place.addresses() {
        let mut target = Target::look(address, &args.which.name).await?;
        let states = target.states().await?;
        for script in all.iter().map(|migration| &migration.script) {
            let (tone, state) = match states.get(&script.name) {
                None => (Tone::Plain, "to be done".to_owned()),
                Some(state) if state.is_undoing => {
                    (Tone::Bad, "half taken back: run `sequor migrate down` once more".to_owned())
                }
                Some(state) if !target.knows(script, state) => {
                    let how_far = if state.is_done { "done" } else { "interrupted" };
                    (Tone::Bad, format!("{how_far}, but the script was another one"))
                }
                Some(state) if state.is_done => (Tone::Good, "done".to_owned()),
                Some(state) => (Tone::Bad, format!("interrupted after {} parts", state.parts)),
            };
            match args.output {
                Shape::Json => {
                    output.push_json(&Shown { script: &script.name, database: &target.shown, state: &state });
                }
                Shape::Table => table.row(tone, [visible(&script.name), visible(&target.shown), state]),
            }
        }
    }
    if args.output == Shape::Table {
        output.buffer().extend_from_slice(table.text(..0).as_bytes());
        if let Some(runner) = runner {
            output.line(&format!("{} runs migrations now", visible(&runner)));
        }
    }
    output.flush().await?;
    client.close().await;
    Ok(())
}

pub(crate) async fn why(args: WhyArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let migrator = Migrator::new(&client, &args.which.name);
    place_of(&args.script, migrator.migrations().await?.iter().map(|migration| &migration.script.name))?;
    let mut output = Output::new();
    for noted in migrator.events().await?.iter().filter(|noted| noted.event.place().0 == args.script) {
        output.line(&format!("{}  revision {}  {}", moment(noted.at_ms), noted.revision, line(noted)));
    }
    output.flush().await?;
    client.close().await;
    Ok(())
}

//! `sequor migrate adopt` and `settle`: what was done is noted, and not done again.

use std::path::PathBuf;

use clap::ValueHint;
use sequor_client::Client;
use sequor_jobs::{Migration, Migrator, Script};

use sequor_cli_common::{global::Global, exit::{Exit, Failure}, remote, terminal::output};

use crate::{known, options::{Where, Which, script_name}, publish::{Difference, of_folder}, scripts::{self, Wishes}, target_database::History, turn::lead, up::place_of};
use sequor_cli_common::remote::connected;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It reads the history of golang-migrate, sqlx, goose, Flyway, refinery or dbmate in the database, and leaves it there. Where there \
is none, or where it is wrong, --up-to says what is done.

Examples:
  sequor migrate adopt migrations --name shop --database postgres://shop@db/shop
  sequor migrate adopt migrations --name shop --database sqlite:shop.db --up-to 0004_orders")]
pub(crate) struct AdoptArgs {
    /// The folder with the scripts.
    #[arg(value_hint = ValueHint::DirPath)]
    folder: PathBuf,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    place: Where,
    /// This script and all before it are done, whatever another tool says.
    #[arg(long, value_name = "SCRIPT", value_parser = script_name)]
    up_to: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor migrate settle 0009_detach --done --name shop --database postgres://shop@db/shop
  sequor migrate settle 0009_detach --again --name shop --database postgres://shop@db/shop")]
pub(crate) struct SettleArgs {
    /// The script with the statement.
    #[arg(value_parser = script_name)]
    script: String,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    place: Where,
    #[command(flatten)]
    found: Found,
}

/// What the operator has found in the database.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Found {
    /// The statement was done.
    #[arg(long)]
    done: bool,
    /// It was not, and nothing of it is in the way.
    #[arg(long)]
    again: bool,
}

pub(crate) async fn run(args: AdoptArgs, global: &Global) -> Result<(), Failure> {
    let folder = scripts::read(&args.folder)?;
    connected(global, async |client| adopt(args, &folder, client).await).await
}

async fn adopt(args: AdoptArgs, folder: &[Script], client: &Client) -> Result<(), Failure> {
    let migrator = Migrator::new(client, &args.which.name);
    let names = folder.iter().map(|script| &script.name);
    let up_to = args.up_to.as_ref().map(|name| place_of(name, names)).transpose()?;
    let mut run = lead(&migrator, args.place.ttl).await?;
    Difference::between(&migrator.migrations().await?, folder).put(&migrator, Some(&run), true).await?;
    let published = migrator.migrations().await?;
    let all = of_folder(&published, folder)?;
    for address in args.place.on.addresses() {
        let (mut target, seen) = args.place.take_over(address, &migrator, &mut run, &published).await?;
        let other = target.other(folder.iter()).await?;
        let database = target.shown.clone();
        let (done, source): (Vec<&Migration>, String) = match (up_to, other) {
            (Some(last), _) => {
                let done = folder[..=last].iter();
                let done = done
                    .filter_map(|script| all.iter().copied().find(|known| known.script.name == script.name));
                (done.collect(), remote::own_name())
            }
            (None, None) => {
                return Err(Exit::Precondition.because(format!(
                    "{database} has no history of another tool: say with --up-to which scripts are done there"
                )));
            }
            (None, Some(History { tool, stuck, .. })) if !stuck.is_empty() => {
                return Err(Exit::Precondition.because(format!(
                    "{tool} says of {database} that migration {} has failed or was interrupted: look how much of it is done \
                     there. Mend that, and then say with --up-to which scripts are done",
                    stuck.join(", ")
                )));
            }
            (None, Some(history)) if history.done.is_empty() => {
                return Err(Exit::Precondition.because(format!(
                    "{} says of {database} that no migration is done: look, and say with --up-to which scripts are done \
                     there",
                    history.tool
                )));
            }
            (None, Some(history)) => {
                (all.iter().copied().filter(|known| history.has_done(&known.script)).collect(), history.tool)
            }
        };
        for migration in
            done.into_iter().filter(|migration| !seen.states.contains_key(&migration.script.name))
        {
            target.adopt(&migration.script).await?;
            let script = &migration.script.name;
            let what = match up_to {
                Some(_) => "is not run, and counts as done: --up-to says so".to_owned(),
                None => format!("was done before, says {source}"),
            };
            output::tell(&format!("{script}  {database}  {what}\n"))?;
            let least = Wishes::of(&migration.script.up).least;
            run.adopt(migration, &seen.identity, &source, least).await?;
        }
    }
    Ok(())
}

pub(crate) async fn settle(args: SettleArgs, client: &Client) -> Result<(), Failure> {
    let migrator = Migrator::new(client, &args.which.name);
    let mut before = Vec::new();
    for address in args.place.on.addresses() {
        before.push((address, known::look(address, &args.which.name).await?.remove(&args.script)));
    }
    let mut run = lead(&migrator, args.place.ttl).await?;
    let all = migrator.migrations().await?;
    let migration = &all[place_of(&args.script, all.iter().map(|migration| &migration.script.name))?];
    for (address, before) in before {
        let (mut target, seen) = args.place.take_over(address, &migrator, &mut run, &all).await?;
        let (script, database) = (&args.script, &target.shown);
        let Some(state) = seen.states.get(script).filter(|state| state.is_open) else {
            return Err(Exit::Precondition.because(format!(
                "{script} has no statement in {database} of which it is not known whether it was done"
            )));
        };
        if before.as_ref() != Some(state) {
            return Err(Exit::Precondition.because(format!(
                "another runner has gone on with {script} in {database} while this command waited, and nothing was \
                 noted: `sequor migrate up` shows which statement is open now"
            )));
        }
        target.settled(&migration.script, state, args.found.done).await?;
        let what = if args.found.done { "was done" } else { "is to be done again" };
        let found = format!("{} says that the open statement {what}", remote::own_name());
        // What was not done may be written anew.
        run.settle(migration, &seen.identity, found, args.found.again).await?;
    }
    Ok(())
}

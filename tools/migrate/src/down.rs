//! `sequor migrate down`: takes scripts back. What does that is in the log, so an older binary finds it, too. And
//! `forget`: a database is gone, with all that was done there.

use std::time::Duration;

use sequor_client::Client;
use sequor_jobs::{Identity, Migration, MigrationEvent, Migrator};

use sequor_cli_common::{global::lifetime, exit::{Context as _, Exit, Failure}, remote, terminal::output};

use crate::{database::Address, known, options::{Where, Which, script_name}, scripts::Wishes, turn::lead, up::{place_of, unpublished}};
use sequor_cli_common::{program::print_progress, slow::patiently};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without --to, it takes back the newest script that is done. If another run changes that while this one waits for its \
turn, it takes back nothing (exit code 3).

Examples:
  sequor migrate down --name shop --database sqlite:shop.db
  sequor migrate down --name shop --database sqlite:shop.db --to 0004_orders      everything after it")]
pub(crate) struct DownArgs {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    place: Where,
    /// The script that is the newest one in the end.
    #[arg(long, value_name = "SCRIPT", value_parser = script_name)]
    to: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A script that is done in no database can change. So tell the log if a database is gone that will not come back. One \
that you have made anew, or restored from a dump, is another database: the log cannot know that the old one is gone.

Examples:
  sequor migrate forget db.test/shop --name shop
  sequor migrate forget 5f3a90c1d2e4b786 --name shop      if several databases have had its address")]
pub(crate) struct ForgetArgs {
    /// The database: as for --database, or its address or its number, as `sequor migrate why` shows them.
    #[arg(required = true)]
    database: Vec<String>,
    #[command(flatten)]
    which: Which,
    /// How long others wait when this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    ttl: Duration,
}

pub(crate) async fn take_back(args: DownArgs, client: &Client) -> Result<(), Failure> {
    let migrator = Migrator::new(client, &args.which.name);
    if migrator.migrations().await?.is_empty() {
        return Err(unpublished(&args.which.name));
    }
    let mut news = migrator.news().await?;
    let mut run = lead(&migrator, args.place.ttl).await?;
    let meanwhile = news.read().await?;
    let (all, mut undone) = (migrator.migrations().await?, Vec::new());
    let names = all.iter().map(|migration| &migration.script.name);
    let first = args.to.as_ref().map(|to| place_of(to, names)).transpose()?.map(|kept| kept + 1);
    for address in args.place.on.addresses() {
        known::look(address, &args.which.name).await?;
        let (mut target, seen) = args.place.take_over(address, &migrator, &mut run, &all).await?;
        let changes = meanwhile.iter().filter_map(|noted| match &noted.event {
            MigrationEvent::Begun { .. } | MigrationEvent::Failed { .. } => None,
            change => Some(change.place()),
        });
        let mut changes =
            changes.filter(|(_, database)| first.is_none() && *database == seen.identity.to_string());
        if let Some((script, _)) = changes.next_back() {
            return Err(Exit::Precondition.because(format!(
                "nothing was taken back in {}: another run has done or taken back {script} while this one waited. Look at \
                 `sequor migrate status`, and say with --to which script is to be the newest",
                target.shown
            )));
        }
        let states = &seen.states;
        let done = all.iter().skip(first.unwrap_or(0)).rev();
        let done = done.filter(|migration| states.contains_key(&migration.script.name));
        let wanted: Vec<_> = done.take(if first.is_some() { usize::MAX } else { 1 }).collect();
        // All of them, or none: half a way back helps nobody.
        if let Some(stuck) = wanted.iter().find(|migration| migration.script.down.is_none()) {
            let text = format!("{} has no way back: no script says how to undo it", stuck.script.name);
            return Err(Exit::Precondition.because(text));
        }
        wanted.iter().try_for_each(|migration| seen.check_text(migration))?;
        if wanted.is_empty() {
            output::tell(&format!("{}  nothing to take back\n", target.shown))?;
        }
        for migration in wanted {
            let (script, database) = (migration.script.name.clone(), target.shown.clone());
            let down = migration.script.down.as_deref().unwrap_or_default();
            let place = format!("{script} in {database}");
            patiently(&place, target.undo_script(&script, down, &states[&script])).await.context(|| place)?;
            output::tell(&format!("{script}  {database}  taken back\n"))?;
            run.undo(migration, &seen.identity, "taken back").await?;
            if !undone.contains(&migration) {
                undone.push(migration);
            }
        }
    }
    for migration in undone {
        tell_if_needed(&migrator, migration).await?;
    }
    Ok(())
}

/// Says so if a script that was taken back still keeps old versions of the program from starting.
async fn tell_if_needed(migrator: &Migrator, migration: &Migration) -> Result<(), Failure> {
    let Some(least) = Wishes::of(&migration.script.up).least else { return Ok(()) };
    let others = migrator.begun_in(migration).await?;
    if !others.is_empty() {
        print_progress(&format!(
            "versions below {least} still cannot start: {} is done in {}. Take it back there, too. Or, if that \
             database is gone, say so under the same --name: `sequor migrate forget {}`",
            migration.script.name,
            known::names(&others),
            known::numbers(&others)
        ));
    }
    Ok(())
}

pub(crate) async fn forget(args: ForgetArgs, client: &Client) -> Result<(), Failure> {
    let migrator = Migrator::new(client, &args.which.name);
    let mut run = lead(&migrator, args.ttl).await?;
    let all: Vec<_> = migrator.databases().await?.into_iter().map(|(known, _)| known).collect();
    let gone: Result<Vec<_>, _> = args.database.iter().map(|name| named(name.trim(), &all)).collect();
    let how = format!("forgotten: {} says that this database is gone", remote::own_name());
    for database in gone? {
        for migration in run.forget(&database, &how).await? {
            output::tell(&format!("{}  {database}  forgotten\n", migration.script.name))?;
        }
    }
    Ok(())
}

/// The one database that has this address or this number.
fn named(name: &str, all: &[Identity]) -> Result<Identity, Failure> {
    let shown = name.parse::<Address>().map(|address| address.shown());
    let name = shown.as_deref().unwrap_or(name);
    let is_it =
        |known: &&Identity| known.address == name || known.number() == name || known.to_string() == name;
    match &all.iter().filter(is_it).cloned().collect::<Vec<_>>()[..] {
        [one] => Ok(one.clone()),
        [] => Err(Exit::Precondition.because(format!(
            "nothing is done in {name}, says the log. It knows these databases: {}",
            known::names(all)
        ))),
        several => Err(Exit::Precondition.because(format!(
            "several databases have had this address: {}. Name those that are gone by their numbers; `sequor migrate \
             why` shows what was done in each, and when",
            known::names(several)
        ))),
    }
}

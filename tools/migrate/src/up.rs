//! `sequor migrate up`: runs what is missing, in the order of the log.
//!
//! If nothing is missing, it says so at once and waits for nobody. Else it waits for its turn, and only then reads the
//! databases and publishes its folder. If it loses the turn while it waits for old instances, it begins anew.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::ValueHint;
use sequor_client::{Client, LockError};
use sequor_jobs::{Identity, Migration, MigrationEvent, Migrator, MigratorError, Run, Script};
use tokio::time::sleep;

use sequor_cli_common::{global::Global, exit::{Context as _, Exit, Failure}, interruption::Interruptions, terminal::output};

use crate::{database::{Address, DatabaseError}, known::Seen, options::{Where, Which, script_name}, publish::{Difference, LogError, has_other_way_back, of_folder}, scripts::{self, Wishes}, target_database::{History, Target, TargetError}, turn::{LOOK, is_outage, lead}};
use sequor_cli_common::{program::print_progress, remote::connected, slow::patiently};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A script runs in one transaction, together with the note that it is done. Statements that PostgreSQL refuses there, such as \
CREATE INDEX CONCURRENTLY, run by themselves; after a crash the runner looks up what became of them.

MariaDB commits whenever a statement changes a table. So a script that fails there keeps what came before the failure: mend the \
rest, and run it again. After a crash the next runner goes on behind the last statement that was done. If the database cannot tell \
whether one was done, the runner stops and asks; it repeats none without knowing.

Comments of a script:
  -- sequor: no transaction            each statement has its own
  -- requires: no instance below 42    wait until no older version runs (see `sequor instance`); none can start after it

Examples:
  sequor migrate up migrations --name shop --database postgres://shop@db/shop
  sequor migrate up --name shop --database sqlite:a.db --database sqlite:b.db     what was published, in both
  sequor migrate up migrations --name shop --database sqlite:a.db --dry-run")]
pub(crate) struct UpArgs {
    /// Publish the scripts of this folder first, and run no others. Without it: all that are published.
    #[arg(value_hint = ValueHint::DirPath)]
    folder: Option<PathBuf>,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    place: Where,
    /// Stop after this script.
    #[arg(long, value_name = "SCRIPT", value_parser = script_name)]
    until: Option<String>,
    /// What seems to be done is not: the history of another tool in this database is not about these migrations, and a
    /// script that has the text or the number of one whose file is gone is another one.
    #[arg(long)]
    ignore_history: bool,
    /// Only say what would be run.
    #[arg(long)]
    dry_run: bool,
}

/// Nothing is published under this name.
pub(crate) fn unpublished(name: &str) -> Failure {
    Exit::Precondition.because(format!(
        "nothing is published under the name {name}: look whether --name is right, or name the folder with the scripts"
    ))
}

/// Where a script is among these.
pub(crate) fn place_of<'a>(name: &str, mut all: impl Iterator<Item = &'a String>) -> Result<usize, Failure> {
    all.position(|other| other == name)
        .ok_or_else(|| Exit::Usage.because(format!("no script is called {name}")))
}

pub(crate) async fn run(args: UpArgs, global: &Global) -> Result<(), Failure> {
    let folder = args.folder.as_deref().map(scripts::read).transpose()?;
    connected(global, async |client| {
        let migrator = Migrator::new(client, &args.which.name);
        let mut up = Up { args: &args, folder: folder.as_deref(), migrator, count: 0, open: None };
        if args.dry_run {
            return up.dry_run().await;
        }
        let mut interruptions = Interruptions::listen()?;
        tokio::select! {
            biased;
            interruption = interruptions.next() => Err(interruption.into()),
            worked = Box::pin(up.work(client)) => worked,
        }
    })
    .await
}

/// One `migrate up`.
struct Up<'a> {
    args: &'a UpArgs,
    folder: Option<&'a [Script]>,
    migrator: Migrator,
    /// How often it has done a script.
    count: usize,
    /// Its one connection, and to which database. A server has few of them, and closes those that are idle.
    open: Option<(u64, Target)>,
}

/// How a turn as the runner has ended.
enum Turn {
    Done,
    /// It was lost while no script ran.
    Lost,
}

impl<'a> Up<'a> {
    /// How many of these scripts are to be done.
    fn up_to<'n>(&self, names: impl ExactSizeIterator<Item = &'n String>) -> Result<usize, Failure> {
        let Some(until) = &self.args.until else { return Ok(names.len()) };
        Ok(place_of(until, names)? + 1)
    }

    /// What is to be done, in its order.
    fn chosen<'p>(&self, published: &'p [Migration]) -> Result<Vec<&'p Migration>, Failure> {
        let mut all = match self.folder {
            Some(folder) => of_folder(published, folder)?,
            None if published.is_empty() => return Err(unpublished(&self.args.which.name)),
            None => published.iter().collect(),
        };
        all.truncate(self.up_to(all.iter().map(|migration| &migration.script.name))?);
        Ok(all)
    }

    async fn dry_run(&self) -> Result<(), Failure> {
        let published = self.migrator.migrations().await?;
        let mut names: Vec<_> = published.iter().map(|migration| &migration.script.name).collect();
        if let Some(folder) = self.folder {
            let difference = Difference::to_run(&published, folder);
            if !self.args.ignore_history {
                difference.check_names(&self.migrator).await?;
            }
            let gone: BTreeSet<_> = difference.gone.iter().map(|gone| &gone.script.name).collect();
            names.retain(|name| !gone.contains(name));
            // What is new comes behind what is published.
            names.extend(difference.new.iter().map(|script| &script.name));
        }
        names.truncate(self.up_to(names.iter().copied())?);
        for address in self.args.place.on.addresses() {
            let mut target = Target::look(address, &self.args.which.name).await?;
            let states = target.states().await?;
            for name in names.iter().filter(|name| states.get(**name).is_none_or(|state| !state.is_done)) {
                output::print(&format!("{name}  {}  would be run\n", target.shown))?;
            }
        }
        Ok(())
    }

    async fn work(&mut self, client: &Client) -> Result<(), Failure> {
        let before = self.migrator.migrations().await?;
        let differs = |script: &&Script| script.down.is_some() && has_other_way_back(&before, script);
        for Script { name, .. } in self.folder.unwrap_or_default().iter().filter(differs) {
            print_progress(&format!(
                "the down script of {name} in this folder is not the published one, which stays. If it is newer, \
                 `sequor migrate publish` replaces that"
            ));
        }
        // What is wrong is told in the turn: another runner may be about to mend it.
        let mut is_done = self.is_done(client, &before).await.unwrap_or(false);
        while !is_done {
            let mut run = lead(&self.migrator, self.args.place.ttl).await?;
            match self.turn(&mut run, &before).await? {
                Turn::Done => {
                    // If nobody hears it, the next one waits a little.
                    let _unheard = run.end().await;
                    is_done = true;
                }
                Turn::Lost => {
                    print_progress("has lost its turn while no script ran, and waits for the next one");
                    self.open = None;
                }
            }
        }
        if self.count == 0 {
            output::tell("nothing to do\n")?;
        }
        Ok(())
    }

    /// Whether a turn would change nothing, in the databases or in the log.
    async fn is_done(&self, client: &Client, published: &[Migration]) -> Result<bool, Failure> {
        let (chosen, known) = (self.chosen(published)?, self.migrator.databases().await?);
        // While somebody runs them, the log is ahead of the databases, and no script is withdrawn.
        let (is_idle, mut ids) = (self.migrator.runner().await?.is_none(), BTreeSet::new());
        for address in self.args.place.on.addresses() {
            let shown = address.shown();
            if known.iter().all(|(known, _)| known.address != shown) {
                return Ok(false);
            }
            let mut target = Target::look(address, &self.args.which.name).await?;
            let Some(identity) = target.among(&known, client.config().cluster).await? else {
                return Ok(false);
            };
            let ranks = self.migrator.ranks(Some(&identity)).await?;
            let seen = Seen { identity, states: target.states().await? };
            let differs = |it: &Migration| seen.is_news(it, &ranks) || (is_idle && seen.has_lost(it, &ranks));
            let has_all = chosen.iter().all(|migration| seen.has_done(migration));
            if !has_all || published.iter().any(differs) || !ids.insert(seen.identity.id) {
                return Ok(false);
            }
        }
        match self.folder.filter(|_| is_idle) {
            Some(folder) => {
                Ok(Difference::to_run(published, folder).unused(&self.migrator).await?.is_empty())
            }
            None => Ok(true),
        }
    }

    /// Does what is missing. `before` is what was published when this command began.
    async fn turn(&mut self, run: &mut Run, before: &[Migration]) -> Result<Turn, Failure> {
        let mut published = self.migrator.migrations().await?;
        let scripts: Vec<_> = match self.folder {
            Some(folder) => folder.iter().collect(),
            None => {
                self.check_withdrawn(before, &published)?;
                self.chosen(&published)?.into_iter().map(|migration| &migration.script).collect()
            }
        };
        self.up_to(scripts.iter().map(|script| &script.name))?;
        let databases = self.take_over(run, &published, &scripts).await?;
        if let Some(folder) = self.folder {
            let difference = Difference::to_run(&published, folder);
            // An older folder leaves alone what others may wait to run.
            let withdraws = !difference.new.is_empty() || self.migrator.waiting().await? == 0;
            difference.put(&self.migrator, withdraws.then_some(run), self.args.ignore_history).await?;
            if !difference.is_published() {
                published = self.migrator.migrations().await?;
                for (_, seen) in &databases {
                    seen.tell(&self.migrator, run, &published).await?;
                }
            }
        }
        for migration in self.chosen(&published)? {
            for (address, seen) in databases.iter().filter(|(_, seen)| !seen.has_done(migration)) {
                seen.check_text(migration)?;
                // The log does not know what a copy or a restored dump has done under names of their time.
                if let Some(old) =
                    seen.former_name(migration, &published).filter(|_| !self.args.ignore_history)
                {
                    return Err(
                        LogError::Renamed { old: old.clone(), new: migration.script.name.clone() }.into()
                    );
                }
                match self.begin(run, migration, &seen.identity).await {
                    Err(MigratorError::Republished) => return Ok(Turn::Lost),
                    Err(error) if is_outage(&error) => return Ok(Turn::Lost),
                    begun => begun?,
                }
                self.apply(run, migration, address, seen).await?;
            }
        }
        Ok(Turn::Done)
    }

    /// Without a folder, nobody can publish again what was withdrawn during the wait.
    fn check_withdrawn(&self, before: &[Migration], published: &[Migration]) -> Result<(), Failure> {
        let names: BTreeSet<_> = published.iter().map(|migration| &migration.script.name).collect();
        let wanted = self.chosen(before).unwrap_or_default();
        match wanted.iter().find(|migration| !names.contains(&migration.script.name)) {
            None => Ok(()),
            Some(Migration { script, .. }) => Err(Exit::Precondition.because(format!(
                "{} was withdrawn while this command waited, and has not run. If it has to run, publish a folder \
                 that has it. Then run this command again",
                script.name
            ))),
        }
    }

    /// Takes each database over, before any of them gets one of these scripts.
    async fn take_over(
        &mut self,
        run: &mut Run,
        published: &[Migration],
        scripts: &[&Script],
    ) -> Result<Vec<(&'a Address, Seen)>, Failure> {
        let (args, mut databases) = (self.args, Vec::new());
        for address in args.place.on.addresses() {
            self.open = None;
            let (mut target, seen) = args.place.take_over(address, &self.migrator, run, published).await?;
            let other = match seen.states.is_empty() && !args.ignore_history {
                true => target.other(scripts.iter().copied()).await?,
                false => None,
            };
            // The history of another program in this database has other numbers.
            let is_known = |other: &History| scripts.iter().any(|script| other.knows(script));
            if let Some(other) = other.filter(is_known) {
                return Err(Exit::Precondition.because(format!(
                    "{} has a history of {}: take it over first, with `sequor migrate adopt`, or its migrations would \
                     be run again; if it is not about these migrations, say --ignore-history",
                    target.shown, other.tool
                )));
            }
            self.open = Some((seen.identity.id, target));
            databases.push((address, seen));
        }
        Ok(databases)
    }

    /// Notes that a script is begun. Waits for old instances of the program if it has to.
    async fn begin(
        &mut self,
        run: &mut Run,
        migration: &Migration,
        database: &Identity,
    ) -> Result<(), MigratorError> {
        loop {
            let least = match run.begin(migration, database, Wishes::of(&migration.script.up).least).await {
                Err(MigratorError::OldVersion { least, .. }) => least,
                begun => return begun,
            };
            // That may take hours.
            self.open = None;
            tokio::select! {
                ended = self.wait_for_instances(&migration.script.name, least) => ended?,
                () = run.lost() => return Err(LockError::Lost.into()),
            }
        }
    }

    /// Waits until no version of the program runs that is older than `least`.
    async fn wait_for_instances(&self, script: &str, least: u64) -> Result<(), MigratorError> {
        let mut told_of = None;
        loop {
            let mut versions = self.migrator.versions().await?;
            versions.retain(|(version, _)| *version < least);
            let Some(&(version, _)) = versions.first() else { return Ok(()) };
            let old: usize = versions.iter().map(|(_, count)| count).sum();
            if told_of.replace((version, old)) != Some((version, old)) {
                print_progress(&format!(
                    "{script} waits until no version below {least} runs: there are {old}, the oldest is {version}"
                ));
            }
            sleep(LOOK).await;
        }
    }

    /// A connection to a database that this runner has taken over: the one that is open, if it still answers.
    async fn connect(&mut self, run: &Run, address: &Address, seen: &Seen) -> Result<Target, TargetError> {
        if let Some((id, mut target)) = self.open.take()
            && id == seen.identity.id
            && target.answers().await
        {
            return Ok(target);
        }
        Target::come_back(address, &self.args.which.name, run).await
    }

    /// Does a script that is begun, and notes what became of it.
    async fn apply(
        &mut self,
        run: &mut Run,
        migration: &Migration,
        address: &Address,
        seen: &Seen,
    ) -> Result<(), Failure> {
        let (script, database) = (&migration.script.name, &seen.identity);
        let mut place = format!("{script} in {}", database.address);
        let connecting = patiently(&database.address, self.connect(run, address, seen));
        let mut target = connecting.await.context(|| place.clone())?;
        if let Some(count) = target.steps(&migration.script) {
            print_progress(&format!("{script} is done in {count} steps: MariaDB keeps each, also if a later one fails"));
        }
        let begun = Instant::now();
        let applied = tokio::select! {
            applied = patiently(&place, target.apply(&migration.script, seen.states.get(script))) => applied,
            () = run.lost() => return Err(Exit::Precondition.because(
                "another runner has taken over, because this one was not heard of for too long. What it has committed \
                 counts",
            )),
        };
        match applied {
            Ok(settled) => {
                self.open = Some((database.id, target));
                self.count += 1;
                note_done(run, script, database, settled, begun.elapsed()).await
            }
            Err(source) => {
                note_failure(run, migration, database, &mut target, &source).await;
                if seen.states.is_empty() && self.count == 0 && source.is_there_already() {
                    place += ", where none of these scripts is noted as done. If what they make is there already, say \
                              up to which one: `sequor migrate adopt DIR --up-to SCRIPT`";
                }
                Err(source).context(|| place)
            }
        }
    }
}

async fn note_done(
    run: &mut Run,
    script: &str,
    database: &Identity,
    settled: Option<String>,
    took: Duration,
) -> Result<(), Failure> {
    let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    output::tell(&format!("{script}  {}  done in {took_ms} ms\n", database.address))?;
    let (script, database) = (script.to_owned(), database.to_string());
    if let Some(found) = settled {
        run.note(MigrationEvent::Settled { script: script.clone(), database: database.clone(), found })
            .await?;
    }
    Ok(run.note(MigrationEvent::Done { script, database, took_ms }).await?)
}

/// What was refused as a whole may be mended. Who was replaced has nothing to say.
async fn note_failure(
    run: &mut Run,
    migration: &Migration,
    database: &Identity,
    target: &mut Target,
    error: &TargetError,
) {
    let is_refused = matches!(
        error,
        TargetError::Sql(_)
            | TargetError::NoUndo(_)
            | TargetError::ChangedHalfWay
            | TargetError::Database(DatabaseError::Refused(_) | DatabaseError::Locked(_))
    );
    let later = target.states().await.map(|mut states| states.remove(&migration.script.name));
    let is_open = matches!(&later, Ok(Some(later)) if later.is_open);
    let may_change = is_refused && !is_open;
    let _replaced = run.fail(migration, database, error.to_string(), may_change).await;
    if may_change && later.is_ok_and(|later| later.is_none_or(|later| later.parts == 0)) {
        // So it can be withdrawn.
        let _replaced = run.undo(migration, database, "nothing of it is left in the database").await;
    }
}

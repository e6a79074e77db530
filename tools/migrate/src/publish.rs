//! `sequor migrate publish`: how the scripts of a folder get into the log.
//!
//! Anybody adds scripts at any time. Only the runner withdraws or replaces one: so nobody takes a script away that
//! another one is about to run.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use clap::ValueHint;
use sequor_client::KvError;
use sequor_jobs::{Identity, Migration, Migrator, MigratorError, Run, Script};

use sequor_cli_common::{global::Global, exit::{Exit, Failure, Verdict}, terminal::output};

use crate::{known, options::Which, scripts, turn::lead};
use sequor_cli_common::{program::print_progress, remote::connected};

/// How long others wait if this command dies while it is the runner.
const TTL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct PublishArgs {
    /// The folder: files such as 0001_create_orders.sql.
    #[arg(value_hint = ValueHint::DirPath)]
    folder: PathBuf,
    #[command(flatten)]
    which: Which,
    /// Write the order that the scripts have in the log into the folder, for git: whoever begins with a new --name
    /// has the same.
    #[arg(long)]
    save_order: bool,
    /// A script that has the text or the number of one whose file is gone is another one.
    #[arg(long)]
    ignore_history: bool,
}

pub(crate) async fn run(args: PublishArgs, global: &Global) -> Result<(), Failure> {
    let folder = scripts::read(&args.folder)?;
    connected(global, async |client| {
        let migrator = Migrator::new(client, &args.which.name);
        let (mut published, mut run) = (migrator.migrations().await?, None);
        let first = Difference::between(&published, &folder);
        if !first.changed.is_empty() || !first.unused(&migrator).await?.is_empty() {
            run = Some(lead(&migrator, TTL).await?);
            published = migrator.migrations().await?;
        }
        let difference = Difference::between(&published, &folder);
        let added = difference.put(&migrator, run.as_ref(), args.ignore_history).await?;
        let changed = difference.changed.len();
        let changed = if changed == 0 { String::new() } else { format!(", {changed} changed") };
        output::print(&format!("{added} of {} scripts are new{changed}\n", folder.len()))?;
        if args.save_order {
            let all = migrator.migrations().await?;
            let names = of_folder(&all, &folder)?.into_iter().map(|migration| &*migration.script.name);
            let path = scripts::save_order(&args.folder, names)?;
            output::print(&format!("their order is in {}\n", path.display()))?;
        }
        Ok(())
    })
    .await
}

/// The scripts of a folder, in the order of the log.
///
/// # Errors
/// If one of them is not published as it is in the folder.
pub(crate) fn of_folder<'a>(
    published: &'a [Migration],
    folder: &[Script],
) -> Result<Vec<&'a Migration>, Failure> {
    let Difference { new, changed, .. } = Difference::to_run(published, folder);
    if let Some(Script { name, .. }) = new.first().or(changed.first()) {
        let text = format!("somebody has withdrawn or replaced {name} just now: run this command again");
        return Err(Exit::Precondition.because(text));
    }
    let names: BTreeSet<_> = folder.iter().map(|script| &script.name).collect();
    Ok(published.iter().filter(|migration| names.contains(&migration.script.name)).collect())
}

/// Whether a script is published, and with another way back.
pub(crate) fn has_other_way_back(published: &[Migration], script: &Script) -> bool {
    let known = published.iter().map(|known| &known.script).find(|known| known.name == script.name);
    known.is_some_and(|known| {
        known.down.is_some() && known.down != script.down && known.digest() == script.digest()
    })
}

/// In what a folder differs from the published scripts.
#[derive(Debug)]
pub(crate) struct Difference<'a> {
    /// These are not published.
    pub(crate) new: Vec<&'a Script>,
    /// These are published with another text.
    pub(crate) changed: Vec<&'a Script>,
    /// These have no file.
    pub(crate) gone: Vec<&'a Migration>,
}

impl<'a> Difference<'a> {
    pub(crate) fn between(published: &'a [Migration], folder: &'a [Script]) -> Self {
        let mut gone: BTreeMap<_, _> = published.iter().map(|known| (&known.script.name, known)).collect();
        let (mut new, mut changed) = (Vec::new(), Vec::new());
        for script in folder {
            match gone.remove(&script.name) {
                None => new.push(script),
                Some(known) if known.script != *script => changed.push(script),
                Some(_) => {}
            }
        }
        Self { new, changed, gone: gone.into_values().collect() }
    }

    /// The same for a command that runs the scripts. It leaves a published way back as it is: every old version of a
    /// program runs it, too, and would put back a way back that somebody has mended.
    pub(crate) fn to_run(published: &'a [Migration], folder: &'a [Script]) -> Self {
        let mut difference = Self::between(published, folder);
        difference.changed.retain(|script| !has_other_way_back(published, script));
        difference
    }

    /// Whether each script of the folder is published as it is.
    pub(crate) fn is_published(&self) -> bool {
        self.new.is_empty() && self.changed.is_empty()
    }

    /// The ranks of those that have no file, and of which no database has anything.
    ///
    /// # Errors
    /// [`KvError`].
    pub(crate) async fn unused(&self, migrator: &Migrator) -> Result<BTreeSet<u64>, KvError> {
        if self.gone.is_empty() {
            return Ok(BTreeSet::new());
        }
        let used = migrator.ranks(None).await?;
        Ok(self.gone.iter().map(|gone| gone.rank).filter(|rank| !used.contains(rank)).collect())
    }

    /// Publishes the scripts of the folder, unless one of them may be an old one with another name. With a runner,
    /// those whose file is gone are withdrawn if they are done nowhere. How many are new.
    ///
    /// # Errors
    /// [`LogError`].
    pub(crate) async fn put(
        &self,
        migrator: &Migrator,
        run: Option<&Run>,
        ignores_history: bool,
    ) -> Result<usize, LogError> {
        if !ignores_history {
            self.check_names(migrator).await?;
        }
        // They go first: whoever is killed here leaves no script under two names.
        if let Some(run) = run.filter(|_| !self.gone.is_empty()) {
            for name in run.withdraw(&self.gone).await.map_err(told)? {
                print_progress(&format!(
                    "{name} is withdrawn and will not run: it is done nowhere, and this folder has no file for it. If \
                     it is missing by mistake, publish a folder that has it"
                ));
            }
        }
        if self.is_published() {
            return Ok(0);
        }
        let scripts: Vec<_> = self.changed.iter().chain(&self.new).copied().cloned().collect();
        let added = migrator.publish(&scripts).await.map_err(told)?;
        for Script { name, .. } in &self.changed {
            print_progress(&format!("{name} has changed: the text of this folder replaces the one that was published"));
        }
        Ok(added)
    }

    /// Looks for files that have the text, or the number, of a published one that is gone.
    ///
    /// # Errors
    /// [`LogError::Renamed`] or [`LogError::SameNumber`]: they would be run again. One that is done nowhere would not.
    pub(crate) async fn check_names(&self, migrator: &Migrator) -> Result<(), LogError> {
        if self.new.is_empty() {
            return Ok(());
        }
        let unused = self.unused(migrator).await.map_err(|error| told(error.into()))?;
        let gone = self.gone.iter().filter(|gone| !unused.contains(&gone.rank)).map(|gone| &gone.script);
        let texts: BTreeMap<_, _> = gone.clone().map(|old| (old.digest(), &old.name)).collect();
        let numbers: BTreeMap<_, _> = gone.map(|old| (scripts::version(&old.name), &old.name)).collect();
        for new in &self.new {
            if let Some(old) = texts.get(&new.digest()) {
                return Err(LogError::Renamed { old: (*old).clone(), new: new.name.clone() });
            }
            if let Some(old) = numbers.get(&scripts::version(&new.name)) {
                return Err(LogError::SameNumber { old: (*old).clone(), new: new.name.clone() });
            }
        }
        Ok(())
    }
}

/// Why the log does not take or give migrations.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    /// A script has changed.
    #[error(
        "{name} was changed after it had been run in {}. Put it back, and write what is new into another script. Or, \
         if that database is gone or was made anew, say so under the same --name: `sequor migrate forget {}`\n{difference}",
        known::names(.databases),
        known::numbers(.databases)
    )]
    Changed { name: String, databases: Vec<Identity>, difference: String },
    /// A script has another name.
    #[error(
        "{new} has the text of {old}, whose file is gone: under another name it would be run again. Give the file its \
         old name back. If it is another script, add --ignore-history"
    )]
    Renamed { old: String, new: String },
    /// Two people have taken one number, or a script has another name and another text.
    #[error(
        "two scripts have the same number: {old}, which has run and has no file in this folder, and {new}. Give {new} \
         the next free number. If it is {old} itself, give it the old name back. If both are right, add \
         --ignore-history"
    )]
    SameNumber { old: String, new: String },
    /// Anything else.
    #[error(transparent)]
    Other(MigratorError),
}

impl Verdict for LogError {
    fn exit(&self) -> Exit {
        match self {
            Self::Changed { .. } | Self::Renamed { .. } | Self::SameNumber { .. } => Exit::Precondition,
            Self::Other(error) => error.exit(),
        }
    }
}

/// What the log refuses, with the difference if a script has changed.
fn told(error: MigratorError) -> LogError {
    match error {
        MigratorError::Changed { published, changed, databases } => {
            let difference = difference(&published.up, &changed.up);
            LogError::Changed { name: published.name, databases, difference }
        }
        other => LogError::Other(other),
    }
}

/// The lines in which two texts differ, from the first to the last of them.
fn difference(before: &str, after: &str) -> String {
    let (before, after): (Vec<_>, Vec<_>) = (before.lines().collect(), after.lines().collect());
    let same = |(one, other): &(&&str, &&str)| one.trim_end() == other.trim_end();
    let first = before.iter().zip(&after).take_while(same).count();
    let last = before[first..].iter().rev().zip(after[first..].iter().rev()).take_while(same).count();
    let marked = |mark: &str, lines: &[&str]| {
        lines[first..lines.len() - last].iter().map(|line| format!("  {mark} {line}\n")).collect::<String>()
    };
    marked("-", &before) + &marked("+", &after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_has_the_lines_that_differ() {
        assert_eq!(difference("a\nb\nc\n", "a\nB\nc\n"), "  - b\n  + B\n");
        assert_eq!(difference("a\n", "a\nb"), "  + b\n");
        assert_eq!(difference("a \r\n", "a"), "");
    }
}

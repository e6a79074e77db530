//! What the log knows of a database. The database is right: a runner that takes it over makes the log agree.
//!
//! The two can differ because a runner was killed between its two notes, because the cluster was restored from a
//! backup, or because the database is a copy and so is new to the log.

use std::collections::{BTreeMap, BTreeSet};

use sequor_jobs::{Identity, Migration, Migrator, MigratorError, Run};

use sequor_cli_common::exit::{Exit, Failure};

use crate::{database::Address, options::Where, scripts::Wishes, target_database::{State, Target}};
use sequor_cli_common::{program::print_progress, slow::patiently};

/// What a database has said of itself.
#[derive(Debug)]
pub(crate) struct Seen {
    pub(crate) identity: Identity,
    pub(crate) states: BTreeMap<String, State>,
}

impl Seen {
    /// Whether this very script is done there.
    pub(crate) fn has_done(&self, migration: &Migration) -> bool {
        let state = self.states.get(&migration.script.name);
        state.is_some_and(|state| state.is_done && state.digest == migration.script.digest())
    }

    /// The name under which a script with this very text is done there, if no published script has that name.
    pub(crate) fn former_name(&self, migration: &Migration, published: &[Migration]) -> Option<&String> {
        let digest = migration.script.digest();
        let mut same = self.states.iter().filter(|(_, state)| state.digest == digest).map(|(name, _)| name);
        same.find(|name| published.iter().all(|other| other.script.name != **name))
    }

    /// Refuses a script that is done there with another text.
    ///
    /// # Errors
    /// If it is.
    pub(crate) fn check_text(&self, migration: &Migration) -> Result<(), Failure> {
        let (script, database) = (&migration.script.name, &self.identity.address);
        if self.states.get(script).is_some_and(|state| state.is_done) && !self.has_done(migration) {
            return Err(Exit::Precondition.because(format!(
                "{script} is not the script that was run in {database}: this database has an older text of it, perhaps \
                 from a backup. Nothing was done there. Use a database that has the present text, or none of this script"
            )));
        }
        Ok(())
    }

    /// Whether a script is done there, and is not among the `ranks` that the log has for this database.
    pub(crate) fn is_news(&self, migration: &Migration, ranks: &BTreeSet<u64>) -> bool {
        !ranks.contains(&migration.rank) && self.has_done(migration)
    }

    /// Whether a script is among them, and the database has nothing of it.
    pub(crate) fn has_lost(&self, migration: &Migration, ranks: &BTreeSet<u64>) -> bool {
        ranks.contains(&migration.rank) && !self.states.contains_key(&migration.script.name)
    }

    /// Has the log say of these scripts what the database says. Which of them can change depends on that, and which
    /// versions of the program can start.
    ///
    /// # Errors
    /// If another runner has taken over.
    pub(crate) async fn tell(
        &self,
        migrator: &Migrator,
        run: &mut Run,
        published: &[Migration],
    ) -> Result<(), MigratorError> {
        let ranks = migrator.ranks(Some(&self.identity)).await?;
        for migration in published {
            if self.is_news(migration, &ranks) {
                let least = Wishes::of(&migration.script.up).least;
                run.adopt(migration, &self.identity, "the database", least).await?;
            } else if self.has_lost(migration, &ranks) {
                run.undo(migration, &self.identity, "not done here: the database does not know it").await?;
            }
        }
        Ok(())
    }
}

impl Where {
    /// Takes a database over from the runner before, and has the log agree with it about the `published` scripts.
    ///
    /// # Errors
    /// If the database or the cluster refuses it.
    pub(crate) async fn take_over(
        &self,
        address: &Address,
        migrator: &Migrator,
        run: &mut Run,
        published: &[Migration],
    ) -> Result<(Target, Seen), Failure> {
        let known = migrator.databases().await?;
        let taking = Target::take_over(address, migrator.name(), run, self.from_another_cluster, &known);
        let (mut target, identity) = patiently(&address.shown(), Box::pin(taking)).await?;
        if known.iter().all(|(known, _)| known.id != identity.id) {
            let same = known.iter().filter(|(known, _)| known.address == identity.address);
            if let Some((before, _)) = same.max_by_key(|(_, token)| *token) {
                print_progress(&format!(
                    "{} is another database than the one that had this address before. The log keeps what was done \
                     there. If that one is gone, say so under the same --name: `sequor migrate forget {}`",
                    identity.address,
                    before.number()
                ));
            }
        }
        run.meet(&identity).await?;
        let seen = Seen { identity, states: target.states().await? };
        seen.tell(migrator, run, published).await?;
        Ok((target, seen))
    }
}

/// What is done in a database. It changes nothing there.
///
/// # Errors
/// If nothing is: the address may be wrong.
pub(crate) async fn look(address: &Address, name: &str) -> Result<BTreeMap<String, State>, Failure> {
    let states = Target::look(address, name).await?.states().await?;
    if states.is_empty() {
        return Err(Exit::Precondition.because(format!(
            "nothing of {name} is done in {}: look whether --name and --database are right",
            address.shown()
        )));
    }
    Ok(states)
}

/// Databases, for people.
pub(crate) fn names(databases: &[Identity]) -> String {
    databases.iter().map(Identity::to_string).collect::<Vec<_>>().join(", ")
}

/// The same, for `sequor migrate forget`.
pub(crate) fn numbers(databases: &[Identity]) -> String {
    databases.iter().map(Identity::number).collect::<Vec<_>>().join(" ")
}

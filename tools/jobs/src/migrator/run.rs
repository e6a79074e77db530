//! The one that runs migrations. What it notes is refused when another one has taken over.

use sequor_client::{
    CallError, Compare, Keys, Lock, LockError, Relation, Step, Transaction,
    protocol::{ClusterId, Token},
};

use super::{Identity, Migration, MigrationEvent, Migrator, MigratorError, behind};
use sequor_client::steps::ledger::Ledger;

/// The one that runs migrations now: [`Migrator::run`].
#[derive(Debug)]
pub struct Run {
    pub(super) migrator: Migrator,
    pub(super) earlier_clusters: Vec<ClusterId>,
    pub(super) lock: Lock,
    pub(super) ledger: Ledger,
    pub(super) runner: String,
}

impl Run {
    /// What the databases have to compare: higher than that of each runner before of the same [`Run::cluster`].
    #[must_use]
    pub fn token(&self) -> Token {
        self.lock.token()
    }

    /// The cluster that has given out the token. Those of two clusters cannot be compared.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.migrator.client.config().cluster
    }

    /// The clusters from whose backups this one was restored. It goes on where they were: each of their runners counts
    /// as an earlier one.
    #[must_use]
    pub fn earlier_clusters(&self) -> &[ClusterId] {
        &self.earlier_clusters
    }

    /// Waits until somebody else may run them.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.lock.lost()
    }

    /// Notes that this runner has taken a database over, and by which address.
    ///
    /// # Errors
    ///
    /// As of [`Run::note`].
    pub async fn meet(&self, database: &Identity) -> Result<(), MigratorError> {
        self.write(self.met(database)).await
    }

    fn met(&self, database: &Identity) -> Step {
        let value =
            postcard::to_stdvec(&(&database.address, self.token().0)).expect("it has a postcard form");
        Step::put(self.migrator.database(database), value)
    }

    /// Notes that a database is gone, and `how` that is known. Gives the scripts that it had.
    ///
    /// # Errors
    ///
    /// As of [`Run::note`]; some of its scripts may be forgotten then.
    pub async fn forget(&mut self, database: &Identity, how: &str) -> Result<Vec<Migration>, MigratorError> {
        let (mut there, ranks) =
            (self.migrator.migrations().await?, self.migrator.ranks(Some(database)).await?);
        there.retain(|migration| ranks.contains(&migration.rank));
        for migration in &there {
            self.undo(migration, database, how).await?;
        }
        self.write(Step::delete(Keys::One(self.migrator.database(database)))).await?;
        Ok(there)
    }

    /// Withdraws those of these scripts of which no database has anything: they never run, unless somebody publishes
    /// them again. Their names.
    ///
    /// # Errors
    ///
    /// As of [`Run::note`]; some may be withdrawn then.
    pub async fn withdraw(&self, migrations: &[&Migration]) -> Result<Vec<String>, MigratorError> {
        let (used, mut withdrawn) = (self.migrator.ranks(None).await?, Vec::new());
        for Migration { rank, script, .. } in migrations.iter().filter(|it| !used.contains(&it.rank)) {
            let key = self.migrator.script(*rank);
            self.write(Step::delete(Keys::between(key.clone(), behind(&key)))).await?;
            withdrawn.push(script.name.clone());
        }
        Ok(withdrawn)
    }

    /// Writes something, if this is still the one that runs them.
    async fn write(&self, step: Step) -> Result<(), MigratorError> {
        let done = self.lock.kv().transact(self.lock.transaction().then(step)).await?;
        done.unmet.map_or(Ok(()), |_| Err(LockError::Lost.into()))
    }

    /// Notes that a script is begun. From now on it does not change. With `least`, only if no older version of the
    /// program runs; and from then on none can start.
    ///
    /// # Errors
    ///
    /// [`MigratorError::OldVersion`]; [`MigratorError::Republished`]; [`MigratorError::Lock`] if somebody else runs the
    /// migrations now. Nothing is noted then.
    pub async fn begin(
        &mut self,
        migration: &Migration,
        database: &Identity,
        least: Option<u64>,
    ) -> Result<(), MigratorError> {
        let migrator = &self.migrator;
        let same = Compare::Modified(
            Keys::One(migrator.script(migration.rank)),
            Relation::Equal,
            migration.revision,
        );
        let begun = self.has(migration, database, least);
        let (script, database) = (migration.script.name.clone(), database.to_string());
        let event = MigrationEvent::Begun { script, database, runner: self.runner.clone() };
        let more = |note: Transaction| {
            let nobody = least.map(|least| migrator.nobody_below(least));
            let note = nobody.into_iter().fold(note.when(same.clone()), Transaction::when);
            begun.iter().cloned().fold(note, Transaction::then)
        };
        match self.ledger.note(&self.lock, &event, more).await? {
            None => Ok(()),
            Some(0) => Err(MigratorError::Republished),
            Some(_) => {
                let version = migrator.versions().await?.first().map_or(0, |(version, _)| *version);
                Err(MigratorError::OldVersion { version, least: least.unwrap_or_default() })
            }
        }
    }

    /// Says that a database has a script: it does not change, and no version starts that is older than `least`.
    fn has(&self, migration: &Migration, database: &Identity, least: Option<u64>) -> Vec<Step> {
        let (migrator, rank) = (&self.migrator, migration.rank);
        let marks = [migrator.place(rank, database), migrator.begun_at(rank, database)];
        let needs = least.map(|least| Step::put(migrator.needs(rank, database), least.to_string()));
        marks.into_iter().map(|key| Step::put(key, "")).chain(needs).chain([self.met(database)]).collect()
    }

    /// Notes that a script has failed. If what was not done of it `may_change`, and it is not done in any other
    /// database, it can be published in another form.
    ///
    /// # Errors
    ///
    /// As of [`Run::note`].
    pub async fn fail(
        &mut self,
        migration: &Migration,
        database: &Identity,
        reason: String,
        may_change: bool,
    ) -> Result<(), MigratorError> {
        let script = migration.script.name.clone();
        let event = MigrationEvent::Failed { script, database: database.to_string(), reason };
        self.stop(migration, database, &event, may_change).await
    }

    /// Notes what was found out about a statement whose end nobody has seen. `may_change` is that of [`Run::fail`].
    ///
    /// # Errors
    ///
    /// As of [`Run::note`].
    pub async fn settle(
        &mut self,
        migration: &Migration,
        database: &Identity,
        found: String,
        may_change: bool,
    ) -> Result<(), MigratorError> {
        let script = migration.script.name.clone();
        let event = MigrationEvent::Settled { script, database: database.to_string(), found };
        self.stop(migration, database, &event, may_change).await
    }

    async fn stop(
        &mut self,
        migration: &Migration,
        database: &Identity,
        event: &MigrationEvent,
        may_change: bool,
    ) -> Result<(), MigratorError> {
        let free = Step::delete(Keys::One(self.migrator.begun_at(migration.rank, database)));
        self.note_with(event, may_change.then_some(free).as_slice()).await
    }

    /// Notes that a script was done before, by somebody else. From now on it does not change, and with `least`, no
    /// older version of the program can start.
    ///
    /// # Errors
    ///
    /// As of [`Run::note`].
    pub async fn adopt(
        &mut self,
        migration: &Migration,
        database: &Identity,
        source: &str,
        least: Option<u64>,
    ) -> Result<(), MigratorError> {
        let (script, source) = (migration.script.name.clone(), source.to_owned());
        let event = MigrationEvent::Adopted { script, database: database.to_string(), source };
        self.note_with(&event, &self.has(migration, database, least)).await
    }

    /// Notes that a script is not done any more in a database, and `how` that came. If it is done in no other, it may
    /// change again. The oldest version of the program that may start is then the one that the scripts need which are
    /// still done somewhere.
    ///
    /// # Errors
    ///
    /// As of [`Run::note`].
    pub async fn undo(
        &mut self,
        migration: &Migration,
        database: &Identity,
        how: &str,
    ) -> Result<(), MigratorError> {
        let (migrator, rank) = (&self.migrator, migration.rank);
        let keys = [
            migrator.place(rank, database),
            migrator.begun_at(rank, database),
            migrator.needs(rank, database),
        ];
        let (script, database) = (migration.script.name.clone(), database.to_string());
        let event = MigrationEvent::Undone { script, database, how: how.to_owned() };
        self.note_with(&event, &keys.map(|key| Step::delete(Keys::One(key)))).await
    }

    /// Notes what happened.
    ///
    /// # Errors
    ///
    /// [`MigratorError::Lock`] if somebody else runs the migrations now: nothing is noted then.
    pub async fn note(&mut self, event: MigrationEvent) -> Result<(), MigratorError> {
        self.note_with(&event, &[]).await
    }

    async fn note_with(&mut self, event: &MigrationEvent, steps: &[Step]) -> Result<(), MigratorError> {
        self.ledger
            .note(&self.lock, event, |note| steps.iter().cloned().fold(note, Transaction::then))
            .await?;
        Ok(())
    }

    /// Lets the next one run them.
    ///
    /// # Errors
    ///
    /// [`CallError`]; it can when the lease has ended then.
    pub async fn end(self) -> Result<(), CallError> {
        self.lock.release().await
    }
}

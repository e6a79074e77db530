//! The migration runner. Its writes are fenced: the brokers reject them once another runner holds the lock.

use sequor_client::{
    CallError, Compare, CompareOp, KeyRange, Lock, LockError, Op, Transaction,
    protocol::{ClusterId, Token},
    stored::StoredValue as _,
};

use super::{
    Migration, MigrationEvent, Migrator, MigratorError, RegisteredDatabase,
    event_log::EventWriter,
    key_after_chunks,
    keys::{MinVersion, StoredDatabase},
};

/// The holder of the migration lock, which records the progress of migrations. Created by [`Migrator::acquire_runner`].
#[derive(Debug)]
pub struct MigrationRunner {
    pub(super) migrator: Migrator,
    pub(super) restored_from_clusters: Vec<ClusterId>,
    pub(super) lock: Lock,
    pub(super) event_writer: EventWriter,
    pub(super) runner_name: String,
}

impl MigrationRunner {
    /// Returns the fencing token for the databases to check. It is higher than the token of every earlier runner in the
    /// same [`MigrationRunner::cluster_id`].
    #[must_use]
    pub fn fencing_token(&self) -> Token {
        self.lock.token()
    }

    /// Returns the cluster that issued the fencing token. Tokens of different clusters are not comparable.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.migrator.client.config().cluster
    }

    /// Returns the clusters from whose backups this cluster was restored. All their runners count as earlier than this
    /// runner.
    #[must_use]
    pub fn restored_from_clusters(&self) -> &[ClusterId] {
        &self.restored_from_clusters
    }

    /// Completes when the lock is lost, after which another runner may take over.
    pub fn lock_lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.lock.lost()
    }

    /// Records that this runner has taken over `database`, with its address and the fencing token.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`MigrationRunner::record_event`].
    pub async fn register_database(&self, database: &RegisteredDatabase) -> Result<(), MigratorError> {
        self.write_fenced(self.register_database_op(database)).await
    }

    fn register_database_op(&self, database: &RegisteredDatabase) -> Op {
        let value =
            StoredDatabase { address: database.address.clone(), runner_token: self.fencing_token() }.encode();
        Op::put(self.migrator.database_key(database), value)
    }

    /// Unregisters a database that no longer exists, and records its scripts as reverted, with the given `reason`.
    /// Returns the scripts that were applied to it.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`MigrationRunner::record_event`]. After an error, some scripts may already
    /// be recorded as reverted.
    pub async fn unregister_database(
        &mut self,
        database: &RegisteredDatabase,
        reason: &str,
    ) -> Result<Vec<Migration>, MigratorError> {
        let mut applied = self.migrator.migrations().await?;
        let ranks = self.migrator.started_script_ranks(Some(database)).await?;
        applied.retain(|migration| ranks.contains(&migration.rank));
        for migration in &applied {
            self.record_script_reverted(migration, database, reason).await?;
        }
        self.write_fenced(Op::delete(KeyRange::One(self.migrator.database_key(database)))).await?;
        Ok(applied)
    }

    /// Withdraws those of `migrations` that are not started in any database, and returns their names. A withdrawn
    /// script never runs unless it is published again.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`MigrationRunner::record_event`]. After an error, some scripts may already
    /// be withdrawn.
    pub async fn unpublish_unstarted_scripts(
        &self,
        migrations: &[&Migration],
    ) -> Result<Vec<String>, MigratorError> {
        let used = self.migrator.started_script_ranks(None).await?;
        let mut withdrawn = Vec::new();
        for Migration { rank, script, .. } in migrations.iter().filter(|it| !used.contains(&it.rank)) {
            let key = self.migrator.script_key(*rank);
            self.write_fenced(Op::delete(KeyRange::between(key.clone(), key_after_chunks(&key)))).await?;
            withdrawn.push(script.name.clone());
        }
        Ok(withdrawn)
    }

    /// Applies one op, provided that this runner still holds the lock.
    async fn write_fenced(&self, op: Op) -> Result<(), MigratorError> {
        let done = self.lock.kv().transact(self.lock.transaction().then(op)).await?;
        done.failed_compare.map_or(Ok(()), |_| Err(LockError::Lost.into()))
    }

    /// Records that a script was started, which makes it immutable. If `min_version` is given, requires that no older
    /// application version is running, and prevents older versions from starting.
    ///
    /// # Errors
    ///
    /// Returns [`MigratorError::OldVersionRunning`] if an older version is running, [`MigratorError::Republished`] if
    /// the script changed after it was read, and [`MigratorError::Lock`] if the lock was lost. Nothing is recorded in
    /// these cases.
    pub async fn record_script_started(
        &mut self,
        migration: &Migration,
        database: &RegisteredDatabase,
        min_version: Option<u64>,
    ) -> Result<(), MigratorError> {
        let migrator = &self.migrator;
        let same = Compare::Modified(
            KeyRange::One(migrator.script_key(migration.rank)),
            CompareOp::Equal,
            migration.revision,
        );
        let start_ops = self.mark_started_ops(migration, database, min_version);
        let script = migration.script.name.clone();
        let database = database.to_string();
        let event = MigrationEvent::Started { script, database, runner: self.runner_name.clone() };
        let extend = |note: Transaction| {
            let no_older_version =
                min_version.map(|min_version| migrator.no_older_version_compare(min_version));
            let note = no_older_version.into_iter().fold(note.when(same.clone()), Transaction::when);
            start_ops.iter().cloned().fold(note, Transaction::then)
        };

        match self.event_writer.append(&self.lock, &event, extend).await? {
            None => Ok(()),
            Some(0) => Err(MigratorError::Republished),
            Some(_) => {
                let version =
                    migrator.instance_counts_by_version().await?.first().map_or(0, |(version, _)| *version);
                Err(MigratorError::OldVersionRunning {
                    version,
                    min_version: min_version.unwrap_or_default(),
                })
            }
        }
    }

    /// Returns the ops that mark a script as started in `database`: it becomes immutable, and versions older than
    /// `min_version` cannot start.
    fn mark_started_ops(
        &self,
        migration: &Migration,
        database: &RegisteredDatabase,
        min_version: Option<u64>,
    ) -> Vec<Op> {
        let migrator = &self.migrator;
        let rank = migration.rank;
        let marks =
            [migrator.script_applied_key(rank, database), migrator.script_started_key(rank, database)];
        let needs = min_version.map(|min_version| {
            Op::put(migrator.min_app_version_key(rank, database), MinVersion(min_version).encode())
        });
        marks
            .into_iter()
            .map(|key| Op::put(key, ""))
            .chain(needs)
            .chain([self.register_database_op(database)])
            .collect()
    }

    /// Records that a script failed. If `may_change` is true, a corrected version can be published, unless the script
    /// is applied to another database.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`MigrationRunner::record_event`].
    pub async fn record_script_failed(
        &mut self,
        migration: &Migration,
        database: &RegisteredDatabase,
        reason: String,
        may_change: bool,
    ) -> Result<(), MigratorError> {
        let script = migration.script.name.clone();
        let event = MigrationEvent::Failed { script, database: database.to_string(), reason };
        self.record_script_stopped(migration, database, &event, may_change).await
    }

    /// Records whether an interrupted statement, whose outcome was unknown, turned out to be applied. `may_change` is
    /// as in [`MigrationRunner::record_script_failed`].
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`MigrationRunner::record_event`].
    pub async fn record_in_doubt_resolution(
        &mut self,
        migration: &Migration,
        database: &RegisteredDatabase,
        finding: String,
        may_change: bool,
    ) -> Result<(), MigratorError> {
        let script = migration.script.name.clone();
        let event = MigrationEvent::Resolved { script, database: database.to_string(), finding };
        self.record_script_stopped(migration, database, &event, may_change).await
    }

    async fn record_script_stopped(
        &mut self,
        migration: &Migration,
        database: &RegisteredDatabase,
        event: &MigrationEvent,
        may_change: bool,
    ) -> Result<(), MigratorError> {
        let free = Op::delete(KeyRange::One(self.migrator.script_started_key(migration.rank, database)));
        self.record_event_with_ops(event, may_change.then_some(free).as_slice()).await
    }

    /// Records that a script was already applied by other means, which makes it immutable. If `min_version` is given,
    /// older application versions can no longer start.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`MigrationRunner::record_event`].
    pub async fn record_applied_externally(
        &mut self,
        migration: &Migration,
        database: &RegisteredDatabase,
        source: &str,
        min_version: Option<u64>,
    ) -> Result<(), MigratorError> {
        let script = migration.script.name.clone();
        let source = source.to_owned();
        let event = MigrationEvent::Adopted { script, database: database.to_string(), source };
        self.record_event_with_ops(&event, &self.mark_started_ops(migration, database, min_version)).await
    }

    /// Records that a script is no longer applied to `database`, and why. The script becomes mutable again unless it is
    /// applied to another database. The minimum application version falls back to what the remaining applied scripts
    /// require.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`MigrationRunner::record_event`].
    pub async fn record_script_reverted(
        &mut self,
        migration: &Migration,
        database: &RegisteredDatabase,
        reason: &str,
    ) -> Result<(), MigratorError> {
        let migrator = &self.migrator;
        let rank = migration.rank;
        let keys = [
            migrator.script_applied_key(rank, database),
            migrator.script_started_key(rank, database),
            migrator.min_app_version_key(rank, database),
        ];
        let script = migration.script.name.clone();
        let database = database.to_string();
        let event = MigrationEvent::Undone { script, database, reason: reason.to_owned() };
        self.record_event_with_ops(&event, &keys.map(|key| Op::delete(KeyRange::One(key)))).await
    }

    /// Records a migration event.
    ///
    /// # Errors
    ///
    /// Returns [`MigratorError::Lock`] if the lock was lost, in which case nothing is recorded, or if the write fails.
    pub async fn record_event(&mut self, event: MigrationEvent) -> Result<(), MigratorError> {
        self.record_event_with_ops(&event, &[]).await
    }

    async fn record_event_with_ops(
        &mut self,
        event: &MigrationEvent,
        ops: &[Op],
    ) -> Result<(), MigratorError> {
        self.event_writer
            .append(&self.lock, event, |note| ops.iter().cloned().fold(note, Transaction::then))
            .await?;
        Ok(())
    }

    /// Releases the migration lock.
    ///
    /// # Errors
    ///
    /// Returns [`CallError`] if the request fails. The lock is then released when its lease expires.
    pub async fn release_lock(self) -> Result<(), CallError> {
        self.lock.release().await
    }
}

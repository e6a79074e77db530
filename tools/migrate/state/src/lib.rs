//! Schema migrations: scripts that are applied in the same order to all databases, by one runner at a time.
//!
//! The cluster stores the scripts and their order. Each database is the source of truth for what was applied to it: the
//! runner records that in the script's own transaction, together with its fencing token, so a superseded runner cannot
//! commit (Kleppmann, "Designing Data-Intensive Applications", chapter 8).
//!
//! | file | contents |
//! |---|---|
//! | `event_log.rs` | the history of a migration set |
//! | `keys.rs` | the kinds of keys |
//! | `script.rs` | scripts and migration events |
//! | `database_registry.rs` | the registered databases, and the scripts applied to each |
//! | `runner.rs` | the runner, which holds the migration lock |
//! | `app_versions.rs` | the application versions that are running, and the minimum version that may start |

mod app_versions;
mod database_registry;
mod event_log;
mod keys;
mod runner;
mod script;

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use sequor_client::{
    CallError, Client, Compare, CompareOp, KeyRange, KeyValue, Kv, KvError, LockError, Op, RangeQuery,
    Transaction,
    protocol::{ClusterId, limits::NAME_BYTES_MAX},
    stored::{Counter, DecodeError, StoredValue as _, is_valid_object_name},
};
use sequor_jobs::chunked_value::{self, CHUNKED_VALUE_BYTES_MAX};
use thiserror::Error;

use self::event_log::EventWriter;
use self::keys::{CLUSTERS, ClusterLineage, EVENT, NEXT_RANK, SCRIPT};
pub use self::{
    database_registry::RegisteredDatabase,
    event_log::LoggedEvent,
    keys::{NAMESPACE, STORED_TYPES},
    runner::MigrationRunner,
    script::{Migration, MigrationEvent, MigrationScript, REPEATABLE_PREFIX},
};

/// An error from publishing, starting or recording migrations.
#[derive(Clone, Debug, Error)]
pub enum MigratorError {
    /// The name of the migration set or of a script is empty, too long, or contains control characters.
    #[error(
        "the name of a migration set or script must have 1 to {NAME_BYTES_MAX} bytes and no control characters"
    )]
    InvalidName,
    /// A script was modified after a runner had started to apply it.
    #[error(
        "the migration script {} was changed after it had been run in {}",
        .published.name,
        .databases.iter().map(RegisteredDatabase::to_string).collect::<Vec<_>>().join(", ")
    )]
    Changed {
        /// The published version of the script.
        published: Box<MigrationScript>,
        /// The modified version of the script.
        changed: Box<MigrationScript>,
        /// The databases in which the script was run.
        databases: Vec<RegisteredDatabase>,
    },
    /// A script exceeds the size limit.
    #[error(
        "the script {script} has {bytes} bytes; the limit is {CHUNKED_VALUE_BYTES_MAX}: split it, or load the \
         rows in another way"
    )]
    TooLong {
        /// The name of the script.
        script: String,
        /// The size of the script in bytes, including its down script.
        bytes: usize,
    },
    /// A running instance of the application is older than the script allows.
    #[error(
        "application version {version} is still running, but the script requires all instances to be version \
         {min_version} or newer"
    )]
    OldVersionRunning {
        /// The oldest running version.
        version: u64,
        /// The minimum version that the script allows.
        min_version: u64,
    },
    /// This version of the application is too old to start against the migrated schema.
    #[error(
        "application version {version} is too old for the migrated schema; the minimum version is \
         {min_version}"
    )]
    TooOld {
        /// The version that tried to start.
        version: u64,
        /// The minimum version that may start.
        min_version: u64,
    },
    /// Another client published a different version of the script after the caller read it.
    #[error(
        "another client published a different version of the migration script after it was read: read the \
         script again"
    )]
    Republished,
    /// The migration lock was lost, or could not be acquired.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A request to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// Keys could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// A handle to a named set of migrations, usually those of one application.
///
/// ```no_run
/// use sequor_migrate_state::{RegisteredDatabase, MigrationEvent, Migrator, MigrationScript};
///
/// # fn run(sql: &str, token: u64) -> Result<(), std::io::Error> { Ok(()) }
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let migrator = Migrator::new(&client, "shop");
/// let up = "ALTER TABLE orders ADD COLUMN paid_at timestamptz".to_owned();
/// migrator.publish(&[MigrationScript { name: "0007_paid_at".into(), up, down: None }]).await?;
///
/// let database = RegisteredDatabase { id: 0x5f3a, address: "db/orders".into() }; // store a random ID in the database
/// let mut runner = migrator.acquire_runner("host-7", std::time::Duration::from_secs(10)).await?;
/// for migration in migrator.migrations().await? {
///     let script = migration.script.name.clone();
///     runner.record_script_started(&migration, &database, None).await?;
///     run(&migration.script.up, runner.fencing_token().0)?; // in a transaction that checks and stores the token
///     runner.record_event(MigrationEvent::Done { script, database: database.to_string(), took_ms: 0 }).await?;
/// }
/// runner.release_lock().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Migrator {
    client: Client,
    name: String,
}

impl Migrator {
    /// Creates a handle to the migration set `name`. Whitespace around the name is ignored.
    #[must_use]
    pub fn new(client: &Client, name: impl Into<String>) -> Self {
        Self { client: client.clone(), name: name.into().trim_ascii().to_owned() }
    }

    /// Returns the sorted names of the migration sets that start with `prefix`, and to which a script was published.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn list_names(client: &Client, prefix: &str) -> Result<Vec<String>, KvError> {
        let counters = RangeQuery::new(NEXT_RANK.range_for_name_prefix(prefix)).keys_only();
        let items = client.kv().all(counters).await?.page.items;
        Ok(items.iter().filter_map(|item| Some(NEXT_RANK.parse(&item.key)?.0.to_owned())).collect())
    }

    /// Returns the name of the migration set.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Publishes `scripts` in the given order, after the existing ones, and returns the number added. Identical scripts
    /// keep their position. A modified script replaces its published version if no runner has started it, or if it is
    /// repeatable. Replacing a script requires the ACL rule `manage migrate NAME`.
    ///
    /// # Errors
    ///
    /// Returns [`MigratorError::Changed`] if a modified script was already started, and [`MigratorError::TooLong`] if a
    /// script exceeds the size limit; in both cases the scripts before it are published. Returns
    /// [`MigratorError::InvalidName`] if a name is invalid.
    pub async fn publish(&self, scripts: &[MigrationScript]) -> Result<usize, MigratorError> {
        if !is_valid_object_name(&self.name)
            || scripts.iter().any(|script| !is_valid_object_name(&script.name))
        {
            return Err(MigratorError::InvalidName);
        }

        let kv = self.client.kv();
        let mut added = 0;
        // Read the script counter before the list of scripts. If the counter is unchanged at commit, the list was
        // complete.
        let mut next = self.read_next_script_rank(&kv).await?;
        let mut published = self.migrations().await?;
        for script in scripts {
            let value = script.encode();
            if value.len() > CHUNKED_VALUE_BYTES_MAX {
                return Err(MigratorError::TooLong { script: script.name.clone(), bytes: value.len() });
            }

            while let Some(ScriptPublishPlan { rank, conditions, script_count_increment }) =
                self.plan_publication(&published, &next, script)
            {
                let put =
                    chunked_value::write_chunks(&kv, &conditions, &self.script_key(rank), &value).await?;
                let done = match put {
                    Some(put) => Some(
                        kv.transact(
                            put.into_iter().chain(script_count_increment).fold(conditions, Transaction::then),
                        )
                        .await?,
                    ),
                    None => None,
                };

                if let Some(done) = done.filter(|done| done.failed_compare.is_none()) {
                    let script = script.clone();
                    let revision = done.revision;
                    let now = Migration { rank, script, revision };
                    match published.iter_mut().find(|existing| existing.rank == rank) {
                        Some(existing) => *existing = now,
                        None => {
                            let key = KeyRange::One(NEXT_RANK.key(&self.name));
                            next = (rank + 1, Compare::Modified(key, CompareOp::Equal, revision));
                            published.push(now);
                            added += 1;
                        }
                    }
                    break;
                }

                // Another client has published a script, or started this one, concurrently.
                next = self.read_next_script_rank(&kv).await?;
                published = self.migrations().await?;

                let existing = published.iter().find(|existing| existing.script.name == script.name);
                if let Some(existing) =
                    existing.filter(|existing| existing.script.digest() != script.digest())
                    && !script.is_repeatable()
                {
                    let databases = self.databases_where_started(existing).await?;
                    if !databases.is_empty() {
                        let published = Box::new(existing.script.clone());
                        let changed = Box::new(script.clone());
                        return Err(MigratorError::Changed { published, changed, databases });
                    }
                }
            }
        }
        Ok(added)
    }

    /// Plans the write that publishes `script`. Returns `None` if it is already published unchanged.
    fn plan_publication(
        &self,
        published: &[Migration],
        next: &(u64, Compare),
        script: &MigrationScript,
    ) -> Option<ScriptPublishPlan> {
        let Some(existing) = published.iter().find(|existing| existing.script.name == script.name) else {
            let (rank, unchanged) = next.clone();
            let script_count_increment = Some(Op::put(NEXT_RANK.key(&self.name), Counter(rank + 1).encode()));
            return Some(ScriptPublishPlan {
                rank,
                conditions: Transaction::new().when(unchanged),
                script_count_increment,
            });
        };

        if existing.script == *script {
            return None;
        }

        let same = Compare::Modified(
            KeyRange::One(self.script_key(existing.rank)),
            CompareOp::Equal,
            existing.revision,
        );
        let mut conditions = Transaction::new().when(same);

        // The down script may change at any time. The up script may change only if no runner has started it.
        if existing.script.digest() != script.digest() && !script.is_repeatable() {
            conditions = conditions.when(Compare::Version(
                KeyRange::prefix(self.script_started_prefix(existing.rank)),
                CompareOp::Equal,
                0,
            ));
        }
        Some(ScriptPublishPlan { rank: existing.rank, conditions, script_count_increment: None })
    }

    /// Returns the published scripts in the order in which they run: as published, and then the repeatable ones.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Decode`] if a script cannot be
    /// decoded.
    pub async fn migrations(&self) -> Result<Vec<Migration>, KvError> {
        let kv = self.client.kv();
        let all = kv.all(RangeQuery::new(SCRIPT.range_for_name(&self.name))).await?;
        let mut names = BTreeSet::new();
        let migration = |(item, value): (KeyValue, Bytes)| {
            let rank = SCRIPT.parse(&item.key).and_then(|(_, suffix)| parse_decimal(suffix));
            let rank = rank.filter(|rank| item.key == self.script_key(*rank));
            let rank = rank.ok_or_else(|| DecodeError::malformed(&item.key))?;
            let script = MigrationScript::from_bytes(&value)
                .map_err(|kind| DecodeError { key: item.key.clone(), kind })?;
            // Otherwise a client that may only publish new scripts could shadow a published one.
            if !names.insert(script.name.clone()) {
                return Err(DecodeError::malformed(&item.key).into());
            }
            Ok(Migration { rank, script, revision: item.modified })
        };
        let values = chunked_value::reassemble(all.page.items)?;
        let mut migrations = values.into_iter().map(migration).collect::<Result<Vec<_>, KvError>>()?;
        migrations.sort_by_cached_key(|migration| migration.script.repeatable_sort_key());
        Ok(migrations)
    }

    /// Returns all migration events, oldest first.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the events cannot be read.
    pub async fn events(&self) -> Result<Vec<LoggedEvent<MigrationEvent>>, KvError> {
        MigrationEventReader { migrator: self.clone(), next_key: EVENT.key(&self.name) }
            .read_new_events()
            .await
    }

    /// Returns a reader for the events that are recorded from now on.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn event_reader(&self) -> Result<MigrationEventReader, KvError> {
        let first = EVENT.key(&self.name);
        let newest = RangeQuery::new(EVENT.range_for_name(&self.name)).descending().keys_only().limit(1);
        let newest = self.client.kv().all(newest).await?.page.items.pop();
        Ok(MigrationEventReader {
            migrator: self.clone(),
            next_key: newest.map_or(first, |item| key_after_chunks(&item.key)),
        })
    }

    /// Returns the name of the runner that holds the migration lock, if any.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn current_runner_name(&self) -> Result<Option<String>, KvError> {
        let holders = self.client.locks().holders(&self.lock_name()).await?;
        Ok(holders.first().map(|holder| String::from_utf8_lossy(&holder.value).into_owned()))
    }

    /// Returns the number of runners that are waiting for the migration lock.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn waiting_runner_count(&self) -> Result<usize, KvError> {
        let all = self.client.locks().entries(&self.lock_name()).await?;
        Ok(all.iter().filter(|claimant| claimant.token.is_none()).count())
    }

    /// Waits for the migration lock and returns the runner. Other clients see `runner_name` as the holder's name. If
    /// the runner sends no keep-alive for `ttl` (500 ms to one hour), the next waiter takes over.
    ///
    /// # Errors
    ///
    /// Returns [`MigratorError::Lock`] if the lock cannot be acquired, and [`MigratorError::Kv`] if the list of cluster
    /// IDs cannot be read or updated.
    pub async fn acquire_runner(
        &self,
        runner_name: impl Into<String>,
        ttl: Duration,
    ) -> Result<MigrationRunner, MigratorError> {
        if !is_valid_object_name(&self.name) {
            return Err(MigratorError::InvalidName);
        }

        let runner_name = runner_name.into();
        let lock = self
            .client
            .lock(self.lock_name())
            .allow_reserved_name()
            .ttl(ttl)
            .value(runner_name.clone())
            .acquire()
            .await?;
        let restored_from_clusters = self.add_cluster_to_lineage(lock.kv()).await?;
        let event_writer = EventWriter::new(EVENT.key(&self.name));
        Ok(MigrationRunner {
            migrator: self.clone(),
            restored_from_clusters,
            lock,
            event_writer,
            runner_name,
        })
    }

    /// Adds this cluster to the lineage of the migration set, and returns the earlier clusters.
    async fn add_cluster_to_lineage(&self, kv: &Kv) -> Result<Vec<ClusterId>, KvError> {
        let own = self.client.config().cluster;
        let stored = kv.get(CLUSTERS.key(&self.name)).await?;
        let ClusterLineage(mut clusters) =
            stored.as_ref().map(ClusterLineage::decode).transpose()?.unwrap_or_default();

        if clusters.pop_if(|newest| *newest == own).is_none() {
            kv.put(CLUSTERS.key(&self.name), ClusterLineage([&clusters[..], &[own]].concat()).encode())
                .await?;
        }
        Ok(clusters)
    }

    /// Returns the rank of the next new script, and a compare that succeeds unless one has been published since.
    async fn read_next_script_rank(&self, kv: &Kv) -> Result<(u64, Compare), KvError> {
        let key = NEXT_RANK.key(&self.name);
        Ok(match kv.get(key.clone()).await? {
            Some(item) => (
                Counter::decode(&item)?.0,
                Compare::Modified(KeyRange::One(key), CompareOp::Equal, item.modified),
            ),
            None => (0, Compare::absent(key)),
        })
    }

    fn lock_name(&self) -> String {
        NAMESPACE.lock_name(&self.name)
    }

    fn script_key(&self, rank: u64) -> Bytes {
        SCRIPT.key_with_suffix(&self.name, format!("{rank:020}"))
    }
}

fn parse_decimal(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the first key after `key` and all chunks of its value.
fn key_after_chunks(key: &[u8]) -> Bytes {
    [key, b"\x01"].concat().into()
}

/// Reads migration events incrementally: see [`Migrator::event_reader`].
#[derive(Debug)]
pub struct MigrationEventReader {
    migrator: Migrator,
    next_key: Bytes,
}

impl MigrationEventReader {
    /// Returns the events since the previous call, oldest first.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the events cannot be read. The next call continues at the same position.
    pub async fn read_new_events(&mut self) -> Result<Vec<LoggedEvent<MigrationEvent>>, KvError> {
        let unread = EVENT.range_for_name(&self.migrator.name).remaining_from(&self.next_key, false);
        let events = event_log::read_events(&self.migrator.client.kv(), unread).await?;
        if let Some((key, _)) = events.last() {
            self.next_key = key_after_chunks(key);
        }
        Ok(events.into_iter().map(|(_, noted)| noted).collect())
    }
}

/// The planned write that publishes one script.
struct ScriptPublishPlan {
    rank: u64,
    /// Compares that succeed unless another client has changed the order or this script.
    conditions: Transaction,
    /// The op that increments the script counter, if the script is new.
    script_count_increment: Option<Op>,
}

//! Migrations: scripts that have one order everywhere, run by one runner at a time.
//!
//! ```text
//!   \0migration\0NAME\0cluster          -> the clusters that had them, one `restore` after the other
//!   \0migration\0NAME\0next             -> how many scripts were ever published: the next RANK
//!   \0migration\0NAME\0script\0RANK     -> Script        in the order in which they were published (see `value.rs`)
//!   \0migration\0NAME\0database\0ID     -> its last address, and the token of the last runner there
//!   \0migration\0NAME\0place\0ID\0RANK  ->               this database may have something of this script
//!   \0migration\0NAME\0begun\0RANK\0ID  ->               because of this database, the script does not change
//!   \0migration\0NAME\0event\0…         -> MigrationEvent                                        (see `ledger.rs`)
//!   \0version\0NAME\0least\0ID\0RANK    -> the oldest version of the program that can work with this database
//!   \0version\0NAME\0live\0VERSION\0ID  ->               somebody runs it; the key ends with his lease
//!   lock migration/NAME                 held by the runner
//! ```
//!
//! The log has the scripts and their order. What was done to a database is true in that database alone: a runner writes
//! it there, in the transaction of the script, together with its token. So a runner that was replaced cannot commit.
//!
//! | file | noun |
//! |---|---|
//! | `script.rs` | a script, and what became of it in a database |
//! | `databases.rs` | the databases that the log knows, and what each of them has |
//! | `run.rs` | the one that runs them |
//! | `versions.rs` | the versions of the program that run, and those that may start |

mod databases;
mod run;
mod script;
mod versions;

use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

pub use self::{
    databases::Identity,
    run::Run,
    script::{Migration, MigrationEvent, Script},
};
use sequor_client::{
    CallError, Client, Compare, KeyValue, Keys, KvError, LockError, Query, Relation, Step, Transaction,
    protocol::{ClusterId, limits::NAME_BYTES_MAX},
    recipe::{is_name, reserved},
};

use sequor_client::steps::{
    ledger::{self, Ledger, Noted},
    value::{self, LONG_BYTES_MAX},
};

/// Why migrations were not published, begun or noted.
#[derive(Clone, Debug, Error)]
pub enum MigratorError {
    /// They cannot be called that.
    #[error(
        "the name of migrations, and of a script, has 1 to {NAME_BYTES_MAX} bytes, no control characters"
    )]
    Name,
    /// A script was changed after somebody had begun it.
    #[error(
        "{} was changed after it had been run in {}",
        .published.name,
        .databases.iter().map(Identity::to_string).collect::<Vec<_>>().join(", ")
    )]
    Changed {
        /// What was published.
        published: Box<Script>,
        /// What it is now.
        changed: Box<Script>,
        /// Where it was run.
        databases: Vec<Identity>,
    },
    /// A script is too long.
    #[error(
        "the script {script} has {bytes} bytes, and {LONG_BYTES_MAX} are possible: divide it, or load the rows in \
         another way"
    )]
    TooLong {
        /// Its name.
        script: String,
        /// How long it is, with the one that takes it back.
        bytes: usize,
    },
    /// Somebody still runs a version of the program that needs what the script takes away.
    #[error("version {version} still runs, and the script needs version {least} or newer everywhere")]
    OldVersion {
        /// The oldest that runs.
        version: u64,
        /// The oldest that may.
        least: u64,
    },
    /// This version of the program may not start any more.
    #[error(
        "version {version} is too old: migrations have taken away what it needs. Version {least} or newer may start"
    )]
    TooOld {
        /// This version.
        version: u64,
        /// The oldest that may start.
        least: u64,
    },
    /// Somebody has published a script in another form since it was read.
    #[error("the script was published in another form meanwhile: read it again")]
    Republished,
    /// Somebody else runs the migrations now.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The cluster has not answered.
    #[error(transparent)]
    Call(#[from] CallError),
    /// Keys could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// The migrations of one program.
///
/// ```no_run
/// use sequor_jobs::{Identity, MigrationEvent, Migrator, Script};
///
/// # fn run(sql: &str, token: u64) -> Result<(), std::io::Error> { Ok(()) }
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let migrator = Migrator::new(&client, "shop");
/// let up = "ALTER TABLE orders ADD COLUMN paid_at timestamptz".to_owned();
/// migrator.publish(&[Script { name: "0007_paid_at".into(), up, down: None }]).await?;
///
/// let database = Identity { id: 0x5f3a, address: "db/orders".into() }; // keep a random number in the database
/// let mut runner = migrator.run("host-7", std::time::Duration::from_secs(10)).await?;
/// for migration in migrator.migrations().await? {
///     let script = migration.script.name.clone();
///     runner.begin(&migration, &database, None).await?;
///     run(&migration.script.up, runner.token().0)?; // in a transaction that compares and writes the token
///     runner.note(MigrationEvent::Done { script, database: database.to_string(), took_ms: 0 }).await?;
/// }
/// runner.end().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Migrator {
    client: Client,
    name: String,
}

impl Migrator {
    /// The migrations of this name.
    #[must_use]
    pub fn new(client: &Client, name: impl Into<String>) -> Self {
        Self { client: client.clone(), name: name.into() }
    }

    /// What they are called.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Adds scripts behind those that are published, in the order in which they are given. Those that are there in the
    /// same form stay where they are; one that was changed and that nobody has begun is replaced. How many were added.
    ///
    /// # Errors
    ///
    /// [`MigratorError::Changed`] or [`MigratorError::TooLong`]; those before it are published then.
    pub async fn publish(&self, scripts: &[Script]) -> Result<usize, MigratorError> {
        if !is_name(&self.name) || scripts.iter().any(|script| !is_name(&script.name)) {
            return Err(MigratorError::Name);
        }
        let (kv, mut added) = (self.client.kv(), 0);
        // The number comes first: if it has not moved, no script has come that is not in the list.
        let mut next = self.number(&kv, self.key("next")).await?;
        let mut published = self.migrations().await?;
        for script in scripts {
            let value = postcard::to_stdvec(script).expect("a script has a postcard form");
            if value.len() > LONG_BYTES_MAX {
                return Err(MigratorError::TooLong { script: script.name.clone(), bytes: value.len() });
            }
            while let Some(Publication { rank, conditions, raise }) =
                self.difference(&published, &next, script)
            {
                let put = value::put(&kv, &conditions, &self.script(rank), &value).await?;
                let done = match put {
                    Some(put) => Some(
                        kv.transact(put.into_iter().chain(raise).fold(conditions, Transaction::then)).await?,
                    ),
                    None => None,
                };
                if let Some(done) = done.filter(|done| done.unmet.is_none()) {
                    let (script, revision) = (script.clone(), done.revision);
                    let now = Migration { rank, script, revision };
                    match published.iter_mut().find(|known| known.rank == rank) {
                        Some(known) => *known = now,
                        None => {
                            let key = Keys::One(self.key("next"));
                            next = (rank + 1, Compare::Modified(key, Relation::Equal, revision));
                            published.push(now);
                            added += 1;
                        }
                    }
                    break;
                }
                // Somebody has published meanwhile, or begun this script.
                next = self.number(&kv, self.key("next")).await?;
                published = self.migrations().await?;
                let known = published.iter().find(|known| known.script.name == script.name);
                if let Some(known) = known.filter(|known| known.script.digest() != script.digest()) {
                    let databases = self.begun_in(known).await?;
                    if !databases.is_empty() {
                        let (published, changed) = (Box::new(known.script.clone()), Box::new(script.clone()));
                        return Err(MigratorError::Changed { published, changed, databases });
                    }
                }
            }
        }
        Ok(added)
    }

    /// How to make the log say what this script says; none if it does already.
    fn difference(
        &self,
        published: &[Migration],
        next: &(u64, Compare),
        script: &Script,
    ) -> Option<Publication> {
        let Some(known) = published.iter().find(|known| known.script.name == script.name) else {
            let (rank, unmoved) = next.clone();
            let raise = Some(Step::put(self.key("next"), (rank + 1).to_string()));
            return Some(Publication { rank, conditions: Transaction::new().when(unmoved), raise });
        };
        if known.script == *script {
            return None;
        }
        let same = Compare::Modified(Keys::One(self.script(known.rank)), Relation::Equal, known.revision);
        let mut conditions = Transaction::new().when(same);
        // How a script is taken back may change as long as it does the same.
        if known.script.digest() != script.digest() {
            conditions =
                conditions.when(Compare::Version(Keys::prefix(self.begun(known.rank)), Relation::Equal, 0));
        }
        Some(Publication { rank: known.rank, conditions, raise: None })
    }

    /// The scripts that are published, in their order.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn migrations(&self) -> Result<Vec<Migration>, KvError> {
        let kv = self.client.kv();
        let all = kv.all(Query::new(Keys::prefix(self.key("script\0")))).await?;
        let first = self.key("script\0").len();
        let migration = |(item, value): (KeyValue, Bytes)| {
            let rank = item.key.get(first..).and_then(text_number);
            match (rank, postcard::from_bytes(&value)) {
                (Some(rank), Ok(script)) => Ok(Migration { rank, script, revision: item.modified }),
                // Without it, the others would be run in another order.
                _ => Err(KvError::Unreadable { key: item.key }),
            }
        };
        value::whole(all.selection.items)?.into_iter().map(migration).collect()
    }

    /// All that happened, the oldest first.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn events(&self) -> Result<Vec<Noted<MigrationEvent>>, KvError> {
        News { migrator: self.clone(), from: self.key("event\0") }.read().await
    }

    /// What happens from now on.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn news(&self) -> Result<News, KvError> {
        let first = self.key("event\0");
        let newest = Query::new(ledger::keys(&first)).descending().keys_only().limit(1);
        let newest = self.client.kv().all(newest).await?.selection.items.pop();
        Ok(News { migrator: self.clone(), from: newest.map_or(first, |item| behind(&item.key)) })
    }

    /// Who runs them now; none if nobody does.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn runner(&self) -> Result<Option<String>, KvError> {
        let holders = self.client.holders(&self.lock()).await?;
        Ok(holders.first().map(|holder| String::from_utf8_lossy(&holder.value).into_owned()))
    }

    /// How many wait for their turn to run them.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn waiting(&self) -> Result<usize, KvError> {
        let all = self.client.claimants(&self.lock()).await?;
        Ok(all.iter().filter(|claimant| claimant.token.is_none()).count())
    }

    /// Waits until this is the one that runs them. Others are told its name. If it is not heard of for `ttl` (500 ms to
    /// an hour), the next one takes over.
    ///
    /// # Errors
    ///
    /// [`MigratorError::Lock`].
    pub async fn run(&self, runner: impl Into<String>, ttl: Duration) -> Result<Run, MigratorError> {
        let runner = runner.into();
        let lock = self.client.lock(self.lock()).ttl(ttl).value(runner.clone()).acquire().await?;
        let (own, key) = (self.client.config().cluster, self.key("cluster"));
        let known = lock.kv().get(key.clone()).await?.and_then(|found| found.value).unwrap_or_default();
        let mut earlier_clusters: Vec<_> = known.as_chunks().0.iter().copied().map(ClusterId).collect();
        if earlier_clusters.pop_if(|newest| *newest == own).is_none() {
            lock.kv().put(key, [&known[..], &own.0].concat()).await?;
        }
        let ledger = Ledger::new(self.key("event\0"));
        Ok(Run { migrator: self.clone(), earlier_clusters, lock, ledger, runner })
    }

    fn lock(&self) -> String {
        format!("migration/{}", self.name)
    }

    fn key(&self, rest: &str) -> Bytes {
        [&reserved("migration", &self.name)[..], rest.as_bytes()].concat().into()
    }

    fn script(&self, rank: u64) -> Bytes {
        self.key(&format!("script\0{rank:020}"))
    }
}

fn text_number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// The first key behind a value, which may have pieces.
fn behind(key: &[u8]) -> Bytes {
    [key, b"\x01"].concat().into()
}

/// The events of migrations that somebody has not read yet: [`Migrator::news`].
#[derive(Debug)]
pub struct News {
    migrator: Migrator,
    from: Bytes,
}

impl News {
    /// What has happened since the last call, the oldest first.
    ///
    /// # Errors
    ///
    /// [`KvError`]; the next call misses nothing.
    pub async fn read(&mut self) -> Result<Vec<Noted<MigrationEvent>>, KvError> {
        let unread = ledger::keys(&self.migrator.key("event\0")).from(&self.from, false);
        let events = ledger::events(&self.migrator.client.kv(), unread).await?;
        if let Some((key, _)) = events.last() {
            self.from = behind(key);
        }
        Ok(events.into_iter().map(|(_, noted)| noted).collect())
    }
}

/// How one script is published.
struct Publication {
    rank: u64,
    /// They hold as long as nobody else has changed the order, or this script.
    conditions: Transaction,
    /// Counts a new script.
    raise: Option<Step>,
}

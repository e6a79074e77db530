//! One database, and what it says was done to it.
//!
//! ```text
//!   sequor_migrations
//!     name      the migrations that a row belongs to
//!     script    the script; empty in the one row that has the token of the newest runner
//!     digest    of the script as it was run; of what was begun of it, as long as it is not done; in the row without a
//!               script, the cluster whose token it is
//!     token     of the runner
//!     parts     how many parts of the script are done
//!     alone     1 if the next part was begun and cannot be part of a transaction; below 0 while the script is taken
//!               back: so many parts of the way back are done
//!     evidence  what that part was about to change, as it was before; it begins with "back" on the way back; in the
//!               row without a script, the seed of the database (`identity.rs`)
//!     done_at   when all of it was done; NULL before
//! ```
//!
//! The row is written in the transaction of the script. So they are both there or both not, whatever is killed, and a
//! runner that was replaced commits nothing: each of its transactions looks for its token first.
//!
//! MariaDB commits by itself whenever a table changes. There the runner holds a lock of the server, too (`lock.rs`),
//! and most statements stand alone (`alone.rs`). `script.rs` has the way through a script.

mod alone;
mod histories;
mod identity;
mod lock;
mod script;
mod table;

use std::{collections::BTreeMap, time::Duration};

use sequor_client::protocol::Token;
use sequor_jobs::{Identity, Run};
use thiserror::Error;
use tokio::time::{Instant, sleep};

use sequor_cli_common::{exit::{Exit, Verdict}, terminal::words::time};

pub(crate) use self::histories::History;
use crate::{database::{Address, Database, DatabaseError, Mark}, sql::{SqlError, TABLE}};
use sequor_cli_common::{program::print_progress, slow::patiently};

/// How long a statement waits for a lock before it is undone and tried again: all others queue behind it.
const LOCK_SECONDS: u64 = 5;
/// After so long, what a lock has stopped is not begun again: it would load the database for nothing.
const LOCK_TIMEOUT: Duration = Duration::from_secs(360);
/// Pause before it is begun again.
const LOCK_PAUSE: Duration = Duration::from_secs(1);
/// How often a database may refuse a runner that wants to take it over.
const TAKE_TRIES: usize = 60;
/// Stands before the evidence of a statement that takes something back.
const BACK: &str = "back ";

/// What the statements of a run are marked with.
fn mark(name: &str, run: &Run) -> Mark {
    Mark { name: name.to_owned(), cluster: run.cluster().to_string(), token: run.token().0 }
}

/// A lock was not free for too long.
fn given_up(text: &str, begun: Instant) -> DatabaseError {
    DatabaseError::Locked(format!(
        "{text}. It was tried for {}. Run it again when the table is less busy; if much of the script comes before \
         this statement, put the statement into a script of its own",
        time(begun.elapsed())
    ))
}

/// What a database says of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) digest: String,
    pub(crate) parts: usize,
    /// The next part was begun by itself, and nobody has seen its end.
    pub(crate) is_open: bool,
    pub(crate) is_done: bool,
    /// It is being taken back, and so many parts of the way back are done.
    pub(crate) is_undoing: bool,
    pub(crate) undone: usize,
    /// What the open part was about to change.
    evidence: String,
}

/// Why a script is not done.
#[derive(Debug, Error)]
pub(crate) enum TargetError {
    /// The database has refused it, or broke.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// Another runner has taken over.
    #[error(
        "another runner has taken over this database, or its address leads to another one now; nothing of this script \
         was committed here"
    )]
    Superseded,
    /// Tokens of two clusters cannot be compared.
    #[error(
        "{database} belongs to the migrations {name} of another cluster, {cluster}: look whether you mean this \
         database, and this cluster. If the other one is gone or was a trial, or if the database is a copy, add \
         --from-another-cluster"
    )]
    OtherCluster {
        /// The database.
        database: String,
        /// What they are called.
        name: String,
        /// The other one.
        cluster: String,
    },
    /// This run has it already.
    #[error("{0} is a database that is named before it, by another address: name each database once")]
    Twice(String),
    /// They were run with another `search_path`.
    #[error(
        "what is done of {name} is noted in {table}, and the search_path of this address does not lead there: have it \
         name that schema, or nothing would be found and all run again. If this schema has migrations of its own, \
         give them another --name"
    )]
    Elsewhere {
        /// The table with its schema.
        table: String,
        /// What the migrations are called.
        name: String,
    },
    /// There is nowhere to note what is done.
    #[error("the search_path of this address names no schema that is there: make it first")]
    NoSchema,
    /// It cannot be run as it is.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// It is neither there nor gone.
    #[error("the script was taken back half way: run `sequor migrate down` once more")]
    HalfUndone,
    /// It is half done, and is another one now.
    #[error(
        "the part of the script that is done already was changed: put that back, and change only what comes after it"
    )]
    ChangedHalfWay,
    /// Nobody can tell whether a statement was done.
    #[error(
        "nobody has seen the end of this statement, and the database cannot tell whether all of it was done:\n{0}\n\
         Look, and then say `sequor migrate settle`, with --done or --again"
    )]
    Unclear(String),
    /// A crash would leave a part of the rows.
    #[error(
        "the storage engine of the table {0} cannot undo what is written. Write `-- sequor: no transaction` into the script, \
         and each statement is followed by itself; or change the engine to InnoDB"
    )]
    NoUndo(String),
}

impl TargetError {
    /// Whether something could not be made because it is there.
    pub(crate) fn is_there_already(&self) -> bool {
        // PostgreSQL: a schema, a table, another thing, a function; MariaDB: a table. SQLite has no numbers for it.
        const SIGNS: [&str; 6] = ["(42P06)", "(42P07)", "(42710)", "(42723)", "(1050)", "already exists"];
        matches!(self, Self::Database(DatabaseError::Refused(text)) if SIGNS.iter().any(|sign| text.contains(sign)))
    }
}

impl Verdict for TargetError {
    fn exit(&self) -> Exit {
        match self {
            Self::Database(error) => error.exit(),
            Self::Superseded
            | Self::OtherCluster { .. }
            | Self::ChangedHalfWay
            | Self::HalfUndone
            | Self::Unclear(_) => Exit::Precondition,
            Self::Sql(_) | Self::NoUndo(_) | Self::Twice(_) | Self::Elsewhere { .. } | Self::NoSchema => {
                Exit::Usage
            }
        }
    }
}

/// The newest runner of a database.
#[derive(Debug)]
struct Holder {
    cluster: String,
    token: u64,
    /// That of the database.
    seed: String,
}

/// See the file's header.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) shown: String,
    mark: Mark,
    /// Runners of other clusters count as earlier ones.
    is_heir: bool,
    /// The table in this database, as it is written in a statement.
    table: String,
    /// That of the database, once it is taken over.
    seed: String,
    database: Database,
}

impl Target {
    /// Connects to look, and changes nothing.
    ///
    /// # Errors
    /// [`TargetError`].
    pub(crate) async fn look(address: &Address, name: &str) -> Result<Self, TargetError> {
        let mark = Mark { name: name.to_owned(), ..Mark::default() };
        patiently(&address.shown(), Box::pin(Self::connect(address, mark))).await
    }

    async fn connect(address: &Address, mark: Mark) -> Result<Self, TargetError> {
        let mut database = address.connect(&mark).await?;
        let table = table::find(&mut database, &mark.name).await?;
        Ok(Self { shown: address.shown(), mark, is_heir: false, table, seed: String::new(), database })
    }

    /// Takes the database over from the runner before: ends what it has left running, and keeps it from committing.
    /// One of another cluster is a runner before only for an heir. A cluster that was restored is the heir of the one
    /// from whose backup it comes. The log knows the databases `known`; which one this is comes back.
    ///
    /// # Errors
    /// [`TargetError`].
    pub(crate) async fn take_over(
        address: &Address,
        name: &str,
        run: &Run,
        is_heir: bool,
        known: &[(Identity, Token)],
    ) -> Result<(Self, Identity), TargetError> {
        let mut target = Self { is_heir, ..Self::connect(address, mark(name, run)).await? };
        let holder = target.holder().await?;
        if let Some(holder @ Holder { cluster, .. }) = &holder {
            if target.is_own(holder) {
                // No other run has this token.
                return Err(TargetError::Twice(target.shown));
            }
            if run.earlier_clusters().iter().any(|earlier| earlier.to_string() == *cluster) {
                print_progress(&format!(
                    "takes {} over from the cluster {cluster}, from whose backup this one was restored. If that one \
                     still runs, it is refused there from now on",
                    target.shown
                ));
                target.is_heir = true;
            }
        }
        target.check_cluster().await?;
        target.seed = target.seed(holder, known).await?;
        target.displace().await?;
        target.hold().await?;
        let identity = target.identity(&target.seed.clone()).await?;
        Ok((target, identity))
    }

    /// Ends what older runners have left running, and raises the token.
    async fn displace(&mut self) -> Result<(), TargetError> {
        let (begun, mut refusals, mut is_told) = (Instant::now(), 0, false);
        loop {
            self.database.end_older(self.is_heir).await?;
            let Err(error) = self.raise().await else { return Ok(()) };
            self.undo().await;
            match error {
                // Two runners make the table in one moment.
                TargetError::Database(DatabaseError::Refused(_)) if refusals < TAKE_TRIES => refusals += 1,
                TargetError::Database(DatabaseError::Locked(text)) => {
                    let text = format!("{text}. {}", self.database.writers(&self.table).await?);
                    if begun.elapsed() > LOCK_TIMEOUT {
                        return Err(DatabaseError::Locked(text).into());
                    }
                    self.tell_locked(&text, &mut is_told);
                }
                error => return Err(error),
            }
            sleep(LOCK_PAUSE / 10).await;
        }
    }

    /// Says once that something waits for a lock in the database.
    fn tell_locked(&self, text: &str, is_told: &mut bool) {
        if !std::mem::replace(is_told, true) {
            print_progress(&format!(
                "{}: somebody holds a lock that it needs: {text}. It is tried again for up to {}",
                self.shown,
                time(LOCK_TIMEOUT)
            ));
        }
    }

    /// Connects anew to a database that this run has taken over.
    ///
    /// # Errors
    /// [`TargetError::Superseded`] if another runner has it now, or if the address leads to another database.
    pub(crate) async fn come_back(address: &Address, name: &str, run: &Run) -> Result<Self, TargetError> {
        let mut target = Self::connect(address, mark(name, run)).await?;
        let holder = target.holder().await?.filter(|holder| target.is_own(holder));
        Ok(Self { seed: holder.ok_or(TargetError::Superseded)?.seed, ..target })
    }

    /// Whether the connection is still there. A server closes one that is idle for too long.
    pub(crate) async fn answers(&mut self) -> bool {
        self.database.run("SELECT 1").await.is_ok()
    }

    /// The newest runner here.
    async fn holder(&mut self) -> Result<Option<Holder>, DatabaseError> {
        if self.columns().await?.is_empty() {
            return Ok(None);
        }
        let holder =
            format!("SELECT digest, token, evidence FROM {} WHERE {}", self.table, self.holder_row());
        let row = self.database.run(&holder).await?.rows.into_iter().next().unwrap_or_default();
        Ok(match <[Option<String>; 3]>::try_from(row) {
            Ok([Some(cluster), Some(token), seed]) => {
                token.parse().ok().map(|token| Holder { cluster, token, seed: seed.unwrap_or_default() })
            }
            _ => None,
        })
    }

    fn is_own(&self, holder: &Holder) -> bool {
        holder.cluster == self.mark.cluster && holder.token == self.mark.token
    }

    /// The row that names the newest runner.
    fn holder_row(&self) -> String {
        format!("name = {} AND script = ''", self.database.text(&self.mark.name))
    }

    /// The same, if that is this one.
    fn own_row(&self) -> String {
        let cluster = self.database.text(&self.mark.cluster);
        format!("{} AND digest = {cluster} AND token = {}", self.holder_row(), self.mark.token)
    }

    /// Leaves the database to the runners of another cluster, unless this is their heir.
    async fn check_cluster(&mut self) -> Result<(), TargetError> {
        match self.holder().await? {
            Some(Holder { cluster, .. }) if cluster != self.mark.cluster && !self.is_heir => {
                let (database, name) = (self.shown.clone(), self.mark.name.clone());
                Err(TargetError::OtherCluster { database, name, cluster })
            }
            _ => Ok(()),
        }
    }

    /// Makes the table, and puts the token and the seed into it.
    async fn raise(&mut self) -> Result<(), TargetError> {
        let columns = self.columns().await?;
        let (table, token) = (&self.table, self.mark.token);
        let [name, cluster, seed] =
            [&self.mark.name, &self.mark.cluster, &self.seed].map(|text| self.database.text(text));
        if columns.is_empty() {
            let (text, more) = self.database.text_of_a_key();
            let make = format!(
                "CREATE TABLE {table} (name {text} NOT NULL, script {text} NOT NULL, digest text NOT NULL, \
                 token bigint NOT NULL, parts bigint NOT NULL, alone integer NOT NULL, evidence text, done_at text, \
                 PRIMARY KEY (name, script)){more}"
            );
            self.database.run(&make).await?;
        }
        let (insert, more) = match self.database {
            Database::Mariadb(_) => ("INSERT IGNORE", ""),
            _ => ("INSERT", "ON CONFLICT (name, script) DO NOTHING"),
        };
        let first = format!(
            "{insert} INTO {table} (name, script, digest, token, parts, alone) \
             VALUES ({name}, '', {cluster}, {token}, 0, 0) {more}"
        );
        let is_before = match self.is_heir {
            true => format!("(digest <> {cluster} OR token <= {token})"),
            false => format!("digest = {cluster} AND token <= {token}"),
        };
        let raise = format!(
            "UPDATE {table} SET token = {token}, digest = {cluster}, evidence = {seed} WHERE {} AND {is_before}",
            self.holder_row()
        );
        let is_mariadb = matches!(self.database, Database::Mariadb(_));
        self.begin().await?;
        if is_mariadb {
            self.database.run(&format!("SET innodb_lock_wait_timeout = {LOCK_SECONDS}")).await?;
        }
        self.database.run(&first).await?;
        if self.database.run(&raise).await?.changed != 1 {
            self.undo().await;
            self.check_cluster().await?;
            return Err(TargetError::Superseded);
        }
        self.database.run("COMMIT").await?;
        if is_mariadb {
            self.database.run("SET innodb_lock_wait_timeout = DEFAULT").await?;
        }
        Ok(())
    }

    /// What was done here.
    ///
    /// # Errors
    /// [`DatabaseError`].
    pub(crate) async fn states(&mut self) -> Result<BTreeMap<String, State>, DatabaseError> {
        if self.columns().await?.is_empty() {
            return Ok(BTreeMap::new());
        }
        let rows = format!(
            "SELECT script, digest, parts, alone, evidence, done_at FROM {} WHERE name = {} AND script <> ''",
            self.table,
            self.database.text(&self.mark.name)
        );
        let state = |row: Vec<Option<String>>| {
            let [script, digest, parts, alone, evidence, done_at] =
                <[Option<String>; 6]>::try_from(row).ok()?;
            let (alone, evidence) = (alone?.parse::<i64>().ok()?, evidence.unwrap_or_default());
            let back = evidence.strip_prefix(BACK);
            let state = State {
                digest: digest?,
                parts: parts?.parse().ok()?,
                is_open: alone > 0 || back.is_some(),
                is_done: done_at.is_some(),
                is_undoing: alone < 0 || back.is_some(),
                undone: usize::try_from(-alone).unwrap_or(0),
                evidence: back.map(str::to_owned).unwrap_or(evidence),
            };
            Some((script?, state))
        };
        // To leave a row out would mean to run its script again.
        let unreadable = || {
            let text = format!(
                "{TABLE} has a row that cannot be read: somebody, or a newer version, has written it"
            );
            DatabaseError::Refused(text)
        };
        let rows = self.database.run(&rows).await?.rows.into_iter();
        rows.map(|row| state(row).ok_or_else(unreadable)).collect()
    }

    /// One transaction: is this still the newest runner, then the script, then the note of it. A statement that waits
    /// for a lock is undone after a while and tried again: whoever reads the table would queue behind it.
    async fn together(&mut self, sql: &str, note: &str) -> Result<(), TargetError> {
        let (begun, mut is_told) = (Instant::now(), false);
        loop {
            let ended = self.transaction(sql, note).await;
            if ended.is_err() {
                self.undo().await;
            }
            let Err(TargetError::Database(DatabaseError::Locked(text))) = ended else { return ended };
            if begun.elapsed() > LOCK_TIMEOUT {
                return Err(given_up(&text, begun).into());
            }
            self.tell_locked(&text, &mut is_told);
            sleep(LOCK_PAUSE).await;
        }
    }

    async fn transaction(&mut self, sql: &str, note: &str) -> Result<(), TargetError> {
        self.begin().await?;
        let (table, token, own) = (&self.table, self.mark.token, self.own_row());
        let is_ours = match self.database {
            // The next runner raises the token before it gets the lock, and must not wait for this transaction.
            Database::Mariadb(_) => {
                self.database.value(&format!("SELECT token FROM {table} WHERE {own}")).await?.is_some()
            }
            _ => {
                let raised = format!("UPDATE {table} SET token = {token} WHERE {own}");
                self.database.run(&raised).await?.changed == 1
            }
        };
        if !is_ours {
            return Err(TargetError::Superseded);
        }
        let broken = "SELECT count(*) FROM pragma_foreign_key_check";
        let before = match self.database {
            Database::Sqlite(_) if !sql.is_empty() => self.database.value(broken).await?,
            _ => None,
        };
        if !sql.is_empty() {
            self.database.run(sql).await?;
            match self.database {
                // A script may have set where tables are looked for, or who it is.
                Database::Postgres(_) => {
                    _ = self.database.run("RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL").await?;
                }
                // Its settings are for the whole script.
                Database::Mariadb(_) => {}
                Database::Sqlite(_) => {
                    let count =
                        |text: Option<String>| text.and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
                    let after = self.database.value(broken).await?;
                    if count(after) > count(before) {
                        let refused = "it leaves rows that refer to rows which are not there any more";
                        return Err(DatabaseError::Refused(refused.to_owned()).into());
                    }
                }
            }
        }
        if !note.is_empty() {
            self.database.run(note).await?;
        }
        self.database.run("COMMIT").await?;
        Ok(())
    }

    async fn begin(&mut self) -> Result<(), DatabaseError> {
        if let Database::Mariadb(_) = self.database {
            self.database.wait_for_locks(LOCK_SECONDS).await?;
        }
        self.database.run(self.database.begin()).await?;
        if let Database::Postgres(_) = self.database {
            self.database.run(&format!("SET LOCAL lock_timeout = '{LOCK_SECONDS}s'")).await?;
        }
        Ok(())
    }

    async fn undo(&mut self) {
        // One that is not open, or whose connection is gone, needs none.
        let _none = self.database.run("ROLLBACK").await;
    }
}

//! Captures: each copies the changes of a database into the log. This file has what the cluster keeps of them. The
//! program that talks to PostgreSQL is in `tools/migrate/src/capture`.
//!
//! ```text
//!   \0capture\0NAME\0    -> Capture     written in each transaction that appends its records
//!   \0captured\0NAME\0   -> Captured    its lag, every few seconds
//!   the lock and the producer `capture/NAME`
//! ```
//!
//! An *LSN* is a place in the write-ahead log (WAL) of PostgreSQL, in bytes.

use std::fmt;

use bytes::Bytes;
use sequor_client::{
    Client, Compare, KeyValue, Keys, KvError, Query, Relation, Step, Transaction,
    protocol::{CAPTURED, Captured, Revision},
    recipe::reserved,
};
use serde::{Deserialize, Serialize};

/// What a capture reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// The rows that are inserted into these tables.
    Outbox(Vec<String>),
    /// Every change of these tables.
    Tables(Vec<String>),
    /// The messages of `pg_logical_emit_message` whose prefix begins like this.
    Messages(String),
}

/// A capture, and how far it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capture {
    /// Its name.
    pub name: String,
    /// What it reads.
    pub source: Source,
    /// The column that becomes the key of a record, if one does.
    pub key: Option<String>,
    /// The same for the value.
    pub value: Option<String>,
    /// Host and name of the database, for people.
    pub database: String,
    /// Its replication slot there.
    pub slot: String,
    /// Its publication there.
    pub publication: String,
    /// The system identifier of the server, which its standbys and backups share.
    pub system: String,
    /// None until slot and publication are there.
    pub position: Option<Position>,
    /// The rows that lay in an outbox before.
    pub old_rows: OldRows,
    /// What has gone wrong, if it has not read since.
    pub fault: Option<String>,
    /// Why it does not go on until somebody says so.
    pub gap: Option<Gap>,
}

/// Up to where the log has the changes of a database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The server's timeline: each fail-over begins another one.
    pub timeline: u32,
    /// The object ids of the tables.
    pub tables: Vec<u32>,
    /// Changes with each change of the publication that could leave something out.
    pub published: String,
    /// The log has all transactions that commit before this LSN. The slot is never beyond it.
    pub end: u64,
    /// The last transaction of which the log has records.
    pub last: Option<LastTransaction>,
    /// After a gap, a transaction before this LSN may be in the log or not. The log itself is asked then.
    pub unsure_until: u64,
}

/// See [`Position::last`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastTransaction {
    /// The LSN of its commit.
    pub commit: u64,
    /// The time of its commit. Microseconds since 1970.
    pub time_us: i64,
    /// The number of its last record in the log: a large one comes in parts.
    pub records: u64,
}

/// How far a capture is with the rows that lay in its outbox before its slot was made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OldRows {
    /// They are still to be read.
    Wanted,
    /// One transaction has written all rows of the outbox into the WAL.
    InWal {
        /// Its id.
        xid: u32,
        /// What it has seen, as `pg_current_snapshot` says it.
        snapshot: String,
        /// It has committed before this LSN.
        until: u64,
        /// How many of the rows the log has.
        records: u64,
    },
    /// The log has them, or nobody wants them.
    #[default]
    Done,
}

/// Database and log no longer have one history, or changes are missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// What has happened, and what is missing.
    pub what: String,
    /// Whether only a new slot gets past it.
    pub needs_new_slot: bool,
}

/// A capture, as `sequor capture list` and `sequor check` see it.
#[derive(Clone, Debug)]
pub struct CaptureStanding {
    /// The capture.
    pub capture: Capture,
    /// Its last note.
    pub noted: Captured,
    /// The age of that note. Seconds.
    pub silent_s: u64,
    /// Who runs it now.
    pub runner: Option<String>,
}

impl Default for Source {
    /// All messages.
    fn default() -> Self {
        Self::Messages(String::new())
    }
}

impl Source {
    /// Its tables, as the user has named them.
    #[must_use]
    pub fn tables(&self) -> &[String] {
        match self {
            Self::Outbox(tables) | Self::Tables(tables) => tables,
            Self::Messages(_) => &[],
        }
    }
}

/// As on the command line.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outbox(tables) => write!(f, "--outbox {}", tables.join(" --outbox ")),
            Self::Tables(tables) => write!(f, "--table {}", tables.join(" --table ")),
            Self::Messages(prefix) if prefix.is_empty() => f.write_str("--messages"),
            Self::Messages(prefix) => write!(f, "--messages --prefix {prefix}"),
        }
    }
}

impl Capture {
    /// The name of the lock and of the producer of the capture with this name.
    #[must_use]
    pub fn own(name: &str) -> String {
        format!("capture/{name}")
    }

    /// What it reads and which columns it takes, as on the command line.
    #[must_use]
    pub fn words(&self) -> String {
        let option = |name, column: &Option<String>| {
            column.as_ref().map(|it| format!(" --{name} {it}")).unwrap_or_default()
        };
        format!("{}{}{}", self.source, option("key", &self.key), option("value", &self.value))
    }

    /// Reads a capture, and the revision that has written it.
    ///
    /// # Errors
    /// If the cluster does not answer, or the key holds something else.
    pub async fn read(client: &Client, name: &str) -> Result<Option<(Self, Revision)>, KvError> {
        client.kv().get(reserved("capture", name)).await?.map(Self::decode).transpose()
    }

    fn decode(item: KeyValue) -> Result<(Self, Revision), KvError> {
        let capture = postcard::from_bytes(&item.value.unwrap_or_default());
        Ok((capture.map_err(|_| KvError::Unreadable { key: item.key })?, item.modified))
    }

    /// Adds to a transaction that this capture is written, on the condition that nobody else has written it since
    /// this revision. For a new capture, that is 0.
    #[must_use]
    pub fn write(&self, since: Revision, note: Option<Captured>, transaction: Transaction) -> Transaction {
        let (key, value) = (reserved("capture", &self.name), postcard::to_stdvec(self));
        let transaction = transaction
            .when(Compare::Modified(Keys::One(key.clone()), Relation::Equal, since))
            .then(Step::put(key, value.expect("a capture has a postcard form")));
        match note {
            Some(note) => transaction.then(Step::put(reserved("captured", &self.name), note.encode())),
            None => transaction,
        }
    }

    /// Adds to a transaction that this capture is deleted. Its records stay.
    #[must_use]
    pub fn delete(&self, transaction: Transaction) -> Transaction {
        let keys = ["capture", "captured"].map(|kind| Keys::One(reserved(kind, &self.name)));
        keys.into_iter().map(Step::delete).fold(transaction, Transaction::then)
    }

    /// All captures, by name.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub async fn standings(client: &Client) -> Result<Vec<CaptureStanding>, KvError> {
        let kv = client.kv();
        let all = async |prefix: &'static [u8]| {
            kv.all(Query::new(Keys::prefix(Bytes::from_static(prefix)))).await.map(|all| all.selection.items)
        };
        let captures = all(b"\0capture\0").await?;
        if captures.is_empty() {
            return Ok(Vec::new());
        }
        let (notes, locks) = (all(CAPTURED).await?, client.held_locks(&Self::own("")).await?);
        let now_ms = client.time_ms().await?;
        let standing = |item| {
            let (capture, _) = Self::decode(item)?;
            let mut notes = notes.iter().filter_map(|note| Captured::decode(&note.key, note.value.as_ref()?));
            let noted = notes.find(|(name, _)| *name == capture.name).unwrap_or_default().1;
            let holder = locks.iter().find(|(lock, _)| *lock == Self::own(&capture.name));
            let runner = holder.map(|(_, holder)| String::from_utf8_lossy(&holder.value).into_owned());
            Ok(CaptureStanding { capture, noted, silent_s: noted.age_s(now_ms), runner })
        };
        captures.into_iter().map(standing).collect()
    }
}

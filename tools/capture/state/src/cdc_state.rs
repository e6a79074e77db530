//! The cluster-side state of captures. A capture copies the changes of a database into the log (change data capture,
//! CDC). The program that connects to PostgreSQL is in `tools/capture/src`.
//!
//! An *LSN* (log sequence number) is a byte position in PostgreSQL's write-ahead log (WAL).

use std::fmt;

use sequor_client::{
    Client, Compare, CompareOp, KeyRange, KvError, Op, RangeQuery, Transaction,
    protocol::Revision,
    stored::{
        StoredValue,
        health::{self, HealthKeys},
    },
};
use serde::{Deserialize, Serialize};

use crate::{
    CdcProgress,
    keys::{NAMESPACE, STATE, TABLE},
};

/// The source of a capture's changes: outbox tables, whole tables, or logical messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CdcSource {
    /// The rows that are inserted into these tables.
    Outbox(Vec<String>),
    /// Every change of these tables.
    Tables(Vec<String>),
    /// The `pg_logical_emit_message` messages whose prefix starts with this string.
    Messages(String),
}

/// The configuration and progress of a capture, which copies the changes of a PostgreSQL database into the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdcState {
    /// The name of the capture.
    pub name: String,
    /// The tables or messages that the capture reads.
    pub source: CdcSource,
    /// The column that becomes the record key, if any.
    pub key: Option<String>,
    /// The column that becomes the record value, if any.
    pub value: Option<String>,
    /// The `--exclude-column` arguments.
    pub excluded_columns: Vec<String>,
    /// The names that excluded columns have had since, the most recently used one last.
    pub exclusion_aliases: Vec<ExclusionAlias>,
    /// The prefix of the tables' topics. Without it, the records have no topic.
    pub topic_prefix: Option<String>,
    /// The host and name of the database, for display.
    pub database: String,
    /// The name of the capture's replication slot.
    pub slot: String,
    /// The name of the capture's publication.
    pub publication: String,
    /// The system identifier of the server, which its standbys and backups share.
    pub system: String,
    /// The replication position. `None` until the slot and the publication exist.
    pub position: Option<SourceWalPosition>,
    /// The progress of copying the rows that were in the outbox before the slot was created.
    pub backfill: BackfillProgress,
    /// The OIDs of the outboxes that `backfill` covers.
    pub backfilled_outboxes: Vec<u32>,
    /// The OIDs of the outboxes whose backfill has not begun. The capture ignores their changes until it does.
    pub waiting_outboxes: Vec<u32>,
    /// The OIDs of the outboxes that the user has removed from the capture. The log may have their rows.
    pub removed_outboxes: Vec<u32>,
    /// Whether the log has records of a deleted capture with the same name.
    pub is_recreated: bool,
    /// The prerequisites that were unmet at the last heartbeat. The capture continues in spite of them.
    pub warnings: Vec<String>,
    /// The last error, if the capture has not read successfully since.
    pub last_error: Option<String>,
    /// The gap that stops the capture until an operator resumes it.
    pub gap: Option<CdcGap>,
}

/// Another name of an excluded column, after a rename of the column or of its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExclusionAlias {
    /// The `--exclude-column` argument.
    pub argument: String,
    /// The column's name as `SCHEMA.TABLE.COLUMN`.
    pub pattern: String,
}

/// The position in a database's WAL up to which the log contains its changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceWalPosition {
    /// The server's timeline. Each failover starts a new one.
    pub timeline: u32,
    /// A fingerprint of the publication. Changes whenever the publication is altered in a way that could omit changes.
    pub publication_fingerprint: String,
    /// The log contains all transactions that commit before this LSN. The slot never advances past it.
    pub end: u64,
    /// The last transaction that has records in the log.
    pub last: Option<LastCapturedTransaction>,
    /// Whether the log lacks the last record of that transaction.
    pub is_transaction_open: bool,
    /// After a gap, a transaction before this LSN may or may not be in the log, so the capture checks the log itself.
    pub uncertain_until: u64,
}

/// The last database transaction that has records in the log: see [`SourceWalPosition::last`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastCapturedTransaction {
    /// The LSN of the commit.
    pub commit: u64,
    /// The commit time, as Unix time in microseconds.
    pub time_us: i64,
    /// The number of the transaction's last record in the log. A large transaction is appended in several parts.
    pub records: u64,
}

/// The progress of a capture's backfill: copying the rows that were in the outbox before the slot was created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackfillProgress {
    /// The rows have not been read yet.
    Pending,
    /// One transaction has written all rows of the outbox into the WAL.
    InWal {
        /// The ID of that transaction.
        xid: u32,
        /// The transaction's snapshot, as returned by `pg_current_snapshot`.
        snapshot: String,
        /// The transaction committed before this LSN.
        until: u64,
        /// Number of backfilled rows that are in the log.
        records: u64,
    },
    /// The rows are in the log, or no backfill was requested.
    #[default]
    Done,
}

/// A break in a capture: the histories of the database and the log have diverged, or changes are missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdcGap {
    /// A description of what happened and which changes are missing.
    pub description: String,
    /// Whether the slot has changes that PostgreSQL cannot decode, which the capture must skip in order to resume.
    pub is_undecodable: bool,
}

/// The status of a capture, as shown by `sequor capture list`.
#[derive(Clone, Debug)]
pub struct CdcStatus {
    /// The capture's configuration and progress.
    pub capture: CdcState,
    /// The capture's last heartbeat, which reports its lag.
    pub heartbeat: CdcProgress,
    /// The age of the last heartbeat in seconds.
    pub heartbeat_age_s: u64,
    /// The name of the process that currently runs the capture, if any.
    pub runner_name: Option<String>,
}

impl Default for CdcSource {
    /// Returns the source that captures all logical messages.
    fn default() -> Self {
        Self::Messages(String::new())
    }
}

impl CdcSource {
    /// Returns the table names as the user specified them.
    #[must_use]
    pub fn table_names(&self) -> &[String] {
        match self {
            Self::Outbox(tables) | Self::Tables(tables) => tables,
            Self::Messages(_) => &[],
        }
    }
}

/// Formats the source as command-line flags.
impl fmt::Display for CdcSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outbox(tables) => write!(f, "--outbox {}", tables.join(" --outbox ")),
            Self::Tables(tables) => write!(f, "--table {}", tables.join(" --table ")),
            Self::Messages(prefix) if prefix.is_empty() => f.write_str("--messages"),
            Self::Messages(prefix) => write!(f, "--messages --prefix {prefix}"),
        }
    }
}

impl StoredValue for CdcState {
    const FORMAT: u8 = 1;
}

impl CdcState {
    /// Returns the name of the producer of the capture `name`.
    #[must_use]
    pub fn producer_name(name: &str) -> String {
        format!("capture/{name}")
    }

    /// Formats the source, the column options and the topic prefix as command-line flags.
    #[must_use]
    pub fn to_cli_flags(&self) -> String {
        let option = |name, value: &Option<String>| {
            value.as_ref().map(|it| format!(" --{name} {it}")).unwrap_or_default()
        };
        let excluded: String =
            self.excluded_columns.iter().map(|it| format!(" --exclude-column {it}")).collect();
        let key = option("key", &self.key);
        let value = option("value", &self.value);
        format!("{}{key}{value}{excluded}{}", self.source, option("topic-prefix", &self.topic_prefix))
    }

    /// Reads the capture `name` and the revision of its last modification. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Decode`] if the stored value
    /// cannot be decoded.
    pub async fn read(client: &Client, name: &str) -> Result<Option<(Self, Revision)>, KvError> {
        let Some(item) = client.kv().get(STATE.key(name)).await? else { return Ok(None) };
        Ok(Some((Self::decode(&item)?, item.modified)))
    }

    /// Extends `transaction` to store this capture, on the condition that it was last modified at revision `since`.
    /// Pass 0 for a new capture.
    #[must_use]
    pub fn add_conditional_put(&self, since: Revision, transaction: Transaction) -> Transaction {
        let key = STATE.key(&self.name);
        transaction
            .when(Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, since))
            .then(Op::put(key, self.encode()))
    }

    /// Returns the keys of this capture's health report.
    #[must_use]
    pub fn health_keys(&self) -> HealthKeys {
        HealthKeys::new(NAMESPACE, &self.name)
    }

    /// Extends `transaction` to delete this capture. Its records stay in the log.
    #[must_use]
    pub fn add_delete_ops(&self, transaction: Transaction) -> Transaction {
        let deletions = [STATE, TABLE].map(|kind| Op::delete(kind.range_for_name(&self.name)));
        deletions.into_iter().chain(self.health_keys().delete_all_ops()).fold(transaction, Transaction::then)
    }

    /// Returns the status of every capture, sorted by name.
    ///
    /// # Errors
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Decode`] if a stored capture
    /// cannot be decoded.
    pub async fn list_statuses(client: &Client) -> Result<Vec<CdcStatus>, KvError> {
        let captures = client.kv().all(RangeQuery::new(STATE.all_keys())).await?.page.items;
        let healths = health::read(client, Some(NAMESPACE)).await?;

        let status = |item| {
            let capture = Self::decode(item)?;
            let health =
                healths.iter().find(|health| health.name == capture.name).cloned().unwrap_or_default();
            Ok(CdcStatus {
                capture,
                heartbeat: CdcProgress::from_health(&health),
                heartbeat_age_s: health.heartbeat_age_s,
                runner_name: health.lock_holder,
            })
        };
        captures.iter().map(status).collect()
    }
}

//! The registered databases, and the scripts applied to each. Only the runner writes these keys.

use std::{collections::BTreeSet, fmt};

use bytes::Bytes;
use sequor_client::{KeyRange, KeyValue, KvError, RangeQuery, protocol::Token};

use super::{Migration, Migrator, parse_decimal};

/// Identifies a database. Only the ID is unique: two databases can share an address, and one database can have several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisteredDatabase {
    /// A unique ID that the database itself reports.
    pub id: u64,
    /// The address at which the database was reached, for display.
    pub address: String,
}

impl RegisteredDatabase {
    /// Returns the ID as 16 hexadecimal digits.
    #[must_use]
    pub fn hex_id(&self) -> String {
        format!("{:016x}", self.id)
    }
}

impl fmt::Display for RegisteredDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.address, self.hex_id())
    }
}

impl Migrator {
    /// Returns the registered databases, each with its last address and the fencing token of its last runner.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Unreadable`] if an entry cannot be
    /// decoded.
    pub async fn databases(&self) -> Result<Vec<(RegisteredDatabase, Token)>, KvError> {
        let all = self.client.kv().all(RangeQuery::new(KeyRange::prefix(self.key("database\0")))).await?;
        let known = |item: &KeyValue| {
            let (address, token) = postcard::from_bytes(item.value.as_ref()?).ok()?;
            Some((RegisteredDatabase { id: parse_database_id(&item.key)?, address }, Token(token)))
        };
        let items = all.page.items.into_iter();
        items.map(|item| known(&item).ok_or(KvError::Unreadable { key: item.key })).collect()
    }

    /// Returns the ranks of the scripts that were started in `database` and not reverted. With `None`, considers all
    /// databases.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Unreadable`] if a key is malformed.
    pub async fn started_ranks(
        &self,
        database: Option<&RegisteredDatabase>,
    ) -> Result<BTreeSet<u64>, KvError> {
        let prefix =
            self.key(&format!("place\0{}", database.map(RegisteredDatabase::hex_id).unwrap_or_default()));
        let all = self.client.kv().all(RangeQuery::new(KeyRange::prefix(prefix)).keys_only()).await?;
        let items = all.page.items.into_iter();
        let rank =
            |item: KeyValue| parse_decimal(last_part(&item.key)).ok_or(KvError::Unreadable { key: item.key });
        items.map(rank).collect()
    }

    /// Returns the databases in which the script was started. A script is immutable while any such database exists.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Unreadable`] if a key refers to an
    /// unregistered database.
    pub async fn started_in(&self, migration: &Migration) -> Result<Vec<RegisteredDatabase>, KvError> {
        let started = RangeQuery::new(KeyRange::prefix(self.started_prefix(migration.rank))).keys_only();
        let started = self.client.kv().all(started).await?.page.items;
        let known = self.databases().await?;
        let identity = |item: KeyValue| {
            let found = known.iter().find(|(known, _)| Some(known.id) == parse_database_id(&item.key));
            found.map(|(known, _)| known.clone()).ok_or(KvError::Unreadable { key: item.key })
        };
        started.into_iter().map(identity).collect()
    }

    pub(super) fn database_key(&self, database: &RegisteredDatabase) -> Bytes {
        self.key(&format!("database\0{}", database.hex_id()))
    }

    pub(super) fn applied_key(&self, rank: u64, database: &RegisteredDatabase) -> Bytes {
        self.key(&format!("place\0{}\0{rank:020}", database.hex_id()))
    }

    /// Returns the prefix of the keys that record in which databases a script was started. Any such key makes the
    /// script immutable.
    pub(super) fn started_prefix(&self, rank: u64) -> Bytes {
        self.key(&format!("begun\0{rank:020}\0"))
    }

    /// Returns the key that records that a script was started in `database`, which makes the script immutable.
    pub(super) fn started_key(&self, rank: u64, database: &RegisteredDatabase) -> Bytes {
        [&self.started_prefix(rank)[..], database.hex_id().as_bytes()].concat().into()
    }
}

fn last_part(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == 0).next().unwrap_or_default()
}

/// Parses the database ID at the end of a key.
fn parse_database_id(key: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(last_part(key)).ok()?, 16).ok()
}

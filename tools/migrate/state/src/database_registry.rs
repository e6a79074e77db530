//! The registered databases, and the scripts applied to each. Only the runner writes these keys.

use std::{collections::BTreeSet, fmt};

use bytes::Bytes;
use sequor_client::{
    KeyRange, KeyValue, KvError, RangeQuery,
    protocol::Token,
    stored::{DecodeError, StoredValue as _},
};

use super::{
    Migration, Migrator,
    keys::{APPLIED, DATABASE, STARTED, StoredDatabase},
    parse_decimal,
};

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
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Decode`] if an entry cannot be
    /// decoded.
    pub async fn registered_databases(&self) -> Result<Vec<(RegisteredDatabase, Token)>, KvError> {
        let items =
            self.client.kv().all(RangeQuery::new(DATABASE.range_for_name(&self.name))).await?.page.items;
        let decode = |item: &KeyValue| {
            let id = parse_database_id(&item.key).ok_or_else(|| DecodeError::malformed(&item.key))?;
            let StoredDatabase { address, runner_token } = StoredDatabase::decode(item)?;
            Ok((RegisteredDatabase { id, address }, runner_token))
        };
        items.iter().map(decode).collect()
    }

    /// Returns the ranks of the scripts that were started in `database` and not reverted. With `None`, considers all
    /// databases.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Decode`] if a key is malformed.
    pub async fn started_script_ranks(
        &self,
        database: Option<&RegisteredDatabase>,
    ) -> Result<BTreeSet<u64>, KvError> {
        let prefix =
            APPLIED.key_with_suffix(&self.name, database.map(RegisteredDatabase::hex_id).unwrap_or_default());
        let all = self.client.kv().all(RangeQuery::new(KeyRange::prefix(prefix)).keys_only()).await?;
        let items = all.page.items.into_iter();
        let rank = |item: KeyValue| {
            parse_decimal(last_key_segment(&item.key)).ok_or_else(|| DecodeError::malformed(&item.key).into())
        };
        items.map(rank).collect()
    }

    /// Returns the databases in which the script was started. A script is immutable while any such database exists.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Decode`] if a key refers to an
    /// unregistered database.
    pub async fn databases_where_started(
        &self,
        migration: &Migration,
    ) -> Result<Vec<RegisteredDatabase>, KvError> {
        let started =
            RangeQuery::new(KeyRange::prefix(self.script_started_prefix(migration.rank))).keys_only();
        let started = self.client.kv().all(started).await?.page.items;
        let known = self.registered_databases().await?;
        let identity = |item: KeyValue| {
            let found = known.iter().find(|(known, _)| Some(known.id) == parse_database_id(&item.key));
            found.map(|(known, _)| known.clone()).ok_or_else(|| DecodeError::malformed(&item.key).into())
        };
        started.into_iter().map(identity).collect()
    }

    pub(super) fn database_key(&self, database: &RegisteredDatabase) -> Bytes {
        DATABASE.key_with_suffix(&self.name, database.hex_id())
    }

    pub(super) fn script_applied_key(&self, rank: u64, database: &RegisteredDatabase) -> Bytes {
        APPLIED.key_with_suffix(&self.name, format!("{}\0{rank:020}", database.hex_id()))
    }

    /// Returns the prefix of the keys that record in which databases a script was started. Any such key makes the
    /// script immutable.
    pub(super) fn script_started_prefix(&self, rank: u64) -> Bytes {
        STARTED.key_with_suffix(&self.name, format!("{rank:020}\0"))
    }

    /// Returns the key that records that a script was started in `database`, which makes the script immutable.
    pub(super) fn script_started_key(&self, rank: u64, database: &RegisteredDatabase) -> Bytes {
        [&self.script_started_prefix(rank)[..], database.hex_id().as_bytes()].concat().into()
    }
}

fn last_key_segment(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == 0).next().unwrap_or_default()
}

/// Parses the database ID at the end of a key.
fn parse_database_id(key: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(last_key_segment(key)).ok()?, 16).ok()
}

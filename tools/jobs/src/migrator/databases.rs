//! The databases that the log knows, and what each of them has. Only the runner writes this.

use std::{collections::BTreeSet, fmt};

use bytes::Bytes;

use sequor_client::{KeyValue, Keys, KvError, Query, protocol::Token};

use super::{Migration, Migrator, text_number};

/// Which database. Two databases can have one address, and one database two: only the number tells them apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// A number that the database itself says, and no other one.
    pub id: u64,
    /// Where it was reached, for people.
    pub address: String,
}

impl Identity {
    /// The number, as people see it.
    #[must_use]
    pub fn number(&self) -> String {
        format!("{:016x}", self.id)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.address, self.number())
    }
}

impl Migrator {
    /// The databases in which a runner has worked, and that nobody has forgotten. Each has its last address, and the
    /// token of the last runner there.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn databases(&self) -> Result<Vec<(Identity, Token)>, KvError> {
        let all = self.client.kv().all(Query::new(Keys::prefix(self.key("database\0")))).await?;
        let known = |item: &KeyValue| {
            let (address, token) = postcard::from_bytes(item.value.as_ref()?).ok()?;
            Some((Identity { id: id_of(&item.key)?, address }, Token(token)))
        };
        let items = all.selection.items.into_iter();
        items.map(|item| known(&item).ok_or(KvError::Unreadable { key: item.key })).collect()
    }

    /// The ranks of the scripts of which this database may have something: they were begun there, and not taken back.
    /// Without a database: of which any database may.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn ranks(&self, database: Option<&Identity>) -> Result<BTreeSet<u64>, KvError> {
        let prefix = self.key(&format!("place\0{}", database.map(Identity::number).unwrap_or_default()));
        let all = self.client.kv().all(Query::new(Keys::prefix(prefix)).keys_only()).await?;
        let items = all.selection.items.into_iter();
        let rank =
            |item: KeyValue| text_number(last_part(&item.key)).ok_or(KvError::Unreadable { key: item.key });
        items.map(rank).collect()
    }

    /// The databases because of which a script does not change.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn begun_in(&self, migration: &Migration) -> Result<Vec<Identity>, KvError> {
        let begun = Query::new(Keys::prefix(self.begun(migration.rank))).keys_only();
        let begun = self.client.kv().all(begun).await?.selection.items;
        let known = self.databases().await?;
        let identity = |item: KeyValue| {
            let found = known.iter().find(|(known, _)| Some(known.id) == id_of(&item.key));
            found.map(|(known, _)| known.clone()).ok_or(KvError::Unreadable { key: item.key })
        };
        begun.into_iter().map(identity).collect()
    }

    pub(super) fn database(&self, database: &Identity) -> Bytes {
        self.key(&format!("database\0{}", database.number()))
    }

    pub(super) fn place(&self, rank: u64, database: &Identity) -> Bytes {
        self.key(&format!("place\0{}\0{rank:020}", database.number()))
    }

    /// What the keys begin with that keep a script from changing.
    pub(super) fn begun(&self, rank: u64) -> Bytes {
        self.key(&format!("begun\0{rank:020}\0"))
    }

    /// The one of them for this database.
    pub(super) fn begun_at(&self, rank: u64, database: &Identity) -> Bytes {
        [&self.begun(rank)[..], database.number().as_bytes()].concat().into()
    }
}

fn last_part(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == 0).next().unwrap_or_default()
}

/// The number of a database at the end of a key.
fn id_of(key: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(last_part(key)).ok()?, 16).ok()
}

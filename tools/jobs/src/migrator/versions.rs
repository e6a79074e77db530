//! Which versions of the program run, and which may still start.

use std::time::Duration;

use bytes::Bytes;

use sequor_client::{
    Compare, KeyValue, Keys, Kv, KvError, Lease, Query, Relation, Step, Transaction,
    protocol::Purpose,
    recipe::{is_name, reserved},
};

use super::{Identity, Migrator, MigratorError, text_number};

impl Migrator {
    /// Says that this version of the program runs, as long as the lease lives. Scripts that need it to be gone wait.
    ///
    /// # Errors
    ///
    /// [`MigratorError::TooOld`]: a script has taken away what it needs. It must not start.
    pub async fn instance(&self, version: u64, ttl: Duration) -> Result<Lease, MigratorError> {
        if !is_name(&self.name) {
            return Err(MigratorError::Name);
        }
        let (kv, lease) = (self.client.kv(), self.client.lease_for(Purpose::Lock, ttl).await?);
        loop {
            let (least, unmoved) = self.least(&kv).await?;
            if version < least {
                return Err(MigratorError::TooOld { version, least });
            }
            let live = self.version(&format!("live\0{version:020}\0{:016x}", lease.id().0));
            let live = Step::put(live, "").with_lease(lease.id());
            if kv.transact(Transaction::new().when(unmoved).then(live)).await?.unmet.is_none() {
                return Ok(lease);
            }
        }
    }

    /// The versions that run now, the oldest first, and how many of each.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn versions(&self) -> Result<Vec<(u64, usize)>, KvError> {
        let prefix = self.version("live\0");
        let live = self.client.kv().all(Query::new(Keys::prefix(prefix.clone())).keys_only()).await?;
        let mut versions: Vec<(u64, usize)> = Vec::new();
        for item in &live.selection.items {
            let version = item.key.get(prefix.len()..prefix.len() + 20).and_then(text_number).unwrap_or(0);
            match versions.last_mut().filter(|last| last.0 == version) {
                Some(last) => last.1 += 1,
                None => versions.push((version, 1)),
            }
        }
        Ok(versions)
    }

    /// The oldest version that may start, and a condition that holds as long as nobody has raised it.
    async fn least(&self, kv: &Kv) -> Result<(u64, Compare), KvError> {
        let keys = Keys::prefix(self.version("least\0"));
        let (all, mut least) = (kv.all(Query::new(keys.clone())).await?, 0);
        for item in all.selection.items {
            least = least.max(number(&item).ok_or(KvError::Unreadable { key: item.key })?);
        }
        Ok((least, Compare::Modified(keys, Relation::Less, all.revision.plus(1))))
    }

    /// The key with the oldest version that can work with what a script has done to a database.
    pub(super) fn needs(&self, rank: u64, database: &Identity) -> Bytes {
        self.version(&format!("least\0{}\0{rank:020}", database.number()))
    }

    /// The number that a key has, 0 without it, and a condition that holds as long as nobody has written it.
    pub(super) async fn number(&self, kv: &Kv, key: Bytes) -> Result<(u64, Compare), KvError> {
        Ok(match kv.get(key.clone()).await? {
            Some(found) => {
                let unmoved = Compare::Modified(Keys::One(key), Relation::Equal, found.modified);
                (number(&found).ok_or(KvError::Unreadable { key: found.key })?, unmoved)
            }
            None => (0, Compare::absent(key)),
        })
    }

    /// Holds if no version older than this runs.
    pub(super) fn nobody_below(&self, least: u64) -> Compare {
        let older = Keys::between(self.version("live\0"), self.version(&format!("live\0{least:020}")));
        Compare::Version(older, Relation::Equal, 0)
    }

    pub(super) fn version(&self, rest: &str) -> Bytes {
        [&reserved("version", &self.name)[..], rest.as_bytes()].concat().into()
    }
}

fn number(item: &KeyValue) -> Option<u64> {
    text_number(item.value.as_ref()?)
}

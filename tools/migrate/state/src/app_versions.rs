//! Tracks the application versions that are running, and the minimum version that may start.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, KeyRange, Kv, KvError, Lease, Op, RangeQuery, Transaction,
    protocol::SessionPurpose,
    stored::{DecodeError, StoredValue as _, is_valid_object_name},
};

use super::{
    Migrator, MigratorError, RegisteredDatabase,
    keys::{INSTANCE, MIN_VERSION, MinVersion},
    parse_decimal,
};

impl Migrator {
    /// Registers a running instance of application version `version` for the lifetime of the returned lease. Scripts
    /// that require a newer version wait until the lease ends.
    ///
    /// # Errors
    ///
    /// Returns [`MigratorError::TooOld`] if a script has removed something that this version needs. The application
    /// instance must then not start.
    pub async fn register_app_instance(&self, version: u64, ttl: Duration) -> Result<Lease, MigratorError> {
        if !is_valid_object_name(&self.name) {
            return Err(MigratorError::InvalidName);
        }

        let kv = self.client.kv();
        let lease = self.client.lease_for_purpose(SessionPurpose::Lock, ttl).await?;
        loop {
            let (min_version, unchanged) = self.read_min_app_version(&kv).await?;
            if version < min_version {
                return Err(MigratorError::TooOld { version, min_version });
            }
            let live = INSTANCE.key_with_suffix(&self.name, format!("{version:020}\0{:016x}", lease.id().0));
            let live = Op::put(live, "").with_lease(lease.id());
            if kv.transact(Transaction::new().when(unchanged).then(live)).await?.failed_compare.is_none() {
                return Ok(lease);
            }
        }
    }

    /// Returns the running versions, oldest first, each with its number of instances.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn instance_counts_by_version(&self) -> Result<Vec<(u64, usize)>, KvError> {
        let prefix = INSTANCE.key(&self.name);
        let live =
            self.client.kv().all(RangeQuery::new(KeyRange::prefix(prefix.clone())).keys_only()).await?;
        let mut versions: Vec<(u64, usize)> = Vec::new();
        for item in &live.page.items {
            let version = item.key.get(prefix.len()..prefix.len() + 20).and_then(parse_decimal);
            let version = version.ok_or_else(|| DecodeError::malformed(&item.key))?;
            match versions.last_mut().filter(|last| last.0 == version) {
                Some(last) => last.1 += 1,
                None => versions.push((version, 1)),
            }
        }
        Ok(versions)
    }

    /// Returns the minimum version that may start, and a compare that succeeds unless the minimum has been raised
    /// since.
    async fn read_min_app_version(&self, kv: &Kv) -> Result<(u64, Compare), KvError> {
        let keys = MIN_VERSION.range_for_name(&self.name);
        let all = kv.all(RangeQuery::new(keys.clone())).await?;
        let mut min_version = 0;
        for item in all.page.items {
            min_version = min_version.max(MinVersion::decode(&item)?.0);
        }
        Ok((min_version, Compare::Modified(keys, CompareOp::Less, all.revision.plus(1))))
    }

    /// Returns the key that stores the minimum version that a script requires in `database`.
    pub(super) fn min_app_version_key(&self, rank: u64, database: &RegisteredDatabase) -> Bytes {
        MIN_VERSION.key_with_suffix(&self.name, format!("{}\0{rank:020}", database.hex_id()))
    }

    /// Returns a compare that succeeds if no version older than `min_version` is running.
    pub(super) fn no_older_version_compare(&self, min_version: u64) -> Compare {
        let older = KeyRange::between(
            INSTANCE.key(&self.name),
            INSTANCE.key_with_suffix(&self.name, format!("{min_version:020}")),
        );
        Compare::Version(older, CompareOp::Equal, 0)
    }
}

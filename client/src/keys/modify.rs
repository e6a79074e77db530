//! A compare-and-set loop in which the callers of one client queue by key, so that they do not conflict.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use bytes::Bytes;
use tokio::time::timeout;

use crate::{
    IntoBytes,
    error::CallError,
    keys::{
        backoff::CasBackoff,
        kv::{CasResult, Kv, KvError},
    },
    protocol::{ReadConsistency, Revision},
};

impl Kv {
    /// Atomically replaces the value of a key with the result of `change`, and returns the new revision. `change` gets
    /// the value, or `None` if the key does not exist. The key keeps its lease.
    ///
    /// `change` may get an outdated value, and then runs again. It should therefore have no side effects.
    ///
    /// The calls of one client for the same key run in FIFO order, and each continues with the value that the previous
    /// one wrote. After a conflict with another writer, a call waits like [`CasBackoff`].
    ///
    /// ```no_run
    /// # async fn example(kv: sequor_client::Kv) -> Result<(), sequor_client::KvError> {
    /// kv.modify("guests", |old| Ok::<_, sequor_client::KvError>([old.unwrap_or_default(), b"Ada\n"].concat())).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - The error that `change` returns for the current value. Nothing was written.
    /// - [`KvError::Read`] with [`CallError::Contended`] if the wait for earlier calls, or the conflicts, last for the
    ///   request timeout. Nothing was written.
    /// - The errors of [`Kv::get`] and [`Kv::transact`]. The write may have been applied, as after a cancellation.
    pub async fn modify<V: IntoBytes, E: From<KvError>>(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<&[u8]>) -> Result<V, E>,
    ) -> Result<Revision, E> {
        let key = key.into_bytes();
        let client = self.client();
        let queue = client.extension_state::<KeyQueues>().join(&key);
        let turn = timeout(client.config().request_timeout, queue.last_write.lock()).await;
        let mut last_write = turn.map_err(|_elapsed| KvError::Read(CallError::Contended))?;

        let mut backoff = CasBackoff::new(client);
        loop {
            let is_cached = last_write.is_some();
            let old = match last_write.take() {
                None => self.read_version(key.clone()).await?,
                cached => cached,
            };
            let value = match change(old.as_ref().map(|old| &old.value[..])) {
                Ok(value) => value.into_bytes(),
                // No compare verifies the value behind an error, so that value has to come from a read.
                Err(_) if is_cached => continue,
                Err(error) => return Err(error),
            };

            let result = match old {
                Some(old) => self.update(key.clone(), value.clone(), old.revision).await,
                None => self.create(key.clone(), value.clone()).await,
            };
            if let CasResult::Written { revision } = result? {
                *last_write = Some(Version { value, revision });
                return Ok(revision);
            }
            backoff.sleep_after_conflict().await.map_err(KvError::Read)?;
        }
    }

    /// Reads a key linearizably, whatever the handle's read consistency is.
    async fn read_version(&self, key: Bytes) -> Result<Option<Version>, KvError> {
        let found = self.with_reads(ReadConsistency::Leader).get(key).await?;
        Ok(found.map(|found| Version { value: found.value.unwrap_or_default(), revision: found.modified }))
    }
}

/// A value of a key, and the revision that wrote it.
struct Version {
    value: Bytes,
    revision: Revision,
}

/// The queues of the keys that a client is modifying.
#[derive(Default)]
struct KeyQueues(Mutex<BTreeMap<Bytes, Weak<KeyQueue>>>);

impl KeyQueues {
    fn by_key(&self) -> MutexGuard<'_, BTreeMap<Bytes, Weak<KeyQueue>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn join(self: Arc<Self>, key: &Bytes) -> Arc<KeyQueue> {
        let mut by_key = self.by_key();
        if let Some(queue) = by_key.get(key).and_then(Weak::upgrade) {
            return queue;
        }

        let last_write = tokio::sync::Mutex::default();
        let queue = Arc::new(KeyQueue { queues: Arc::clone(&self), key: key.clone(), last_write });
        by_key.insert(key.clone(), Arc::downgrade(&queue));
        queue
    }
}

/// The queue of one key. It exists as long as it has a caller.
struct KeyQueue {
    queues: Arc<KeyQueues>,
    key: Bytes,
    /// What the previous caller wrote, or `None` if it failed. The current caller holds this FIFO lock.
    last_write: tokio::sync::Mutex<Option<Version>>,
}

impl Drop for KeyQueue {
    fn drop(&mut self) {
        let mut by_key = self.queues.by_key();
        // Another thread may already have replaced this queue.
        if by_key.get(&self.key).is_some_and(|queue| queue.strong_count() == 0) {
            by_key.remove(&self.key);
        }
    }
}

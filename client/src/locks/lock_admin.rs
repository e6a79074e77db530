//! Listing the holders and waiters of locks.

use crate::{
    Client, KvError, Listing, LockQueueEntry, RangeQuery, protocol::Revision, stored::kinds::LOCK_ENTRY,
};

/// Inspects the holders and waiters of locks. Created by [`Client::locks`].
#[derive(Clone, Copy, Debug)]
pub struct Locks<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that inspects the holders and waiters of locks.
    #[must_use]
    pub fn locks(&self) -> Locks<'_> {
        Locks { client: self }
    }
}

impl Locks<'_> {
    /// Returns the holders and waiters of a lock, in queue order.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed, and
    /// [`KvError::Decode`] if an entry cannot be decoded.
    pub async fn entries(self, lock: &str) -> Result<Vec<LockQueueEntry>, KvError> {
        self.entries_at(lock, None).await
    }

    /// Returns the holders and waiters of a lock at a revision.
    pub(crate) async fn entries_at(
        self,
        lock: &str,
        at: Option<Revision>,
    ) -> Result<Vec<LockQueueEntry>, KvError> {
        let query = RangeQuery { at, ..RangeQuery::new(LOCK_ENTRY.range_for_name(lock)) };
        let queue = self.client.kv().all(query).await?;
        let mut all: Vec<_> =
            queue.page.items.iter().map(LockQueueEntry::decode).collect::<Result<_, _>>()?;
        all.sort_by_key(|entry| entry.enqueued_revision);
        Ok(all)
    }

    /// Returns the holders of a lock.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed, and
    /// [`KvError::Decode`] if an entry cannot be decoded.
    pub async fn holders(self, lock: &str) -> Result<Vec<LockQueueEntry>, KvError> {
        let mut all = self.entries(lock).await?;
        all.retain(|entry| entry.token.is_some());
        Ok(all)
    }

    /// Returns the holders of all locks whose names start with `prefix`, each with the name of its lock.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn holders_with_prefix(
        self,
        prefix: &str,
    ) -> Result<Listing<(String, LockQueueEntry)>, KvError> {
        let entries =
            self.client.kv().all(RangeQuery::new(LOCK_ENTRY.range_for_name_prefix(prefix))).await?.page.items;
        let mut entries: Listing<_> = entries.iter().map(LockQueueEntry::decode_with_name).collect();
        entries.items.retain(|(_, entry)| entry.token.is_some());
        Ok(entries)
    }
}

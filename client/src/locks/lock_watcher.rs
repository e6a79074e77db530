//! Lists and watches the holders and waiters of all locks and elections, for monitoring.

use std::collections::BTreeMap;

use crate::{
    Locks,
    keys::{
        kv::KvError,
        watch::{WatchEvent, Watcher},
    },
    locks::lock::{LockError, LockQueueEntry},
    protocol::{KeyChange, RangeQuery, WatchQuery},
    stored::{DecodeError, Listing, kinds::LOCK_ENTRY},
};

/// A change to a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockChange {
    /// The name of the lock.
    pub lock: String,
    /// The affected entry. It has a fencing token if it holds the lock or held it until this change.
    pub entry: LockQueueEntry,
    /// The kind of change.
    pub kind: LockChangeKind,
}

/// The kind of a [`LockChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockChangeKind {
    /// The client joined the queue because the lock was not free.
    Enqueued,
    /// The client acquired the lock.
    Acquired,
    /// The client released the lock, or its lease ended.
    Released,
    /// The client left the queue without acquiring the lock: it stopped waiting, or its lease ended.
    Cancelled,
}

impl LockChange {
    fn from_change(KeyChange { current: now, previous }: &KeyChange) -> Result<Option<Self>, DecodeError> {
        let exists = now.value.is_some();
        let Some(item) = exists.then_some(now).or(previous.as_ref()) else { return Ok(None) };
        let (lock, entry) = LockQueueEntry::decode_with_name(item)?;
        let kind = match (exists, entry.token.is_some()) {
            (true, false) => LockChangeKind::Enqueued,
            (true, true) => LockChangeKind::Acquired,
            (false, true) => LockChangeKind::Released,
            (false, false) => LockChangeKind::Cancelled,
        };
        Ok(Some(Self { lock, entry, kind }))
    }
}

/// An ordered stream of changes to all locks, created by [`Locks::watch_all`]. Intended for monitoring: if the
/// reader falls behind a compaction, the compacted changes are skipped.
#[derive(Debug)]
pub struct LockChangeWatcher {
    watcher: Watcher,
    /// Whether the watcher is delivering a snapshot rather than changes.
    is_in_snapshot: bool,
}

impl LockChangeWatcher {
    /// Waits for the next change, without a timeout. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Watch`] if a broker rejects the watch permanently or the client is closed, and
    /// [`LockError::Kv`] if an entry cannot be decoded. Later calls are then unreliable.
    pub async fn next(&mut self) -> Result<LockChange, LockError> {
        loop {
            match self.watcher.recv().await? {
                WatchEvent::Reset => self.is_in_snapshot = true,
                WatchEvent::Progress(_) => self.is_in_snapshot = false,
                WatchEvent::Changed(changed) => {
                    if let Some(change) = LockChange::from_change(&changed)?.filter(|_| !self.is_in_snapshot)
                    {
                        return Ok(change);
                    }
                }
            }
        }
    }
}

impl Locks<'_> {
    /// Returns all locks that have a holder or a waiter, by name. The entries of each lock are in queue order.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn list(self) -> Result<Listing<(String, Vec<LockQueueEntry>)>, KvError> {
        let queues = self.client.kv().all(RangeQuery::new(LOCK_ENTRY.all_keys())).await?;
        let mut locks = BTreeMap::<_, Vec<_>>::new();
        let Listing { items, decode_errors } =
            queues.page.items.iter().map(LockQueueEntry::decode_with_name).collect();
        for (lock, entry) in items {
            locks.entry(lock).or_default().push(entry);
        }
        locks.values_mut().for_each(|entries| entries.sort_by_key(|entry| entry.enqueued_revision));
        Ok(Listing { items: locks.into_iter().collect(), decode_errors })
    }

    /// Watches all locks from now on.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond in time, if the client is closed, or if it has reached
    /// its limit of open watches and tails. The watcher itself reports later rejections.
    pub async fn watch_all(self) -> Result<LockChangeWatcher, KvError> {
        let watcher = self.client.kv().watch(WatchQuery::new(LOCK_ENTRY.all_keys()).with_previous()).await?;
        Ok(LockChangeWatcher { watcher, is_in_snapshot: false })
    }
}

//! Observes the holder of a lock as it changes.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Locks,
    keys::{
        kv::KvError,
        watch::{WatchEvent, Watcher},
    },
    locks::lock::{LockError, LockQueueEntry},
    protocol::{Token, WatchQuery},
    stored::kinds::LOCK_ENTRY,
};

impl Locks<'_> {
    /// Watches the holder of a lock. Use this to observe the leader of an election.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond in time, if the client is closed, or if it has reached
    /// its limit of open watches and tails.
    pub async fn watch_holder(self, lock: &str) -> Result<HolderWatcher, KvError> {
        let watch = WatchQuery::new(LOCK_ENTRY.range_for_name(lock)).with_snapshot();
        Ok(HolderWatcher {
            watcher: self.client.kv().watch(watch).await?,
            entries: BTreeMap::new(),
            last_reported_token: None,
        })
    }
}

/// Watches the holder of a lock. Created by [`Locks::watch_holder`].
#[derive(Debug)]
pub struct HolderWatcher {
    watcher: Watcher,
    entries: BTreeMap<Bytes, LockQueueEntry>,
    /// The fencing token of the last holder that `next` returned.
    last_reported_token: Option<Option<Token>>,
}

impl HolderWatcher {
    /// Returns the current holder on the first call, and then waits for each change of holder. Returns `None` if the
    /// lock is free. Short-lived holders may be skipped. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Watch`] if a broker rejects the watch permanently or the client is closed, and
    /// [`LockError::Kv`] if an entry cannot be decoded. Later calls are then unreliable.
    pub async fn next(&mut self) -> Result<Option<LockQueueEntry>, LockError> {
        loop {
            match self.watcher.recv().await? {
                WatchEvent::Reset => self.entries.clear(),
                WatchEvent::Changed(change) if change.current.value.is_none() => {
                    self.entries.remove(&change.current.key);
                }
                WatchEvent::Changed(change) => {
                    let entry = LockQueueEntry::decode(&change.current)?;
                    self.entries.insert(change.current.key, entry);
                }
                WatchEvent::Progress(_) => {
                    let holds = self.entries.values().filter(|entry| entry.token.is_some());
                    let holder = holds.min_by_key(|entry| entry.enqueued_revision).cloned();
                    let token = holder.as_ref().and_then(|holder| holder.token);
                    if self.last_reported_token != Some(token) {
                        self.last_reported_token = Some(token);
                        return Ok(holder);
                    }
                }
            }
        }
    }
}

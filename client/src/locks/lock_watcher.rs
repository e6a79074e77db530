//! All locks and elections at once, for those who only look on: who has them, who waits, and what changes.

use std::collections::BTreeMap;

use crate::{
    client::Client,
    error::TailError,
    keys::{
        kv::KvError,
        watch::{Watched, Watcher},
    },
    locks::lock::{Claimant, QUEUES},
    protocol::{Changed, Keys, Query, Watch},
};

/// Something that has happened to a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockChange {
    /// The name of the lock.
    pub lock: String,
    /// Whom it has happened to. It has a token if it holds the lock, or has held it until now.
    pub claimant: Claimant,
    /// What has happened.
    pub kind: LockChangeKind,
}

/// What a claimant has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockChangeKind {
    /// It has asked for the lock, and the lock was not free.
    Waits,
    /// It has got the lock.
    Took,
    /// It holds the lock no longer: it has released it, or its lease has ended.
    Left,
    /// It has left the queue without the lock: it did not want to wait any longer, or its lease has ended.
    WentWithout,
}

impl LockChange {
    fn of(Changed { now, previous }: &Changed) -> Option<Self> {
        let is_there = now.value.is_some();
        let (lock, claimant) = Claimant::with_lock(if is_there { now } else { previous.as_ref()? })?;
        let kind = match (is_there, claimant.token.is_some()) {
            (true, false) => LockChangeKind::Waits,
            (true, true) => LockChangeKind::Took,
            (false, true) => LockChangeKind::Left,
            (false, false) => LockChangeKind::WentWithout,
        };
        Some(Self { lock, claimant, kind })
    }
}

/// The changes of all locks, in order, from [`Client::watch_locks`]. It is for people to see. If its reader is so slow
/// that the brokers have compacted a change, that change is left out.
#[derive(Debug)]
pub struct LockWatcher {
    watcher: Watcher,
    /// The watcher tells what is there, and not what has changed.
    is_in_snapshot: bool,
}

impl LockWatcher {
    /// The next change. Waits without a limit; cancel safe.
    ///
    /// # Errors
    ///
    /// [`TailError`]; the watcher then stops working.
    pub async fn next(&mut self) -> Result<LockChange, TailError> {
        loop {
            match self.watcher.next().await? {
                Watched::Begin => self.is_in_snapshot = true,
                Watched::Until(_) => self.is_in_snapshot = false,
                Watched::Changed(changed) => {
                    if let Some(change) = LockChange::of(&changed).filter(|_| !self.is_in_snapshot) {
                        return Ok(change);
                    }
                }
            }
        }
    }
}

impl Client {
    /// All locks that somebody holds or waits for, by name. Their claimants are in the order in which they asked.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn locks(&self) -> Result<BTreeMap<String, Vec<Claimant>>, KvError> {
        let queues = self.kv().all(Query::new(Keys::prefix(QUEUES))).await?;
        let mut locks = BTreeMap::<_, Vec<_>>::new();
        for (lock, claimant) in queues.selection.items.iter().filter_map(Claimant::with_lock) {
            locks.entry(lock).or_default().push(claimant);
        }
        locks.values_mut().for_each(|claimants| claimants.sort_by_key(|claimant| claimant.since));
        Ok(locks)
    }

    /// Follows all locks from now on.
    ///
    /// # Errors
    ///
    /// [`KvError`]. The watcher reports later refusals of the brokers.
    pub async fn watch_locks(&self) -> Result<LockWatcher, KvError> {
        let watcher = self.kv().watch(Watch::new(Keys::prefix(QUEUES)).with_previous()).await?;
        Ok(LockWatcher { watcher, is_in_snapshot: false })
    }
}

//! Short-lived locks that share one lease and one write session per client and TTL.
//!
//! A [`Lock`](crate::Lock) costs five log entries: it has a lease and a session of its own. A [`SharedLeaseLock`] costs
//! none, because its caller's own transactions write and delete its key. It never waits, and it is an ordinary holder
//! for those who do.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    key_watch::KeyWatch,
    lock::{put_holder_entry_op, queue_key},
};
use crate::{
    CallError, Client, Compare, CompareOp, KeyRange, Kv, KvError, Lease, LeaseValidity, Op, Transaction,
    keys::write_session::SessionKind,
    protocol::{SessionPurpose, Token},
    stored::{is_valid_object_name, kinds::LOCK_ENTRY},
};

/// A shared lease is revoked once no lock has been acquired with it for this long, and its last lock is released.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// A lock watches its key only if it is held for longer than this.
const WATCH_DELAY: Duration = Duration::from_millis(100);
/// The delay before a failed release is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The shared leases of a client, by TTL.
#[derive(Debug, Default)]
pub(crate) struct SharedLeases(Mutex<BTreeMap<Duration, Arc<tokio::sync::Mutex<Weak<SharedLease>>>>>);

#[derive(Debug)]
struct SharedLease {
    lease: Lease,
    kv: Kv,
    /// The number of locks that have used this lease.
    use_count: AtomicU64,
    /// Set when a write had an unknown outcome. The lease then gets no further locks, so that it ends and takes any
    /// stray key with it.
    is_retired: AtomicBool,
}

impl SharedLeases {
    async fn get_or_grant(&self, client: &Client, ttl: Duration) -> Result<Arc<SharedLease>, CallError> {
        let slot = {
            let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            // Remove the slots that nobody uses, in case each call has another TTL.
            if !slots.contains_key(&ttl) {
                slots.retain(|_, slot| slot.try_lock().map_or(true, |lease| lease.strong_count() > 0));
            }
            Arc::clone(slots.entry(ttl).or_default())
        };
        let mut slot = slot.lock().await;
        let is_usable =
            |it: &Arc<SharedLease>| !it.is_retired.load(Ordering::Relaxed) && it.lease.remaining() >= ttl / 2;
        if let Some(shared) = slot.upgrade().filter(is_usable) {
            return Ok(shared);
        }

        let lease = client.lease_for_purpose(SessionPurpose::Lock, ttl).await?;
        let shared = Arc::new(SharedLease {
            lease,
            kv: client.kv_in_session(SessionKind::Coordination),
            use_count: AtomicU64::new(0),
            is_retired: AtomicBool::new(false),
        });
        *slot = Arc::downgrade(&shared);
        client.spawn(|_| hold_lease_until_idle(Arc::clone(&shared)));
        Ok(shared)
    }
}

async fn hold_lease_until_idle(shared: Arc<SharedLease>) {
    let mut uses = None;
    while uses.replace(shared.use_count.load(Ordering::Relaxed)) != uses
        && !shared.is_retired.load(Ordering::Relaxed)
    {
        if timeout(IDLE_TIMEOUT, shared.lease.wait_for_confirmed_end()).await.is_ok() {
            return;
        }
    }
}

/// A lock with one slot that was acquired together with a write. Dropping it releases it in the background.
///
/// The lock costs no log entry of its own: a client's locks with the same TTL share a lease, and the caller's
/// transactions write and delete its key. It excludes the holders of a [`Lock`](crate::Lock) with the same name.
#[derive(Debug)]
pub struct SharedLeaseLock {
    shared: Arc<SharedLease>,
    key: Bytes,
    token: Token,
    key_watch: Option<KeyWatch>,
    /// What the release writes besides deleting the key, or `None` once the lock is released.
    undo_ops_on_release: Option<Vec<Op>>,
}

impl SharedLeaseLock {
    /// Commits `txn` and acquires the lock `name`, or does neither. The release applies `undo`, unless
    /// [`clear_undo_ops`](Self::clear_undo_ops) was called or the lock is lost. Cancel safe. `value` describes the
    /// holder.
    ///
    /// Returns `None` if the name is invalid, the lock is not free, a compare of `txn` fails, or a request fails. A
    /// write with an unknown outcome is undone in the background.
    pub async fn try_acquire(
        client: &Client,
        name: &str,
        value: Bytes,
        ttl: Duration,
        txn: Transaction,
        undo: Vec<Op>,
    ) -> Option<Self> {
        if !is_valid_object_name(name) {
            return None;
        }

        let shared =
            timeout(client.config().request_timeout, client.shared_leases().get_or_grant(client, ttl));
        let shared = shared.await.ok()?.ok()?;
        let number = format!("{:x}", shared.use_count.fetch_add(1, Ordering::Relaxed));
        let key = Bytes::from([&queue_key(name, 1, shared.lease.id()), number.as_bytes()].concat());
        let txn = txn
            .when(Compare::Version(LOCK_ENTRY.range_for_name(name), CompareOp::Equal, 0))
            .then(put_holder_entry_op(&key, value, shared.lease.id()));
        let lock = Self { shared, key, token: Token(0), key_watch: None, undo_ops_on_release: Some(undo) };
        // The task outlives a cancelled caller, so that the release follows the write. Closing the client waits for it.
        let (acquired, receiver) = oneshot::channel();
        client.update_pending_revoke_count(false);
        client.spawn(|client| async move {
            drop(acquired.send(lock.commit_acquisition(txn).await));
            client.update_pending_revoke_count(true);
        });
        receiver.await.ok()?
    }

    /// Commits the transaction that writes the key, and returns the lock if it is now held.
    async fn commit_acquisition(mut self, txn: Transaction) -> Option<Self> {
        match self.shared.kv.transact(txn).await {
            Ok(done) if done.failed_compare.is_none() => {
                self.token = Token(done.revision.0);
                self.key_watch =
                    Some(KeyWatch::start(self.kv().client(), self.key.clone(), self.token, WATCH_DELAY));
                return self.shared.lease.ensure_half_ttl_remains().await.then_some(self);
            }
            Err(error) if error.rejection().is_none() => {
                self.shared.is_retired.store(true, Ordering::Relaxed);
            }
            _ => self.mark_released(),
        }
        None
    }

    /// Returns the fencing token, which is the revision of the transaction that acquired the lock.
    pub fn token(&self) -> Token {
        self.token
    }

    /// Returns the key-value handle whose write session the locks of this lease share.
    pub fn kv(&self) -> &Kv {
        &self.shared.kv
    }

    /// Returns a handle that reports how long the lock is guaranteed to be held.
    pub fn validity(&self) -> LeaseValidity {
        let mut validity = self.shared.lease.validity();
        validity.is_key_deleted = self.key_watch.as_ref().map(KeyWatch::is_deleted);
        validity
    }

    /// Returns a transaction with a compare that holds only while this lock is held.
    pub fn transaction_if_held(&self) -> Transaction {
        Transaction::new().when(Compare::Version(KeyRange::One(self.key.clone()), CompareOp::Greater, 0))
    }

    /// Makes the release keep what was written with the acquisition.
    pub fn clear_undo_ops(&mut self) {
        self.undo_ops_on_release.iter_mut().for_each(Vec::clear);
    }

    /// Returns the operation that releases the lock. Call [`mark_released`](Self::mark_released) once it is committed.
    /// From now on, the deletion of the key does not count as a loss of the lock.
    pub fn release_op(&self) -> Op {
        self.key_watch.iter().for_each(KeyWatch::stop);
        Op::delete(KeyRange::One(self.key.clone()))
    }

    /// Notes that [`release_op`](Self::release_op) is committed, so that dropping the lock writes nothing.
    pub fn mark_released(&mut self) {
        self.undo_ops_on_release = None;
    }

    fn build_release_txn(&self) -> Option<Transaction> {
        let undo = self.undo_ops_on_release.as_ref()?.iter().cloned();
        Some(undo.fold(self.transaction_if_held().then(self.release_op()), Transaction::then))
    }

    /// Releases the lock.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out. The release then continues in the background.
    pub async fn release(mut self) -> Result<(), KvError> {
        if let Some(txn) = self.build_release_txn() {
            self.shared.kv.transact(txn).await?;
            self.mark_released();
        }
        Ok(())
    }
}

impl Drop for SharedLeaseLock {
    fn drop(&mut self) {
        self.key_watch.iter().for_each(KeyWatch::mark_deleted);
        let Some(txn) = self.build_release_txn() else { return };
        let shared = Arc::clone(&self.shared);
        let client = self.shared.kv.client();

        // Outside a runtime, nothing renews the lease either.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }

        client.update_pending_revoke_count(false);
        client.spawn(|client| async move {
            while let Err(error) = shared.kv.transact(txn.clone()).await {
                shared.is_retired.store(true, Ordering::Relaxed);
                // Without other locks, ending the lease releases this one.
                if !error.is_outage() || shared.lease.has_ended() || Arc::strong_count(&shared) == 1 {
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
            drop(shared);
            client.update_pending_revoke_count(true);
        });
    }
}

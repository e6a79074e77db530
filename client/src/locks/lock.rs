//! Locks and leader elections, built on a queue of keys.
//!
//! A client that wants a lock puts a key with a lease into the lock's queue, which is ordered by creation revision.
//! When its key reaches the front, the client writes the key again. The revision of that write is the *fencing token*,
//! so each holder has a higher token than the previous one.
//!
//! ```text
//!   \0lock\0entry\0NAME\0SLOTS LEASE -> StoredLockEntry   a queue entry; deleted when its lease ends
//! ```
//!
//! While a client waits, its key is attached to a separate, short *waiter lease*. A waiter that dies therefore does not
//! block the queue for long, whatever the lock's TTL. A waiter whose lease expired rejoins at the end of the queue,
//! however long it was paused or disconnected.
//!
//! All keys in a queue specify the same number of slots. A client that specifies a different number cannot join.
//!
//! A lock alone does not stop a former holder from writing, because a paused process does not know that its lease has
//! expired. A fence does: the brokers reject every write to a fenced scope that lacks the current fencing token
//! (Kleppmann, "Designing Data-Intensive Applications", chapter 8).

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use thiserror::Error;
use tokio::time::timeout;

use crate::{
    IntoBytes,
    client::{Client, REVOKE_TIMEOUT},
    core::Transaction,
    error::{CallError, TailError},
    keys::{
        kv::{Kv, KvError},
        watch::WatchEvent,
        write_session::SessionKind,
    },
    locks::{
        key_watch::KeyWatch,
        lease::{Lease, LeaseValidity},
    },
    protocol::{
        Compare, CompareOp, FailedCompare, FenceScope, KeyRange, KeyValue, LeaseId, Offset, Op, OpResult,
        RangeQuery, Rejection, Revision, SessionPurpose, Token, TransactionResult, WatchQuery,
        limits::{LOCK_SLOTS_MAX, NAME_BYTES_MAX},
    },
    stored::{
        DecodeError, StoredValue as _, is_valid_object_name, kinds::LOCK_ENTRY, locks::StoredLockEntry,
    },
};

/// Default TTL of a lock.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// Initial TTL of a waiter's lease, unless the lock's TTL is shorter. The TTL doubles each time the lease expires, so
/// that waiters on an overloaded machine eventually keep their position in the queue.
const WAITER_TTL: Duration = Duration::from_secs(3);

fn put_queue_entry_op(key: &Bytes, entry: &StoredLockEntry, lease: LeaseId) -> Op {
    Op::put(key.clone(), entry.encode()).with_lease(lease)
}

/// Returns the key of a lock's queue for the holder lease `lease`. Keys with the same number of slots share a prefix.
pub(super) fn queue_key(name: &str, slots: usize, lease: LeaseId) -> Bytes {
    LOCK_ENTRY.key_with_suffix(name, format!("{slots:08x}{:016x}", lease.0))
}

/// Returns the operation that writes the queue entry of a holder.
pub(super) fn put_holder_entry_op(key: &Bytes, value: Bytes, lease: LeaseId) -> Op {
    put_queue_entry_op(key, &StoredLockEntry { is_held: true, value }, lease)
}

/// An entry in a lock's queue: a holder or a waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockQueueEntry {
    /// The lease that the entry is attached to.
    pub lease: LeaseId,
    /// The description that the client set with [`LockBuilder::value`].
    pub value: Bytes,
    /// The fencing token, or `None` for a waiter.
    pub token: Option<Token>,
    /// The revision at which the client joined the queue.
    pub enqueued_revision: Revision,
}

impl LockQueueEntry {
    pub(crate) fn decode(item: &KeyValue) -> Result<Self, DecodeError> {
        let StoredLockEntry { is_held, value } = StoredLockEntry::decode(item)?;
        let lease = item.lease.ok_or_else(|| DecodeError::malformed(&item.key))?;
        Ok(Self {
            lease,
            value,
            token: is_held.then_some(Token(item.modified.0)),
            enqueued_revision: item.created,
        })
    }

    /// Decodes a queue key into the lock's name and the entry.
    pub(crate) fn decode_with_name(item: &KeyValue) -> Result<(String, Self), DecodeError> {
        let (name, _) = LOCK_ENTRY.parse(&item.key).ok_or_else(|| DecodeError::malformed(&item.key))?;
        Ok((name.to_owned(), Self::decode(item)?))
    }
}

/// An error from acquiring or using a lock.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another client holds the lock, and the caller chose not to wait.
    #[error("{}", describe_holders(.holders))]
    Held {
        /// The current holders of the lock.
        holders: Vec<LockQueueEntry>,
    },
    /// The current holders and waiters use a different number of slots.
    #[error("the requested slot count differs from that of the current holders and waiters: the lock is in use \
         with {slots} slot{}", if *.slots == 1 { "" } else { "s" })]
    SlotsMismatch {
        /// The number of slots in use.
        slots: usize,
    },
    /// The lock was not acquired within the wait timeout.
    #[error("timed out waiting for the lock")]
    TimedOut,
    /// The lease ended before or after the lock was acquired, because this process was paused or disconnected for too
    /// long.
    #[error("the lock is lost: its lease has ended")]
    Lost,
    /// The lock name is invalid.
    #[error("a lock name must have 1 to {NAME_BYTES_MAX} bytes and no control characters")]
    InvalidName,
    /// The name starts with `@`, like the internal locks of features and extensions.
    #[error("the lock name {} is reserved for sequor. Choose a name that does not start with @", .0.escape_debug())]
    ReservedName(String),
    /// The number of slots is 0, or exceeds [`LOCK_SLOTS_MAX`].
    #[error("the number of slots must be between 1 and {LOCK_SLOTS_MAX}")]
    InvalidSlots,
    /// The lock has a fence and more than one slot.
    #[error(
        "a lock with more than one slot cannot have a fence, because a fence accepts only one holder's writes"
    )]
    FencedSemaphore,
    /// The key prefix of a fence is empty. [`LockBuilder::fence_all_keys`] fences all keys.
    #[error("the key prefix of the fence is empty, so it would fence every key: specify the prefix")]
    EmptyFencePrefix,
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A key could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The queue could not be watched.
    #[error(transparent)]
    Watch(#[from] TailError),
}

impl LockError {
    /// Returns whether the cluster was unreachable, or this client missed its keep-alives and lost its lease.
    #[must_use]
    #[doc(hidden)]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Lost => true,
            Self::Call(error) => error.is_outage(),
            Self::Kv(error) => {
                error.is_outage() || matches!(error.rejection(), Some(Rejection::NoSuchLease { .. }))
            }
            _ => false,
        }
    }
}

impl From<DecodeError> for LockError {
    fn from(error: DecodeError) -> Self {
        KvError::from(error).into()
    }
}

/// Checks the number of slots of a semaphore.
fn check_slot_count(slots: usize) -> Result<(), LockError> {
    if (1..=LOCK_SLOTS_MAX).contains(&slots) { Ok(()) } else { Err(LockError::InvalidSlots) }
}

fn describe_holders(holders: &[LockQueueEntry]) -> String {
    let one = |holder: &LockQueueEntry| match String::from_utf8_lossy(&holder.value) {
        value if value.is_empty() => format!("lease {}", holder.lease),
        value => value.escape_debug().to_string(),
    };
    let all: Vec<_> = holders.iter().map(one).collect();
    if all.is_empty() {
        return "other clients are waiting for it".to_owned();
    }
    format!("{} {} it", all.join(", "), if all.len() == 1 { "holds" } else { "hold" })
}

/// Configures and acquires a lock. Created by [`Client::lock`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `acquire`"]
pub struct LockBuilder {
    client: Client,
    name: String,
    ttl: Duration,
    slots: usize,
    value: Bytes,
    scopes: Vec<FenceScope>,
    wait: Option<Duration>,
    allows_reserved_name: bool,
    allows_empty_prefix: bool,
}

impl LockBuilder {
    /// Sets the TTL of the lock's lease, which is how long waiters are blocked if the holder dies: 500 ms to an hour.
    /// Default: 10 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets the maximum number of concurrent holders, which makes the lock a semaphore: 1 to 10,000. Default: 1. All
    /// holders and waiters must use the same number, or acquiring fails with [`LockError::SlotsMismatch`].
    pub fn slots(mut self, slots: usize) -> Self {
        self.slots = slots;
        self
    }

    /// Sets a description of the holder, which other clients can read.
    pub fn value(mut self, value: impl IntoBytes) -> Self {
        self.value = value.into_bytes();
        self
    }

    /// Fences a scope: the brokers reject every write to it that lacks this lock's fencing token. This client attaches
    /// the token to its own writes. Pass the token to other clients with [`Client::add_fencing_token`]. After the lease
    /// ends, no client can write to the scope until the next holder acquires the lock.
    ///
    /// A key prefix must not be empty, and the lock must have a single slot. The client needs the ACL rule `fence
    /// SCOPE`, or `append producer:NAME` for a producer. Another principal needs `fence SCOPE` to use the token.
    ///
    /// One transaction can write to the scopes of at most [`TOKENS_MAX`](crate::protocol::limits::TOKENS_MAX) locks. A
    /// transaction that needs more tokens fails with [`Rejection::TooLarge`].
    pub fn fence(mut self, scope: FenceScope) -> Self {
        self.scopes.push(scope);
        self
    }

    /// Fences all keys, like [`LockBuilder::fence`] with a prefix that every key has. The keys stay fenced after the
    /// release, until [`Fences::remove`](crate::Fences::remove) is called with the empty prefix.
    pub fn fence_all_keys(mut self) -> Self {
        self.allows_empty_prefix = true;
        self.fence(FenceScope::Prefix(Bytes::new()))
    }

    /// Allows a name that starts with `@`. Features and extensions acquire their internal locks
    /// ([`Namespace::lock_name`](crate::stored::Namespace::lock_name)) this way. Any other holder blocks the feature.
    pub fn allow_reserved_name(mut self) -> Self {
        self.allows_reserved_name = true;
        self
    }

    /// Sets how long to wait for the lock. With [`Duration::ZERO`], acquires the lock only if it is free. Default: no
    /// timeout.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = Some(wait);
        self
    }

    /// Acquires the lock. Waiters are served in FIFO order and keep waiting through outages. A waiter that misses its
    /// keep-alives for 3 s moves to the end of the queue.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidName`] or [`LockError::ReservedName`] if the name is invalid or reserved.
    /// - [`LockError::InvalidSlots`] if the number of slots is out of range.
    /// - [`LockError::FencedSemaphore`] or [`LockError::EmptyFencePrefix`] if a fence is invalid.
    /// - [`LockError::Held`] if the wait timeout is zero and the lock is not free.
    /// - [`LockError::TimedOut`] if the wait timeout elapses.
    /// - [`LockError::SlotsMismatch`] if the lock is in use with a different number of slots.
    /// - [`LockError::Call`], [`LockError::Kv`] or [`LockError::Watch`] if a broker rejects a request (for example,
    ///   because the TTL is out of range or fences overlap), or if the client is closed. With a wait timeout, also if
    ///   the first requests time out.
    ///
    /// After an error, this client neither holds the lock nor waits for it.
    pub async fn acquire(self) -> Result<Lock, LockError> {
        self.validate()?;
        let kv = self.client.kv_in_session(SessionKind::Coordination);
        let hold = loop {
            // Request the lease and open the write session concurrently.
            let (hold, opened) = tokio::join!(self.grant_lease(self.ttl), kv.open_session());
            match hold.map_err(LockError::from).and_then(|hold| Ok(opened.map(|()| hold)?)) {
                Err(error) if error.is_outage() && self.wait.is_none() => {}
                hold => break hold?,
            }
        };

        let mut leases = AcquireLeases { holder: hold, waiter: None };
        let wait_timeout = match self.wait {
            None => Duration::MAX,
            Some(Duration::ZERO) => self.client.config().request_timeout,
            Some(wait) => wait,
        };

        let taking = async {
            let mut waiter_ttl = WAITER_TTL;
            loop {
                match Box::pin(self.attempt_acquire(&kv, &mut leases, waiter_ttl)).await {
                    // This process was paused or disconnected while it waited, and lost its position in the queue.
                    Err(error) if error.is_outage() => self.revoke_and_regrant_leases(&mut leases).await?,
                    taken => return taken,
                }
                waiter_ttl = self.ttl.min(2 * waiter_ttl);
            }
        };

        let taking = timeout(wait_timeout, taking).await;
        match taking.unwrap_or(Err(LockError::TimedOut)) {
            Ok(grant) => self.into_lock(leases.holder, grant).await,
            Err(error) => {
                // If the revocations below do not reach the cluster, the leases expire by themselves.
                let AcquireLeases { holder: hold, waiter } = leases;
                let waiter = async { Some(waiter?.revoke().await) };
                let _best_effort =
                    timeout(REVOKE_TIMEOUT, async { tokio::join!(hold.revoke(), waiter) }).await;
                Err(error)
            }
        }
    }

    fn validate(&self) -> Result<(), LockError> {
        if !self.allows_reserved_name && self.name.starts_with('@') {
            return Err(LockError::ReservedName(self.name.clone()));
        }
        if !is_valid_object_name(&self.name) {
            return Err(LockError::InvalidName);
        }

        check_slot_count(self.slots)?;
        if self.slots > 1 && !self.scopes.is_empty() {
            return Err(LockError::FencedSemaphore);
        }
        if !self.allows_empty_prefix && self.scopes.contains(&FenceScope::Prefix(Bytes::new())) {
            return Err(LockError::EmptyFencePrefix);
        }
        Ok(())
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.client.lease_for_purpose(SessionPurpose::Lock, ttl).await
    }

    /// Revokes the leases of a failed acquisition attempt, and grants a new lease. The failed attempt may have acquired
    /// the lock without this client knowing. Retries through any outage; the caller applies the wait timeout.
    async fn revoke_and_regrant_leases(&self, leases: &mut AcquireLeases) -> Result<(), CallError> {
        loop {
            let attempt = async {
                for old in leases.waiter.iter().chain([&leases.holder]).map(Lease::id).collect::<Vec<_>>() {
                    self.client.leases().revoke(old).await?;
                }
                self.grant_lease(self.ttl).await
            };
            match attempt.await {
                Err(error) if error.is_outage() => {}
                hold => {
                    *leases = AcquireLeases { holder: hold?, waiter: None };
                    return Ok(());
                }
            }
        }
    }

    /// Makes one attempt to acquire the lock, and verifies that at least half of the lease's TTL remains.
    async fn attempt_acquire(
        &self,
        kv: &Kv,
        leases: &mut AcquireLeases,
        waiter_ttl: Duration,
    ) -> Result<LockGrant, LockError> {
        let grant = self.wait_for_turn(kv, leases, waiter_ttl).await?;
        if leases.holder.ensure_half_ttl_remains().await { Ok(grant) } else { Err(LockError::Lost) }
    }

    async fn wait_for_turn(
        &self,
        kv: &Kv,
        leases: &mut AcquireLeases,
        waiter_ttl: Duration,
    ) -> Result<LockGrant, LockError> {
        let AcquireLeases { holder: hold, waiter } = leases;
        let queue_key_range = LOCK_ENTRY.key(&self.name);
        let hold = &*hold;
        let key = queue_key(&self.name, self.slots, hold.id());
        let same_slots = key.slice(..queue_key_range.len() + 8);
        let slots_at = queue_key_range.len();
        let queue_key_range = KeyRange::prefix(queue_key_range);
        let claim = |is_held, lease: &Lease| {
            put_queue_entry_op(&key, &StoredLockEntry { is_held, value: self.value.clone() }, lease.id())
        };
        let grant = |done: TransactionResult| LockGrant::from_response(key.clone(), &done);
        let is_vacant = Compare::Version(queue_key_range.clone(), CompareOp::Equal, 0);
        let response = kv.transact(self.build_acquire_txn(is_vacant, hold, claim(true, hold))).await?;
        if response.failed_compare.is_none() {
            return Ok(grant(response));
        }

        let waiter =
            if waiter_ttl < self.ttl { waiter.insert(self.grant_lease(waiter_ttl).await?) } else { hold };
        let joined = kv
            .transact(build_join_queue_txn(
                &queue_key_range,
                &KeyRange::prefix(same_slots),
                claim(false, waiter),
            ))
            .await?;
        if joined.failed_compare.is_some() {
            // If the response lacks the number of slots, return `Lost`, which makes the caller retry.
            return Err(parse_slot_count(&joined, slots_at)
                .map_or(LockError::Lost, |slots| LockError::SlotsMismatch { slots }));
        }

        let since = joined.revision;
        let position =
            QueuePosition { kv, queue_key_range, enqueued_revision: since, slot_count: self.slots };
        let mut blocker = position.blocking_entries().await?;
        loop {
            let is_free = match blocker {
                Some(_) if self.wait == Some(Duration::ZERO) => {
                    return Err(LockError::Held { holders: self.client.locks().holders(&self.name).await? });
                }
                Some(blocker) => tokio::select! {
                    biased;
                    () = waiter.wait_for_confirmed_end() => return Err(LockError::Lost),
                    () = hold.wait_for_confirmed_end() => return Err(LockError::Lost),
                    is_free = position.wait_for_slot_or_change(&blocker) => is_free?,
                },
                None => true,
            };
            if !is_free && self.slots > 1 {
                blocker = position.blocking_entries().await?;
                continue;
            }

            let is_still_queued = Compare::Created(KeyRange::One(key.clone()), CompareOp::Equal, since);
            let mut granting = self.build_acquire_txn(is_still_queued, hold, claim(true, hold));
            if !is_free {
                // With one slot, the transaction itself checks whether an earlier entry remains.
                granting = granting.when(position.first_in_queue_compare());
            }

            let granted = kv.transact(granting).await?;
            match granted.failed_compare {
                None => return Ok(grant(granted)),
                Some(FailedCompare { compare: 0, .. }) => return Err(LockError::Lost),
                Some(_) => blocker = position.blocking_entries().await?,
            }
        }
    }

    /// A transaction that takes the lock if `condition` holds.
    fn build_acquire_txn(&self, condition: Compare, lease: &Lease, claim: Op) -> Transaction {
        let lease = lease.id();
        let fences = self.scopes.iter().map(|scope| Op::Fence { scope: scope.clone(), lease });
        fences.fold(Transaction::new().when(condition).then(claim), Transaction::then)
    }

    async fn into_lock(self, lease: Lease, grant: LockGrant) -> Result<Lock, LockError> {
        let LockGrant { key, token, log_end_offset: end } = grant;
        if !self.scopes.is_empty() {
            self.client.add_scoped_fencing_token(token, self.scopes).await?;
        }
        let key_watch = KeyWatch::start(&self.client, key.clone(), token, Duration::ZERO);
        Ok(Lock { key_watch, kv: self.client.kv(), client: self.client, lease, key, token, end })
    }
}

/// The leases of one attempt to acquire a lock.
struct AcquireLeases {
    /// The lease that holds the lock.
    holder: Lease,
    /// The waiter lease. `None` if the client is not waiting, or waits with the holder lease because the lock's TTL is
    /// short.
    waiter: Option<Lease>,
}

/// Returns a transaction that joins the lock's queue if all its entries specify this client's number of slots.
/// Otherwise the transaction reads one entry, to learn the number in use.
fn build_join_queue_txn(queue: &KeyRange, same_slots: &KeyRange, claim: Op) -> Transaction {
    let is_vacant = ranges_outside(queue, same_slots)
        .into_iter()
        .map(|others| Compare::Version(others, CompareOp::Equal, 0));
    let read_one = Op::get(RangeQuery::new(queue.clone()).keys_only().limit(1));
    is_vacant.fold(Transaction::new(), Transaction::when).then(claim).otherwise(read_one)
}

/// Returns the key ranges of `queue` before and after `subrange`.
fn ranges_outside(queue: &KeyRange, subrange: &KeyRange) -> Vec<KeyRange> {
    let (KeyRange::Between { from, until }, KeyRange::Between { from: first, until: end }) =
        (queue, subrange)
    else {
        unreachable!("both are prefixes");
    };
    let behind = end.clone().map(|end| KeyRange::Between { from: end, until: until.clone() });
    [KeyRange::between(from.clone(), first.clone())].into_iter().chain(behind).collect()
}

/// Parses the number of slots from the key that the transaction read.
fn parse_slot_count(read: &TransactionResult, at: usize) -> Option<usize> {
    let Some(OpResult::Get(found)) = read.results.first() else { return None };
    let digits = found.items.first()?.key.get(at..at + 8)?;
    usize::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

/// The result of the transaction that acquired the lock.
struct LockGrant {
    key: Bytes,
    token: Token,
    log_end_offset: Offset,
}

impl LockGrant {
    fn from_response(key: Bytes, done: &TransactionResult) -> Self {
        Self { key, token: Token(done.revision.0), log_end_offset: done.end }
    }
}

/// The entries of a lock's queue that a waiter is blocked on. All of them joined before the waiter, and no new entry
/// can get ahead of it.
enum BlockingEntries {
    /// The waiter is next in line, and waits for one of these keys to be deleted. Their clients hold the lock or are
    /// about to.
    Holders { keys: BTreeSet<Bytes>, at: Revision },
    /// Other waiters are ahead, so the waiter watches the key of its immediate predecessor.
    Predecessor { key: Bytes, at: Revision },
}

/// A waiter's position in the queue.
///
/// Avoids a thundering herd: the first waiter watches the holders, and every other waiter watches its predecessor. A
/// client that acquires the lock rewrites its key, which notifies its successor that it is now first.
struct QueuePosition<'a> {
    kv: &'a Kv,
    queue_key_range: KeyRange,
    enqueued_revision: Revision,
    slot_count: usize,
}

impl QueuePosition<'_> {
    /// Returns a compare that holds if this waiter is first in the lock's queue.
    fn first_in_queue_compare(&self) -> Compare {
        Compare::Created(
            self.queue_key_range.clone(),
            CompareOp::Greater,
            Revision(self.enqueued_revision.0 - 1),
        )
    }

    /// Waits for a change that affects this waiter. Returns `true` if a slot is now free for it, or `false` if it must
    /// read the queue again.
    async fn wait_for_slot_or_change(&self, blocker: &BlockingEntries) -> Result<bool, LockError> {
        let (keys, at) = match blocker {
            BlockingEntries::Holders { keys, at } if keys.len() > 1 => (self.queue_key_range.clone(), at),
            BlockingEntries::Holders { keys, at } => {
                (KeyRange::One(keys.first().cloned().unwrap_or_default()), at)
            }
            BlockingEntries::Predecessor { key, at } => (KeyRange::One(key.clone()), at),
        };

        let mut watcher = self.kv.watch(WatchQuery::new(keys).since(at.plus(1))).await?;
        loop {
            let change = match watcher.recv().await? {
                WatchEvent::Changed(change) => change.current,
                // A compaction may have dropped the deletion that this waiter is waiting for, so read the queue again.
                WatchEvent::Reset => return Ok(false),
                WatchEvent::Progress(_) => continue,
            };

            let is_deleted = change.value.is_none();
            match blocker {
                BlockingEntries::Holders { keys, .. } if is_deleted && keys.contains(&change.key) => {
                    return Ok(true);
                }
                // With one slot, it does not matter whether the predecessor waits for the lock or holds it.
                BlockingEntries::Predecessor { .. } if is_deleted || self.slot_count > 1 => return Ok(false),
                _ => {}
            }
        }
    }

    /// Returns the entries to wait for, or `None` if a slot is free.
    async fn blocking_entries(&self) -> Result<Option<BlockingEntries>, LockError> {
        let queue = self.kv.all(RangeQuery::new(self.queue_key_range.clone()).keys_only()).await?;
        let before = queue.page.items.into_iter().filter(|item| item.created < self.enqueued_revision);
        let before: Vec<_> = before.collect();
        let at = queue.revision;
        Ok(match before.len() {
            free if free < self.slot_count => None,
            next if next == self.slot_count => {
                Some(BlockingEntries::Holders { keys: before.into_iter().map(|item| item.key).collect(), at })
            }
            _ => {
                let last = before.into_iter().max_by_key(|item| item.created);
                last.map(|last| BlockingEntries::Predecessor { key: last.key, at })
            }
        })
    }
}

/// A held lock. It stays held until it is released, dropped or lost. If the protected work runs in a spawned task or on
/// another thread, move the lock there: otherwise a cancelled caller releases it while the work continues.
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::FenceScope;
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let lock = client.lock("deploy").fence(FenceScope::Prefix("deploy/".into())).acquire().await?;
/// tokio::select! {
///     written = lock.kv().put("deploy/state", "running") => println!("{written:?}"),
///     () = lock.lost() => println!("another client may hold the lock now"),
/// }
/// lock.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lock {
    client: Client,
    kv: Kv,
    lease: Lease,
    key: Bytes,
    token: Token,
    end: Offset,
    key_watch: KeyWatch,
}

impl Lock {
    /// Returns the fencing token, which is higher than that of every earlier holder. External systems can use it too,
    /// by remembering the highest token they have seen and rejecting lower ones.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// Returns the end offset of the log when the lock was acquired. No earlier holder has written to the fenced scope
    /// at or after this offset.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns a key-value handle for writes to the lock's scope.
    #[must_use]
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    /// Returns the lock's lease. The cluster deletes the keys attached to it when the lock is lost.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until the lock may have been lost, so that another client may hold it.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.validity().lost_within(Duration::ZERO)
    }

    /// Returns a handle with which other tasks can observe how long the lock is guaranteed to be held.
    #[must_use]
    pub fn validity(&self) -> LeaseValidity {
        let mut validity = self.lease().validity();
        validity.is_key_deleted = Some(self.key_watch.is_deleted());
        validity
    }

    /// Returns a transaction with a compare that holds only while this client holds the lock.
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        let held =
            Compare::Modified(KeyRange::One(self.key.clone()), CompareOp::Equal, Revision(self.token.0));
        Transaction::new().when(held)
    }

    /// Releases the lock to the next waiter. The lock counts as lost from then on. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the request is rejected or times out, or if the client is closed. The lock then
    /// becomes free when its lease expires.
    pub async fn release(&self) -> Result<(), CallError> {
        let released = self.lease.revoke().await;
        self.client.remove_fencing_token(self.token);
        released
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.client.remove_fencing_token(self.token);
    }
}

impl Client {
    /// Returns a builder for the lock with this name, which must have 1 to 255 bytes and no control characters, and
    /// must not start with `@`. Call [`LockBuilder::acquire`] to acquire the lock.
    pub fn lock(&self, name: impl Into<String>) -> LockBuilder {
        let name = name.into();
        let value = Bytes::new();
        LockBuilder {
            client: self.clone(),
            name,
            ttl: DEFAULT_TTL,
            slots: 1,
            value,
            scopes: Vec::new(),
            wait: None,
            allows_reserved_name: false,
            allows_empty_prefix: false,
        }
    }
}

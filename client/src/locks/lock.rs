//! Locks and elections: the holder, and the queue of those who wait.
//!
//! A client that wants a lock puts a key with a lease into the lock's queue. The revisions that created the keys give
//! the order. When a key is among the first, its client writes it once more. The revision of that write is the *token*,
//! so each holder has a higher token than the one before.
//!
//! ```text
//!   \0lock\0NAME\0SLOTS LEASE -> Claim   a key of the queue; it ends with the lease
//! ```
//!
//! While a client waits, its key has a short lease of its own, the *place*. So a waiter that dies holds nobody up for long,
//! however long the lease is with which it would hold the lock. A waiter that has lost its place takes a new one at the
//! end of the queue, however long it was frozen or cut off.
//!
//! All keys of a queue have the same number of slots. A client that says another one cannot join it.
//!
//! A lock alone does not stop a former holder from writing: a frozen process does not know that its lease has ended. A
//! guard does. The brokers refuse every write to a guarded scope without the token.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::{sync::watch, task::AbortHandle, time::timeout};

use crate::{
    client::{Client, FAREWELL},
    core::Transaction,
    error::{CallError, TailError},
    keys::{
        kv::{Kv, KvError},
        watch::{Watched, Watcher},
    },
    locks::lease::{Lease, Tenure},
    protocol::{
        Compare, KeyValue, Keys, Offset, ProducerId, Purpose, Query, Refusal, Relation, Revision, Scope,
        Step, StepResult, Token, Transacted, Unmet, Watch, limits::NAME_BYTES_MAX,
    },
    recipe::{is_name, reserved},
};

/// The beginning of the keys of all queues.
pub(crate) const QUEUES: &[u8] = b"\0lock\0";
/// Default time to live of a lock.
const TTL: Duration = Duration::from_secs(10);
/// Time to live of a waiter's first place, unless that of the lock is shorter. It doubles with each place that the waiter
/// loses, so that waiters on a busy machine come to rest.
const PLACE_TTL: Duration = Duration::from_secs(3);
/// Most slots of a lock. Each needs a lease of its own, and there cannot be so many.
const SLOTS_MAX: usize = 1 << 30;

/// The value of a key in the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    is_held: bool,
    value: Bytes,
}

impl Claim {
    fn step(self, key: &Bytes, lease: ProducerId) -> Step {
        let value = postcard::to_stdvec(&self).expect("a claim has a postcard form");
        Step::put(key.clone(), value).with_lease(lease)
    }
}

/// A holder of a lock, or somebody who waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimant {
    /// The lease of the claimant.
    pub lease: ProducerId,
    /// The text that the claimant gave about itself.
    pub value: Bytes,
    /// The token. None while the claimant waits.
    pub token: Option<Token>,
    /// The revision in which the claimant joined the queue.
    pub since: Revision,
}

impl Claimant {
    pub(crate) fn of(item: &KeyValue) -> Option<Self> {
        let claim: Claim = postcard::from_bytes(item.value.as_ref()?).ok()?;
        let token = claim.is_held.then_some(Token(item.modified.0));
        Some(Self { lease: item.lease?, value: claim.value, token, since: item.created })
    }

    /// The same, with the name of its lock.
    pub(crate) fn with_lock(item: &KeyValue) -> Option<(String, Self)> {
        let name = item.key.strip_prefix(QUEUES)?.split(|byte| *byte == 0).next()?;
        Some((String::from_utf8_lossy(name).into_owned(), Self::of(item)?))
    }
}

/// Why a lock was not taken.
#[derive(Clone, Debug, Error)]
pub enum LockError {
    /// Somebody else holds the lock.
    #[error("{}", held_by(.holders))]
    Held {
        /// The holders.
        holders: Vec<Claimant>,
    },
    /// Others hold the lock, or wait for it, with another number of slots.
    #[error("the lock has {slots} slot{}, say those who use it now", if *.slots == 1 { "" } else { "s" })]
    Slots {
        /// Their number.
        slots: usize,
    },
    /// The lock was not free in time.
    #[error("it was not free in time")]
    TooLate,
    /// The lease has ended, before or after the lock was taken: this process or its connection was gone for too long.
    #[error("the lock is lost: its lease has ended")]
    Lost,
    /// The name is invalid.
    #[error("a lock's name has 1 to {NAME_BYTES_MAX} bytes, no control characters")]
    Name,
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
    /// Whether the cluster could not be reached, or has heard nothing of this client for too long.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Lost => true,
            Self::Call(error) => error.is_outage(),
            Self::Kv(error) => {
                error.is_outage() || matches!(error.refusal(), Some(Refusal::NoSuchLease { .. }))
            }
            _ => false,
        }
    }
}

fn held_by(holders: &[Claimant]) -> String {
    let one = |holder: &Claimant| match String::from_utf8_lossy(&holder.value) {
        value if value.is_empty() => format!("lease {}", holder.lease),
        value => value.escape_debug().to_string(),
    };
    let all: Vec<_> = holders.iter().map(one).collect();
    if all.is_empty() {
        return "others wait for it".to_owned();
    }
    format!("{} {} it", all.join(", "), if all.len() == 1 { "has" } else { "have" })
}

/// A lock that is not taken yet, from [`Client::lock`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `acquire`"]
pub struct Locking {
    client: Client,
    name: String,
    ttl: Duration,
    slots: usize,
    value: Bytes,
    scopes: Vec<Scope>,
    wait: Option<Duration>,
}

impl Locking {
    /// How long others wait if the holder dies: 500 ms to an hour. Default: 10 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// How many holders the lock can have at the same time. Default: one. Who says another number than the holders is
    /// refused.
    pub fn slots(mut self, slots: usize) -> Self {
        self.slots = slots.clamp(1, SLOTS_MAX);
        self
    }

    /// A text about the holder, for others to read.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Guards a scope: the brokers refuse every write there without the token. This client sends the token with its
    /// writes to the scope. Give the token to other clients with [`Client::carry`]. After the lease has ended, nobody
    /// can write to the scope until the next holder takes the lock.
    ///
    /// One transaction can write to the scopes of at most [`TOKENS_MAX`](crate::protocol::limits::TOKENS_MAX) locks. A
    /// transaction that needs more tokens fails with [`Refusal::TooLarge`].
    pub fn guard(mut self, scope: Scope) -> Self {
        self.scopes.push(scope);
        self
    }

    /// Longest wait for the lock. With [`Duration::ZERO`], takes it only if it is free. Default: no limit.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = Some(wait);
        self
    }

    /// Takes the lock. Clients get it in the order in which they asked. A client waits on through any outage. If the
    /// cluster has heard nothing of it for 3 s, those behind it come first.
    ///
    /// # Errors
    ///
    /// [`LockError`]; this client then neither holds the lock nor waits for it.
    pub async fn acquire(self) -> Result<Lock, LockError> {
        if !is_name(&self.name) {
            return Err(LockError::Name);
        }
        let kv = self.client.kv();
        let hold = loop {
            // What both ask for travels together.
            let (hold, opened) = tokio::join!(self.lease(self.ttl), kv.open());
            match hold.map_err(LockError::from).and_then(|hold| Ok(opened.map(|()| hold)?)) {
                Err(error) if error.is_outage() && self.wait.is_none() => {}
                hold => break hold?,
            }
        };
        let mut leases = Leases { hold, place: None };
        let deadline = match self.wait {
            None => Duration::MAX,
            Some(Duration::ZERO) => self.client.config().deadline,
            Some(wait) => wait,
        };
        let taking = async {
            let mut place_ttl = PLACE_TTL;
            loop {
                match Box::pin(self.take(&kv, &mut leases, place_ttl)).await {
                    // This process was frozen or cut off while it waited, and has lost its place in the queue.
                    Err(error) if error.is_outage() => self.begin_anew(&mut leases).await?,
                    taken => return taken,
                }
                place_ttl = self.ttl.min(2 * place_ttl);
            }
        };
        let taking = timeout(deadline, taking).await;
        match taking.unwrap_or(Err(LockError::TooLate)) {
            Ok(grant) => self.taken(kv, leases.hold, grant).await,
            Err(why) => {
                // If the cluster does not get these requests, the leases end by themselves.
                let Leases { hold, place } = leases;
                let place = async { Some(place?.revoke().await) };
                let _unheard = timeout(FAREWELL, async { tokio::join!(hold.revoke(), place) }).await;
                Err(why)
            }
        }
    }

    async fn lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.client.lease_for(Purpose::Lock, ttl).await
    }

    /// Ends the leases of an attempt, which may have got the lock unawares, and begins another one. Waits through an
    /// outage, however long it is: the wait for the lock has a limit of its own.
    async fn begin_anew(&self, leases: &mut Leases) -> Result<(), CallError> {
        loop {
            let anew = async {
                for old in leases.place.iter().chain([&leases.hold]).map(Lease::id).collect::<Vec<_>>() {
                    self.client.revoke(old).await?;
                }
                self.lease(self.ttl).await
            };
            match anew.await {
                Err(error) if error.is_outage() => {}
                hold => {
                    *leases = Leases { hold: hold?, place: None };
                    return Ok(());
                }
            }
        }
    }

    /// One attempt: gets the lock, and makes sure that this process has not slept through its time since.
    async fn take(&self, kv: &Kv, leases: &mut Leases, place_ttl: Duration) -> Result<Grant, LockError> {
        let grant = self.wait_for_turn(kv, leases, place_ttl).await?;
        if leases.hold.is_fresh().await { Ok(grant) } else { Err(LockError::Lost) }
    }

    async fn wait_for_turn(
        &self,
        kv: &Kv,
        leases: &mut Leases,
        place_ttl: Duration,
    ) -> Result<Grant, LockError> {
        let Leases { hold, place } = leases;
        let (queue, hold) = (reserved("lock", &self.name), &*hold);
        // The keys of all who say the same number of slots are next to each other.
        let same = [&queue[..], format!("{:08x}", self.slots).as_bytes()].concat();
        let key: Bytes = [&same[..], format!("{:016x}", hold.id().0).as_bytes()].concat().into();
        let (slots_at, queue) = (queue.len(), Keys::prefix(queue));
        let claim =
            |is_held, lease: &Lease| Claim { is_held, value: self.value.clone() }.step(&key, lease.id());
        let grant = |done: Transacted| Grant::of(key.clone(), &done);
        let nobody = Compare::Version(queue.clone(), Relation::Equal, 0);
        let asked = kv.transact(self.granting(nobody, hold, claim(true, hold))).await?;
        if asked.unmet.is_none() {
            return Ok(grant(asked));
        }
        let place = if place_ttl < self.ttl { place.insert(self.lease(place_ttl).await?) } else { hold };
        let joined = kv.transact(joining(&queue, &Keys::prefix(same), claim(false, place))).await?;
        if joined.unmet.is_some() {
            // If the brokers have forgotten the number, the next attempt reads it again.
            return Err(slots(&joined, slots_at).map_or(LockError::Lost, |slots| LockError::Slots { slots }));
        }
        let since = joined.revision;
        let turn = Turn { kv, queue, since, slots: self.slots };
        let mut obstacle = turn.obstacle().await?;
        loop {
            let is_free = match obstacle {
                Some(_) if self.wait == Some(Duration::ZERO) => {
                    return Err(LockError::Held { holders: self.client.holders(&self.name).await? });
                }
                Some(obstacle) => tokio::select! {
                    biased;
                    () = place.ended() => return Err(LockError::Lost),
                    () = hold.ended() => return Err(LockError::Lost),
                    is_free = turn.wait_for(&obstacle) => is_free?,
                },
                None => true,
            };
            if !is_free && self.slots > 1 {
                obstacle = turn.obstacle().await?;
                continue;
            }
            let still = Compare::Created(Keys::One(key.clone()), Relation::Equal, since);
            let mut granting = self.granting(still, hold, claim(true, hold));
            if !is_free {
                // With one slot, the transaction itself finds out whether somebody else still comes first.
                granting = granting.when(turn.is_first());
            }
            let granted = kv.transact(granting).await?;
            match granted.unmet {
                None => return Ok(grant(granted)),
                Some(Unmet { compare: 0, .. }) => return Err(LockError::Lost),
                Some(_) => obstacle = turn.obstacle().await?,
            }
        }
    }

    /// A transaction that takes the lock if `condition` holds.
    fn granting(&self, condition: Compare, lease: &Lease, claim: Step) -> Transaction {
        let lease = lease.id();
        let guards = self.scopes.iter().map(|scope| Step::Guard { scope: scope.clone(), lease });
        guards.fold(Transaction::new().when(condition).then(claim), Transaction::then)
    }

    async fn taken(self, kv: Kv, lease: Lease, grant: Grant) -> Result<Lock, LockError> {
        let Grant { key, token, end } = grant;
        if !self.scopes.is_empty() {
            self.client.carry_in(token, self.scopes).await?;
        }
        let (losses, lost) = watch::channel(false);
        let own = Watch::new(Keys::One(key.clone())).since(Revision(token.0 + 1));
        // The lease tells the holder, too, if this watch cannot be had.
        let watching = self.client.spawn(|client| async move {
            let _permit = client.keeper().lock_watches.acquire().await;
            if let Ok(watcher) = Watcher::begin(client.clone(), own).await
                && is_deleted(watcher).await
            {
                losses.send_replace(true);
            }
        });
        let watching = watching.abort_handle();
        Ok(Lock {
            lost,
            watching,
            kv,
            client: self.client,
            lease,
            key,
            token,
            end,
        })
    }
}

/// The leases of one attempt to take a lock.
struct Leases {
    /// The client holds the lock with it.
    hold: Lease,
    /// The client waits with it. None if it does not wait, or waits with the other one.
    place: Option<Lease>,
}

/// A transaction that joins a queue in which all say the same number of slots. Otherwise it reads one of its keys.
fn joining(queue: &Keys, same: &Keys, claim: Step) -> Transaction {
    let nobody = others(queue, same).into_iter().map(|others| Compare::Version(others, Relation::Equal, 0));
    let anybody = Step::get(Query::new(queue.clone()).keys_only().limit(1));
    nobody.fold(Transaction::new(), Transaction::when).then(claim).otherwise(anybody)
}

/// The keys of a queue before and behind some of them.
fn others(queue: &Keys, some: &Keys) -> Vec<Keys> {
    let (Keys::Between { from, until }, Keys::Between { from: first, until: end }) = (queue, some) else {
        unreachable!("both are prefixes");
    };
    let behind = end.clone().map(|end| Keys::Between { from: end, until: until.clone() });
    [Keys::between(from.clone(), first.clone())].into_iter().chain(behind).collect()
}

/// The number of slots in the key that was read.
fn slots(read: &Transacted, at: usize) -> Option<usize> {
    let Some(StepResult::Got(found)) = read.results.first() else { return None };
    let digits = found.items.first()?.key.get(at..at + 8)?;
    usize::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

/// What the cluster says to the one who gets the lock.
struct Grant {
    key: Bytes,
    token: Token,
    end: Offset,
}

impl Grant {
    fn of(key: Bytes, done: &Transacted) -> Self {
        Self { key, token: Token(done.revision.0), end: done.end }
    }
}

/// Waits until a key is deleted. False if the watch fails.
async fn is_deleted(mut watcher: Watcher) -> bool {
    let mut is_there = true;
    loop {
        match watcher.next().await {
            Ok(Watched::Begin) => is_there = false,
            Ok(Watched::Changed(change)) => is_there = change.now.value.is_some(),
            Ok(Watched::Until(_)) if !is_there => return true,
            Ok(Watched::Until(_)) => {}
            Err(_) => return false,
        }
    }
}

/// Whom a claimant waits for. All of them came earlier, and nobody can come earlier any more.
enum Obstacle {
    /// The claimant is the next one: one of these has to go. They hold the lock, or are about to.
    Holders { keys: BTreeSet<Bytes>, at: Revision },
    /// Others wait before this claimant. This is the last of them.
    Before { key: Bytes, at: Revision },
}

/// A place in the queue.
///
/// When a slot is free, this wakes one client and not all: the next one watches the holders, and each other one the
/// claimant before it. Whoever takes the lock writes its key, and so tells the one behind it that it is the next one
/// now.
struct Turn<'a> {
    kv: &'a Kv,
    queue: Keys,
    since: Revision,
    slots: usize,
}

impl Turn<'_> {
    /// Whether no earlier claimant is left.
    fn is_first(&self) -> Compare {
        Compare::Created(self.queue.clone(), Relation::Greater, Revision(self.since.0 - 1))
    }

    /// Waits until something has changed for this claimant. True if a slot is free for it now. False if it has to look
    /// at the queue again.
    async fn wait_for(&self, obstacle: &Obstacle) -> Result<bool, LockError> {
        let (keys, at) = match obstacle {
            Obstacle::Holders { keys, at } if keys.len() > 1 => (self.queue.clone(), at),
            Obstacle::Holders { keys, at } => (Keys::One(keys.first().cloned().unwrap_or_default()), at),
            Obstacle::Before { key, at } => (Keys::One(key.clone()), at),
        };
        let mut watcher = self.kv.watch(Watch::new(keys).since(at.plus(1))).await?;
        loop {
            let change = match watcher.next().await? {
                Watched::Changed(change) => change.now,
                // The history may lack a deletion.
                Watched::Begin => return Ok(false),
                Watched::Until(_) => continue,
            };
            let is_gone = change.value.is_none();
            match obstacle {
                Obstacle::Holders { keys, .. } if is_gone && keys.contains(&change.key) => return Ok(true),
                // With one slot, it makes no difference whether the one before waits for the lock or holds it.
                Obstacle::Before { .. } if is_gone || self.slots > 1 => return Ok(false),
                _ => {}
            }
        }
    }

    /// Whom to wait for. None if there is a free slot.
    async fn obstacle(&self) -> Result<Option<Obstacle>, LockError> {
        let queue = self.kv.all(Query::new(self.queue.clone()).keys_only()).await?;
        let before = queue.selection.items.into_iter().filter(|item| item.created < self.since);
        let (before, at): (Vec<_>, _) = (before.collect(), queue.revision);
        Ok(match before.len() {
            free if free < self.slots => None,
            next if next == self.slots => {
                Some(Obstacle::Holders { keys: before.into_iter().map(|item| item.key).collect(), at })
            }
            _ => {
                let last = before.into_iter().max_by_key(|item| item.created);
                last.map(|last| Obstacle::Before { key: last.key, at })
            }
        })
    }
}

/// A lock that is held until the program releases or drops it, or until it is lost.
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::protocol::Scope;
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let lock = client.lock("deploy").guard(Scope::Prefix("deploy/".into())).acquire().await?;
/// tokio::select! {
///     written = lock.kv().put("deploy/state", "running") => println!("{written:?}"),
///     () = lock.lost() => println!("somebody else may have it by now"),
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
    /// True if the lock's key was deleted. Somebody revoked the lease, or deleted the key.
    lost: watch::Receiver<bool>,
    watching: AbortHandle,
}

impl Lock {
    /// The fencing token. It is higher than the token of every earlier holder. A system outside of the cluster can use
    /// it, too: it remembers the highest token that it has seen, and refuses lower ones.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// The end of the log when the lock was taken. After this offset, nobody else has written to the guarded scope.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// The key-value view for writes to the lock's scope. Clones share a session.
    #[must_use]
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    /// The lock's lease. The cluster deletes keys that are put with it when the lock is lost.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until somebody else may hold the lock.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.tenure().lost_within(Duration::ZERO)
    }

    /// For how long the lock is certainly held, for other tasks to follow.
    #[must_use]
    pub fn tenure(&self) -> Tenure {
        let mut tenure = self.lease().tenure();
        tenure.is_gone = Some(self.lost.clone());
        tenure
    }

    /// A transaction that does something only if this client still holds the lock.
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        let held = Compare::Modified(Keys::One(self.key.clone()), Relation::Equal, Revision(self.token.0));
        Transaction::new().when(held)
    }

    /// Releases the lock for the next holder. From then on it counts as lost. To repeat that is harmless.
    ///
    /// # Errors
    ///
    /// [`CallError`]; the lock is then free when its lease has ended.
    pub async fn release(&self) -> Result<(), CallError> {
        let released = self.lease.revoke().await;
        self.client.put_down(self.token);
        released
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.watching.abort();
        self.client.put_down(self.token);
    }
}

impl Client {
    /// A lock with this name: 1 to 255 bytes, no control characters, and none of [`Recipe::own_locks`]. Call
    /// [`Locking::acquire`] to take it.
    ///
    /// [`Recipe::own_locks`]: crate::protocol::Recipe::own_locks
    pub fn lock(&self, name: impl Into<String>) -> Locking {
        let (name, value) = (name.into(), Bytes::new());
        Locking { client: self.clone(), name, ttl: TTL, slots: 1, value, scopes: Vec::new(), wait: None }
    }

    /// The holders of a lock and those who wait for it, in order.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn claimants(&self, lock: &str) -> Result<Vec<Claimant>, KvError> {
        self.claimants_at(lock, None).await
    }

    /// The claimants of a lock at a revision.
    pub(crate) async fn claimants_at(
        &self,
        lock: &str,
        at: Option<Revision>,
    ) -> Result<Vec<Claimant>, KvError> {
        let query = Query { at, ..Query::new(Keys::prefix(reserved("lock", lock))) };
        let queue = self.kv().all(query).await?;
        let mut all: Vec<_> = queue.selection.items.iter().filter_map(Claimant::of).collect();
        all.sort_by_key(|claimant| claimant.since);
        Ok(all)
    }

    /// The holders of a lock.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn holders(&self, lock: &str) -> Result<Vec<Claimant>, KvError> {
        let mut all = self.claimants(lock).await?;
        all.retain(|claimant| claimant.token.is_some());
        Ok(all)
    }

    /// The holders of all locks whose names begin with `prefix`, each with the name of its lock.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn held_locks(&self, prefix: &str) -> Result<Vec<(String, Claimant)>, KvError> {
        let queues = Keys::prefix([QUEUES, prefix.as_bytes()].concat());
        let held = |item| Claimant::with_lock(item).filter(|(_, claimant)| claimant.token.is_some());
        Ok(self.kv().all(Query::new(queues)).await?.selection.items.iter().filter_map(held).collect())
    }
}

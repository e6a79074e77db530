//! A semaphore that limits how many hosts of a fleet may be down at once. Its slots belong to hosts, not to processes.
//!
//! A process that reboots its host dies, and its lease expires. A slot therefore has no lease: it is held until the
//! host reports that it is healthy again, or until an operator removes the host.
//!
//! ```text
//!   \0reboot-lock\0slot\0FLEET\0HOST -> RebootSlot
//! ```
//!
//! Hosts wait for a slot in the queue of an ordinary lock. Only the holder of that lock takes a slot, so two hosts
//! cannot both take the last one.

use std::{slice, time::Duration};

use bytes::Bytes;
use sequor_client::{
    CallError, Client, ErrorKind, KeyValue, KvError, Lock, LockError, TailError, Transaction, WatchEvent,
    WriteOutcome,
    protocol::{Compare, CompareOp, KeyRange, Op, OpResult, RangeQuery, WatchQuery, limits::LOCK_SLOTS_MAX},
    stored::{KeyKind, Namespace, StoredValue, is_valid_object_name},
};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::time::timeout;

const NAMESPACE: Namespace = Namespace::new("reboot-lock");
pub(crate) const SLOT: KeyKind = NAMESPACE.kind("slot");
/// How long a host tries to release the queue's lock.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// A host in a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostIdentity {
    /// The host's name in the fleet: 1 to 255 bytes, no control characters.
    pub name: String,
    /// Distinguishes hosts with the same name, for example the content of `/etc/machine-id`. May be empty.
    pub id: String,
}

/// A slot of a reboot lock, held by a host that may be down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootSlot {
    /// The host that holds the slot.
    pub host: HostIdentity,
    /// When the host took the slot, in milliseconds since the Unix epoch, by the brokers' clocks.
    pub since_ms: i64,
    /// Maximum number of hosts that may be down at the same time.
    pub slots: u32,
}

impl StoredValue for RebootSlot {
    const FORMAT: u8 = 1;
}

/// An error from acquiring or releasing a slot of a reboot lock.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum RebootLockError {
    /// All slots are taken.
    #[error("no reboot slot is free: the slots are held by {}, which may still be rebooting", format_host_names(.down))]
    Full {
        /// The slots and the hosts that hold them.
        down: Vec<RebootSlot>,
    },
    /// A different host with the same name holds a slot.
    #[error("another host named {name} holds a slot: each host in a fleet needs a unique name")]
    DuplicateName {
        /// The duplicate host name.
        name: String,
    },
    /// The lock in whose queue the hosts wait could not be acquired: a request failed, the wait timed out, or other
    /// hosts use a different number of slots.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The brokers' time could not be read.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The slots could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The slots could not be watched.
    #[error(transparent)]
    Watch(#[from] TailError),
}

impl RebootLockError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Full { .. } | Self::DuplicateName { .. } => ErrorKind::FailedPrecondition,
            Self::Lock(error) => error.kind(),
            Self::Call(error) => error.kind(),
            Self::Kv(error) => error.kind(),
            Self::Watch(error) => error.kind(),
        }
    }

    /// Returns whether the slot was acquired or released.
    #[must_use]
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Full { .. } | Self::DuplicateName { .. } | Self::Watch(_) => WriteOutcome::NotDone,
            Self::Lock(error) => error.outcome(),
            Self::Call(error) => error.outcome(),
            Self::Kv(error) => error.outcome(),
        }
    }
}

fn format_host_names(down: &[RebootSlot]) -> String {
    let names: Vec<_> = down.iter().map(|down| down.host.name.escape_debug().to_string()).collect();
    names.join(", ")
}

/// A semaphore that limits how many hosts of a fleet may be down at once. Created by
/// [`reboot_lock`](crate::JobsExt::reboot_lock). A slot has no lease, so it survives the reboot.
///
/// ```no_run
/// use sequor_jobs::{HostIdentity, JobsExt};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let fleet = client.reboot_lock("web");
/// let host = HostIdentity { name: "web-1".into(), id: String::new() };
/// fleet.acquire(&host, 1, None).await?;
/// // The host reboots. Once it is healthy again:
/// fleet.release(&host).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RebootLock {
    client: Client,
    fleet: String,
}

impl RebootLock {
    pub(crate) fn new(client: &Client, fleet: String) -> Self {
        Self { client: client.clone(), fleet }
    }

    /// Acquires a slot for a host, waiting until fewer than `slots` other hosts hold one. A `wait` of `None` waits
    /// without a timeout; [`Duration::ZERO`] does not wait. Idempotent: a host that holds a slot keeps it.
    ///
    /// # Errors
    ///
    /// - [`RebootLockError::Full`] if `wait` is zero and all slots are taken.
    /// - [`RebootLockError::DuplicateName`] if a different host with the same name holds a slot.
    /// - [`RebootLockError::Lock`] if `wait` elapses, the name of the fleet or the host is invalid, `slots` is not
    ///   between 1 and 10,000, or the current holders use a different number of slots.
    /// - Any other variant if a request is rejected or times out, or if the client is closed.
    ///
    /// If the outcome of the write is unknown, the host may hold the slot: retry the call, or release the slot.
    pub async fn acquire(
        &self,
        host: &HostIdentity,
        slots: u32,
        wait: Option<Duration>,
    ) -> Result<(), RebootLockError> {
        if !is_valid_object_name(&self.fleet) || !is_valid_object_name(&host.name) {
            return Err(LockError::InvalidName.into());
        }
        if !(1..=LOCK_SLOTS_MAX).contains(&(slots as usize)) {
            return Err(LockError::InvalidSlots.into());
        }

        let down = self.holders().await?;
        if host_holds_slot(&down, host)? {
            return Ok(());
        }
        let may_wait = wait != Some(Duration::ZERO);
        if !may_wait && !has_free_slot(&down, slots)? {
            return Err(RebootLockError::Full { down });
        }

        let taking = async {
            loop {
                let lock = self
                    .client
                    .lock(self.queue_lock_name())
                    .allow_reserved_name()
                    .value(host.name.clone())
                    .acquire()
                    .await?;
                let taken = self.take_free_slot(&lock, host, slots, may_wait).await;

                // If the release does not reach the cluster, the lock expires.
                let _best_effort = timeout(RELEASE_TIMEOUT, lock.release()).await;
                match taken {
                    // This process was paused or disconnected, and lost its position in the queue.
                    Err(RebootLockError::Lock(error)) if error.is_outage() => {}
                    Err(RebootLockError::Call(error)) if error.is_outage() => {}
                    Err(RebootLockError::Kv(error)) if error.is_outage() => {}
                    taken => return taken,
                }
            }
        };

        let wait_timeout = match wait {
            None => Duration::MAX,
            Some(Duration::ZERO) => self.client.config().request_timeout,
            Some(wait) => wait,
        };
        timeout(wait_timeout, taking).await.unwrap_or(Err(LockError::TimedOut.into()))
    }

    /// Takes the next free slot. The caller holds the queue's lock.
    async fn take_free_slot(
        &self,
        lock: &Lock,
        host: &HostIdentity,
        slots: u32,
        may_wait: bool,
    ) -> Result<(), RebootLockError> {
        loop {
            let read = lock.kv().all(RangeQuery::new(self.slot_key_range())).await?;
            let down = decode_slots(&read.page.items)?;
            if host_holds_slot(&down, host)? {
                return Ok(());
            }

            if has_free_slot(&down, slots)? {
                let down = RebootSlot { host: host.clone(), since_ms: self.client.time_ms().await?, slots };
                let put = lock.transaction().then(Op::put(self.slot_key(&host.name), down.encode()));
                let done = lock.kv().transact(put).await?;
                return done.failed_compare.map_or(Ok(()), |_| Err(LockError::Lost.into()));
            }
            if !may_wait {
                return Err(RebootLockError::Full { down });
            }

            let mut watcher =
                lock.kv().watch(WatchQuery::new(self.slot_key_range()).since(read.revision.plus(1))).await?;
            loop {
                let event = tokio::select! {
                    event = watcher.recv() => event?,
                    () = lock.lost() => return Err(LockError::Lost.into()),
                };
                match event {
                    WatchEvent::Changed(change) if change.current.value.is_none() => break,
                    // A compaction may have removed a deletion from the history.
                    WatchEvent::Reset => break,
                    WatchEvent::Changed(_) | WatchEvent::Progress(_) => {}
                }
            }
        }
    }

    /// Releases a host's slot once the host is healthy again. Returns `false` if it held none.
    ///
    /// # Errors
    ///
    /// Returns [`RebootLockError::DuplicateName`] if a different host with the same name holds the slot, and
    /// [`RebootLockError::Kv`] if a request is rejected or times out.
    pub async fn release(&self, host: &HostIdentity) -> Result<bool, RebootLockError> {
        let kv = self.client.kv();
        let key = self.slot_key(&host.name);
        let Some(item) = kv.get(key.clone()).await? else { return Ok(false) };
        if !host_holds_slot(&decode_slots(slice::from_ref(&item))?, host)? {
            return Ok(false);
        }

        // Delete only the slot that was checked. A host with the same name may have taken a new one since.
        let unchanged = Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, item.modified);
        let delete = Transaction::new().when(unchanged).then(Op::delete(KeyRange::One(key)));
        Ok(kv.transact(delete).await?.failed_compare.is_none())
    }

    /// Releases the slot of any host by name, for example of a host that will not return. Returns `false` if it held
    /// none.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
    /// reports whether the write may have been applied.
    pub async fn force_release(&self, host: &str) -> Result<bool, KvError> {
        let delete = Op::delete(KeyRange::One(self.slot_key(host)));
        let done = self.client.kv().transact(Transaction::new().then(delete)).await?;
        Ok(matches!(done.results.first(), Some(OpResult::Deleted { count: 1.., .. })))
    }

    /// Returns the slots that are held, sorted by host name.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Decode`] if a stored value cannot be decoded.
    pub async fn holders(&self) -> Result<Vec<RebootSlot>, KvError> {
        let read = self.client.kv().all(RangeQuery::new(self.slot_key_range())).await?;
        decode_slots(&read.page.items)
    }

    /// Returns the names of the hosts that wait for a slot, in queue order.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn waiters(&self) -> Result<Vec<String>, KvError> {
        let all = self.client.locks().entries(&self.queue_lock_name()).await?;
        Ok(all.iter().map(|entry| String::from_utf8_lossy(&entry.value).into_owned()).collect())
    }

    /// Returns the name of the lock in whose queue the hosts wait.
    fn queue_lock_name(&self) -> String {
        NAMESPACE.lock_name(&self.fleet)
    }

    fn slot_key_range(&self) -> KeyRange {
        SLOT.range_for_name(&self.fleet)
    }

    fn slot_key(&self, host: &str) -> Bytes {
        SLOT.key_with_suffix(&self.fleet, host)
    }
}

fn decode_slots(items: &[KeyValue]) -> Result<Vec<RebootSlot>, KvError> {
    items.iter().map(|item| Ok(RebootSlot::decode(item)?)).collect()
}

/// Returns whether a host holds a slot.
fn host_holds_slot(down: &[RebootSlot], host: &HostIdentity) -> Result<bool, RebootLockError> {
    match down.iter().find(|down| down.host.name == host.name) {
        None => Ok(false),
        Some(RebootSlot { host: HostIdentity { id, .. }, .. })
            if !id.is_empty() && !host.id.is_empty() && *id != host.id =>
        {
            Err(RebootLockError::DuplicateName { name: host.name.clone() })
        }
        Some(_) => Ok(true),
    }
}

/// Returns whether a slot is free.
fn has_free_slot(down: &[RebootSlot], slots: u32) -> Result<bool, LockError> {
    match down.iter().find(|down| down.slots != slots) {
        Some(other) => Err(LockError::SlotsMismatch { slots: other.slots as usize }),
        None => Ok(down.len() < slots as usize),
    }
}

//! The event log of a migration set: the ordered, append-only history of its events.
//!
//! ```text
//!   PREFIX TOKEN INDEX -> TimedEvent   16 and 8 hexadecimal digits; a large event is chunked (`chunked_value.rs`)
//! ```
//!
//! Only the holder of the migration lock writes to the event log. Fencing tokens increase with each holder and indexes
//! with each event, so the keys sort chronologically. Events are immutable.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    KeyRange, KeyValue, Kv, KvError, Lock, LockError, RangeQuery, Transaction,
    protocol::{Rejection, Revision},
    stored::{DecodeError, StoredValue},
};
use sequor_jobs::chunked_value;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// Delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// An event in an event log, with its time and revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedEvent<E> {
    /// When the event was recorded, in milliseconds since the Unix epoch, by the writer's clock.
    pub at_ms: i64,
    /// The revision that recorded the event.
    pub revision: Revision,
    /// The recorded event.
    pub event: E,
}

/// The stored form of a [`LoggedEvent`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimedEvent {
    /// When the event was recorded, in milliseconds since the Unix epoch, by the writer's clock.
    pub(crate) at_ms: i64,
    /// The encoded event, which has a format version of its own.
    pub(crate) event: Bytes,
}

impl StoredValue for TimedEvent {
    const FORMAT: u8 = 1;
}

/// Appends events to an event log while a lock is held.
#[derive(Debug)]
pub(crate) struct EventWriter {
    key_prefix: Bytes,
    next_event_index: u32,
}

impl EventWriter {
    /// Creates a writer for the event log with this key prefix. Use one writer per lock acquisition.
    pub(crate) fn new(key_prefix: Bytes) -> Self {
        Self { key_prefix, next_event_index: 0 }
    }

    /// Appends an event, atomically with the compares and ops that `extend_txn` adds to the transaction. Returns `None`
    /// on success. If one of those compares fails, nothing is written, and its zero-based index is returned.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if the lock is no longer held; nothing was written. Returns [`LockError::Kv`]
    /// immediately if an ACL or a storage quota denies the write. Other failures are retried, and returned as
    /// [`LockError::Kv`] only once the lease may have expired.
    pub(crate) async fn append(
        &mut self,
        lock: &Lock,
        event: &impl StoredValue,
        extend_txn: impl Fn(Transaction) -> Transaction,
    ) -> Result<Option<u32>, LockError> {
        let key = format!("{:016x}{:08x}", lock.token().0, self.next_event_index);
        let key: Bytes = [&self.key_prefix[..], key.as_bytes()].concat().into();
        // The timestamp is informational only.
        let now_ms = lock.kv().client().wall_clock_ms();
        let value = TimedEvent { at_ms: now_ms, event: event.encode() }.encode();

        // Compare 0 checks that the lock is held. The response names the first compare that fails.
        let write = async || {
            let Some(ops) = chunked_value::write_chunks(lock.kv(), &lock.transaction(), &key, &value).await?
            else {
                return Ok::<_, KvError>(Some(0));
            };
            let txn = ops.into_iter().fold(extend_txn(lock.transaction()), Transaction::then);
            Ok(lock.kv().transact(txn).await?.failed_compare.map(|failed| failed.compare))
        };

        loop {
            match write().await {
                Ok(None) => {
                    self.next_event_index += 1;
                    return Ok(None);
                }
                Ok(Some(0)) => return Err(LockError::Lost),
                Ok(Some(compare)) => return Ok(Some(compare - 1)),
                Err(error) if is_denied_by_acl_or_quota(&error) || lock.lease().remaining().is_zero() => {
                    return Err(error.into());
                }
                // Probably a transient connection loss. The write is idempotent.
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// Returns whether an ACL or a storage quota denied the write, so that retrying cannot help.
fn is_denied_by_acl_or_quota(error: &KvError) -> bool {
    matches!(
        error.rejection(),
        Some(
            Rejection::PermissionDenied { .. }
                | Rejection::StorageQuotaExceeded { .. }
                | Rejection::ShareExceeded { .. }
        )
    )
}

/// Reads the events in a key range, oldest first, each with its key.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
/// [`KvError::Decode`] if an event is incomplete or cannot be decoded.
pub(crate) async fn read_events<E: StoredValue>(
    kv: &Kv,
    keys: KeyRange,
) -> Result<Vec<(Bytes, LoggedEvent<E>)>, KvError> {
    let all = kv.all(RangeQuery::new(keys)).await?;
    let decode =
        |(item, value): (KeyValue, Bytes)| Ok((item.key.clone(), LoggedEvent::decode(&item, &value)?));
    chunked_value::reassemble(all.page.items)?.into_iter().map(decode).collect()
}

impl<E: StoredValue> LoggedEvent<E> {
    /// Decodes an entry from a key's value.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Decode`] if `value` is not a valid event.
    pub(crate) fn decode(item: &KeyValue, value: &[u8]) -> Result<Self, KvError> {
        let name_key = |kind| DecodeError { key: item.key.clone(), kind };
        let TimedEvent { at_ms, event } = TimedEvent::from_bytes(value).map_err(name_key)?;
        Ok(Self { at_ms, revision: item.modified, event: E::from_bytes(&event).map_err(name_key)? })
    }
}

//! The limit on the watches that a gateway opens for its clients.
//!
//! Each of the following uses up to one subscription on a connection to the brokers: an etcd watch (while it catches
//! up), a lock or election waiter, an election observer, and a topic with live readers. A connection has at most
//! [`SUBSCRIPTIONS_MAX`] subscriptions. The gateway acquires a permit before it confirms any of these requests, and
//! reserves some subscriptions for its own use.
//!
//! Each user has its own connection (`per_principal_clients.rs`), and therefore its own limit.

use std::sync::Arc;

use sequor_client::protocol::limits::SUBSCRIPTIONS_MAX;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Default and maximum of `--max-watches`.
pub(crate) const WATCHES_MAX: u16 = 15_000;
/// Maximum number of concurrent reads of `/v1/log` per connection. Each uses a subscription briefly. Others wait.
pub(crate) const LOG_READS_MAX: usize = 512;
/// Maximum number of feeds that etcd watches share, per connection: once without and once with previous values.
pub(crate) const FEEDS_MAX: usize = 48;
/// Maximum size in bytes of what the subscriptions of a connection have read ahead for their clients.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 256 << 20;
/// Subscriptions that remain for the web UI (two for each of its 256 filters), and for the gateway's background tasks.
const RESERVED_SUBSCRIPTIONS: usize = 768;

const _: () = assert!(
    WATCHES_MAX as usize + LOG_READS_MAX + 2 * FEEDS_MAX + RESERVED_SUBSCRIPTIONS <= SUBSCRIPTIONS_MAX
);

/// Counts the watches of one user. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WatchLimit {
    permits: Arc<Semaphore>,
    pub(crate) max: u16,
}

/// The user has as many watches as `--max-watches` allows.
#[derive(Debug, Error)]
#[error(
    "this gateway has reached its limit of {0} watches per user (--max-watches). Lock and election waiters, observers \
     and topics with live HTTP readers count, too. Close some, or use another gateway"
)]
pub(crate) struct TooManyWatches(u16);

impl WatchLimit {
    pub(crate) fn new(max: u16) -> Self {
        Self { permits: Arc::new(Semaphore::new(max.into())), max }
    }

    /// Acquires a permit for a client's request. Logs a warning if the limit is reached.
    pub(crate) fn acquire(&self) -> Result<OwnedSemaphorePermit, TooManyWatches> {
        self.try_acquire_many(1)
            .ok_or(TooManyWatches(self.max))
            .inspect_err(|error| tracing::warn!("{error}"))
    }

    /// Acquires `count` permits if that many are free. For watches that the gateway can do without.
    pub(crate) fn try_acquire_many(&self, count: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(count.try_into().ok()?).ok()
    }
}

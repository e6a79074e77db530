//! The limit on the watches that a gateway opens for its clients.
//!
//! Each of these is one subscription on a connection to the brokers: an etcd watch, a lock or election waiter, an
//! election observer, and a stream with live readers. A connection has at most [`SUBSCRIPTIONS_MAX`] subscriptions. The
//! gateway takes a permit before it confirms any of these requests, and keeps a reserve for its other work.
//!
//! Each user has a connection of its own (`callers.rs`), and so a limit of its own.

use std::sync::Arc;

use sequor_client::protocol::limits::SUBSCRIPTIONS_MAX;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Default and maximum of `--max-watches`.
pub(crate) const WATCHES_MAX: u16 = 15_000;
/// Maximum number of concurrent reads of `/v1/log` per connection. Each uses a subscription briefly. Others wait.
pub(crate) const LOG_READS_MAX: usize = 512;
/// Subscriptions that remain for the web UI (two for each of its 256 filters), and for the gateway's background tasks.
const RESERVE: usize = 768;

const _: () = assert!(WATCHES_MAX as usize + LOG_READS_MAX + RESERVE <= SUBSCRIPTIONS_MAX);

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
     and streams with live readers count, too. Close some, or use another gateway"
)]
pub(crate) struct TooManyWatches(u16);

impl WatchLimit {
    pub(crate) fn new(max: u16) -> Self {
        Self { permits: Arc::new(Semaphore::new(max.into())), max }
    }

    /// A permit for a client's request. Logs a warning if the limit is reached.
    pub(crate) fn acquire(&self) -> Result<OwnedSemaphorePermit, TooManyWatches> {
        self.spare(1).ok_or(TooManyWatches(self.max)).inspect_err(|error| tracing::warn!("{error}"))
    }

    /// Permits for optional work, if that many are free.
    pub(crate) fn spare(&self, count: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(count.try_into().ok()?).ok()
    }
}

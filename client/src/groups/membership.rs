//! A member's right to process the records of a group or partition.

use std::{
    fmt,
    future::pending,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{Stream, StreamExt as _, stream::unfold};
use tokio::sync::watch;

use crate::locks::lock::Lock;

/// The lock of the active member, and for a partition the signal that revokes it.
pub(crate) struct Membership {
    pub(crate) lock: Lock,
    /// True once a rebalance has assigned this partition to another member.
    revoked: Option<watch::Receiver<bool>>,
    /// Yields whenever the lease is renewed or ends, or `revoked` changes.
    lease_or_revocation_events: Pin<Box<dyn Stream<Item = ()> + Send + Sync>>,
}

impl Membership {
    pub(crate) fn new(lock: Lock, revoked: Option<watch::Receiver<bool>>) -> Self {
        let changes =
            unfold((Some(lock.lease().subscribe_renewals()), revoked.clone()), async |mut receivers| {
                tokio::select! {
                    biased;
                    () = wait_for_change(&mut receivers.0) => {}
                    () = wait_for_change(&mut receivers.1) => {}
                }
                Some(((), receivers))
            });
        Self { lock, revoked, lease_or_revocation_events: Box::pin(changes) }
    }

    pub(crate) fn is_revoked(&self) -> bool {
        // A dropped `PartitionedConsumer` can no longer signal a revocation, so a closed channel counts as revoked.
        self.revoked.as_ref().is_some_and(|revoked| *revoked.borrow() || revoked.has_changed().is_err())
    }

    /// Returns whether the member holds the lock. If its lease has expired by the local clock, for example because the
    /// process was paused, waits for the result of a renewal.
    pub(crate) fn poll_holds_lock(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        while self.lock.lease().remaining().is_zero() {
            if self.lock.lease().has_ended() {
                return Poll::Ready(false);
            }
            ready!(self.poll_changed(context));
        }
        Poll::Ready(true)
    }

    /// Waits until the lease is renewed or ends, or the partition is revoked.
    pub(crate) fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.lease_or_revocation_events.poll_next_unpin(context).map(drop)
    }
}

/// Waits for a change of a channel. Closing the channel is its last change.
async fn wait_for_change<T>(channel: &mut Option<watch::Receiver<T>>) {
    let Some(receiver) = channel else { return pending().await };
    if receiver.changed().await.is_err() {
        *channel = None;
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Membership").field("lock", &self.lock).finish_non_exhaustive()
    }
}

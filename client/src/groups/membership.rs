//! A member's right to process the records of a group or partition.

use std::{
    fmt,
    future::pending,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use futures_util::{Stream, StreamExt as _, stream::unfold};
use tokio::{sync::watch, time::timeout};

use crate::{client::REVOKE_TIMEOUT, error::CallError, groups::error::ConsumerError, locks::lock::Lock};

/// The state of one term, which a consumer shares with the loop that runs its task.
#[derive(Debug)]
pub(crate) struct MemberTerm {
    pub(crate) lock: Lock,
    is_shutting_down: watch::Sender<bool>,
    has_left: AtomicBool,
    /// Whether the consumer has seen its partition revoked. A later rebalance can withdraw the revocation.
    was_revoked: AtomicBool,
    /// The error with which the consumer has told its task that it cannot continue in this term.
    interruption: Mutex<Option<ConsumerError>>,
}

impl MemberTerm {
    /// Makes all further reads of the consumer fail with [`ConsumerError::ShuttingDown`].
    pub(crate) fn stop_deliveries(&self) {
        self.is_shutting_down.send_replace(true);
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        *self.is_shutting_down.borrow()
    }

    pub(crate) fn has_left(&self) -> bool {
        self.has_left.load(Relaxed)
    }

    pub(crate) fn was_revoked(&self) -> bool {
        self.was_revoked.load(Relaxed)
    }

    pub(crate) fn interruption(&self) -> Option<ConsumerError> {
        self.interruption.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records an error that the consumer returns to its task. It is an interruption if another term would resolve it.
    pub(crate) fn record_error(&self, error: impl Into<ConsumerError>) -> ConsumerError {
        let error = error.into();
        let mut interruption = self.interruption.lock().unwrap_or_else(PoisonError::into_inner);
        if error.is_outage() || matches!(error, ConsumerError::Superseded | ConsumerError::ShuttingDown) {
            *interruption = Some(error.clone());
        } else {
            // A shutdown must not hide the failure of the task's last commit.
            interruption.take_if(|earlier| matches!(earlier, ConsumerError::ShuttingDown));
        }
        error
    }

    /// Records a successful write, which proves that the task has outlasted an earlier outage.
    pub(crate) fn record_write(&self) {
        self.interruption.lock().unwrap_or_else(PoisonError::into_inner).take_if(|error| error.is_outage());
    }

    pub(crate) async fn leave(&self) -> Result<(), CallError> {
        self.has_left.store(true, Relaxed);
        self.lock.release().await
    }

    /// Releases the lock, unless the task has done so. If the cluster is unreachable, the lease expires by itself.
    pub(crate) async fn leave_with_timeout(&self) {
        if !self.has_left() {
            let _best_effort = timeout(REVOKE_TIMEOUT, self.leave()).await;
        }
    }
}

/// The term of the active member, and for a partition the signal that revokes it.
pub(crate) struct Membership {
    pub(crate) term: Arc<MemberTerm>,
    /// True once a rebalance has assigned this partition to another member.
    revoked: Option<watch::Receiver<bool>>,
    /// Yields whenever the lease is renewed or ends, `revoked` changes, or the shutdown begins.
    changes: Pin<Box<dyn Stream<Item = ()> + Send + Sync>>,
}

impl Membership {
    pub(crate) fn new(lock: Lock, revoked: Option<watch::Receiver<bool>>) -> Self {
        let (is_shutting_down, shutdown) = watch::channel(false);
        let receivers = (Some(lock.lease().subscribe_renewals()), revoked.clone(), Some(shutdown));
        let changes = unfold(receivers, async |(mut renewals, mut revoked, mut shutdown)| {
            tokio::select! {
                biased;
                () = wait_for_change(&mut renewals) => {}
                () = wait_for_change(&mut revoked) => {}
                () = wait_for_change(&mut shutdown) => {}
            }
            Some(((), (renewals, revoked, shutdown)))
        });

        let term = MemberTerm {
            lock,
            is_shutting_down,
            has_left: AtomicBool::default(),
            was_revoked: AtomicBool::default(),
            interruption: Mutex::default(),
        };
        Self { term: Arc::new(term), revoked, changes: Box::pin(changes) }
    }

    pub(crate) fn is_revoked(&self) -> bool {
        // A dropped `PartitionedConsumer` can no longer signal a revocation, so a closed channel counts as revoked.
        let is_revoked =
            self.revoked.as_ref().is_some_and(|revoked| *revoked.borrow() || revoked.has_changed().is_err());
        if is_revoked {
            self.term.was_revoked.store(true, Relaxed);
        }
        is_revoked
    }

    /// Checks that the member holds the lock and is not shutting down. If its lease has expired by the local clock, for
    /// example because the process was paused, waits for the result of a renewal.
    pub(crate) fn poll_is_active(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        while !self.term.is_shutting_down() {
            let lease = self.term.lock.lease();
            if !lease.remaining().is_zero() {
                return Poll::Ready(true);
            }
            if lease.has_ended() {
                break;
            }
            ready!(self.poll_changed(context));
        }
        Poll::Ready(false)
    }

    /// Waits until the lease is renewed or ends, the partition is revoked, or the shutdown begins.
    pub(crate) fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.changes.poll_next_unpin(context).map(drop)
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
        formatter.debug_struct("Membership").field("term", &self.term).finish_non_exhaustive()
    }
}

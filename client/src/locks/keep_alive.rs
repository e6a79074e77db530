//! Keeps a client's leases alive. One task renews all leases that are due soon in a single request.
//!
//! A client with a thousand leases therefore sends hardly more requests than a client with one. The task starts with
//! the first lease and exits after the last one.
//!
//! A lease whose revocation failed during an outage is revoked as soon as the cluster grants or renews another lease.
//! Otherwise a program could wait for its own stale lock.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use tokio::{
    sync::{Notify, Semaphore, watch},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    client::{Client, REVOKE_TIMEOUT},
    core::TargetBroker,
    error::CallError,
    locks::suspend_aware_clock::Stopwatch,
    protocol::{KeepAliveRequest, LeaseId, limits::RENEWALS_MAX},
};

/// Number of renewals per TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// A lease is renewed early, together with the leases that are due now, if it is due within
/// `renewal interval / COALESCE_DIVISOR`.
const COALESCE_DIVISOR: u32 = 4;

/// Maximum number of held locks that watch their key. The limit leaves a quarter of a client's subscriptions for other
/// uses. Further locks wait for a free watch, and until then detect the loss of the lock only through their lease.
const LOCK_WATCHES_MAX: usize = 12_288;

/// Publishes when the last successful renewal of a lease was sent, or `None` once the lease has ended.
pub(crate) type LastRenewalSender = watch::Sender<Option<Stopwatch>>;

/// Tracks a client's leases and renews them.
#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    state: Mutex<LeaseRenewerState>,
    state_changed: Notify,
    /// Limits the number of lock watches. Each held lock takes one permit while it watches its key.
    pub(super) lock_watch_permits: Semaphore,
}

impl Default for LeaseRenewer {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            state_changed: Notify::new(),
            lock_watch_permits: Semaphore::new(LOCK_WATCHES_MAX),
        }
    }
}

#[derive(Debug, Default)]
struct LeaseRenewerState {
    leases: BTreeMap<LeaseId, TrackedLease>,
    /// Leases that were dropped and still have to be revoked.
    to_revoke: Vec<LeaseId>,
    /// Leases whose revocation the cluster has not acknowledged.
    failed_revokes: Vec<LeaseId>,
    /// When the renewal task wakes up next, or `None` if the task is not running.
    next_wakeup: Option<Instant>,
}

#[derive(Debug)]
struct TrackedLease {
    renew_at: Instant,
    ttl: Duration,
    last_renewal: LastRenewalSender,
}

/// A drop guard that queues its lease in `failed_revokes`, unless the guard was disarmed by taking the lease id.
struct RevokeGuard<'a>(&'a LeaseRenewer, Option<LeaseId>);

impl Drop for RevokeGuard<'_> {
    fn drop(&mut self) {
        self.0.state().failed_revokes.extend(self.1);
    }
}

impl LeaseRenewer {
    fn state(&self) -> MutexGuard<'_, LeaseRenewerState> {
        self.state.lock().expect("mutex is not poisoned")
    }

    /// Starts renewing a lease. Its TTL counts from the request, so the first renewal after a slow grant is early.
    pub(crate) fn register(&self, client: &Client, id: LeaseId, ttl: Duration, renewals: LastRenewalSender) {
        self.retry_revokes(client);
        let age = renewals.borrow().as_ref().map_or(Duration::ZERO, Stopwatch::elapsed);
        let renew_at = Instant::now() + (ttl / RENEWALS_PER_TTL).saturating_sub(age);
        let mut state = self.state();
        state.leases.insert(id, TrackedLease { renew_at, ttl, last_renewal: renewals });
        match state.next_wakeup {
            Some(next) if next <= renew_at => return,
            Some(_) => self.state_changed.notify_one(),
            None => _ = client.spawn(|client| async move { client.lease_renewer().run(&client).await }),
        }
        state.next_wakeup = Some(renew_at);
    }

    /// Stops renewing a lease. If `should_revoke` is set, also revokes it in the background.
    pub(crate) fn unregister(&self, client: &Client, id: LeaseId, should_revoke: bool) {
        let mut state = self.state();
        let tracked = state.leases.remove(&id);
        let should_revoke = tracked.is_some() && should_revoke;

        // Tell all observers of the lease that it has ended.
        tracked.into_iter().for_each(|tracked| _ = tracked.last_renewal.send_replace(None));
        if should_revoke {
            client.update_pending_revoke_count(false);
            state.to_revoke.push(id);
        }
        if should_revoke || state.leases.is_empty() {
            self.state_changed.notify_one();
        }
    }

    /// Revokes all registered leases.
    pub(crate) fn revoke_all(&self, client: &Client) {
        let all: Vec<_> = self.state().leases.keys().copied().collect();
        all.into_iter().for_each(|id| self.unregister(client, id, true));
    }

    /// Revokes a lease. Retries later if the cluster is unreachable or the caller cancels.
    pub(crate) async fn revoke(&self, client: &Client, id: LeaseId) -> Result<(), CallError> {
        let mut revoke_guard = RevokeGuard(self, Some(id));
        let revoked = client.leases().revoke(id).await;
        revoke_guard.1.take_if(|_| !revoked.as_ref().is_err_and(CallError::is_outage));
        revoked
    }

    /// Retries the failed revocations. Called when the cluster responds again.
    fn retry_revokes(&self, client: &Client) {
        let failed = std::mem::take(&mut self.state().failed_revokes);
        for id in failed {
            client.spawn(|client| async move { client.lease_renewer().revoke(&client, id).await });
        }
    }

    async fn run(&self, client: &Client) {
        while let Some(next) = self.spawn_revokes_and_schedule(client) {
            tokio::select! {
                biased;
                () = sleep_until(next) => {
                    let due = self.take_due_renewals();
                    if !due.is_empty() {
                        client.spawn(|client| async move { client.lease_renewer().renew(&client, due).await });
                    }
                }
                () = self.state_changed.notified() => {}
            }
        }
    }

    /// Spawns the pending revocations and returns the next wake-up time, or `None` if no lease is left and the task
    /// should exit.
    fn spawn_revokes_and_schedule(&self, client: &Client) -> Option<Instant> {
        let mut state = self.state();
        for id in std::mem::take(&mut state.to_revoke) {
            client.spawn(|client| async move {
                let _best_effort = timeout(REVOKE_TIMEOUT, client.lease_renewer().revoke(&client, id)).await;
                client.update_pending_revoke_count(true);
            });
        }
        state.next_wakeup = state.next_wakeup.filter(|_| !state.leases.is_empty());
        state.next_wakeup
    }

    /// Returns the leases to renew now, and schedules them again one renewal interval later, whether or not the renewal
    /// succeeds.
    fn take_due_renewals(&self) -> Vec<(LeaseId, Duration)> {
        let mut state = self.state();
        let now = Instant::now();
        let is_due = |tracked: &TrackedLease| {
            tracked.renew_at <= now + tracked.ttl / RENEWALS_PER_TTL / COALESCE_DIVISOR
        };
        let due = state.leases.iter_mut().filter(|(_, tracked)| is_due(tracked)).take(RENEWALS_MAX);
        let due = due.map(|(id, tracked)| {
            tracked.renew_at = now + tracked.ttl / RENEWALS_PER_TTL;
            (*id, tracked.ttl)
        });
        let due = due.collect();

        // This is the only place where the task visits all leases. If none is left, the task exits before it sleeps
        // again.
        state.next_wakeup = state.leases.values().map(|tracked| tracked.renew_at).min().or(state.next_wakeup);
        due
    }

    /// Renews the given leases now. Each is paired with its TTL.
    pub(crate) async fn renew(&self, client: &Client, due: Vec<(LeaseId, Duration)>) {
        // Wait for the longest TTL: a response that is too late for a short lease still renews the longer ones.
        let longest = due.iter().map(|(_, ttl)| *ttl).max().unwrap_or_default();
        let timeout = longest.min(client.config().request_timeout);
        let sessions: Vec<_> = due.into_iter().map(|(id, _)| id).collect();
        let sent_at = Stopwatch::start(client.config());

        let ttls_ms = match client
            .call_with_timeout(
                KeepAliveRequest { sessions: sessions.iter().copied().map(Into::into).collect() },
                TargetBroker::Leader,
                timeout,
            )
            .await
        {
            Ok(alive) => alive.ttls_ms,
            Err(CallError::Closed) => vec![0; sessions.len()],
            // The renewal failed, but the leases may still be alive. Each stays valid until its TTL elapses, and the
            // next renewal may succeed.
            Err(_) => return,
        };
        self.retry_revokes(client);

        let mut state = self.state();
        for (id, ttl_ms) in sessions.into_iter().zip(ttls_ms) {
            let Some(tracked) = state.leases.get_mut(&id) else { continue };
            if ttl_ms == 0 {
                tracked.last_renewal.send_replace(None);
                state.leases.remove(&id);
            } else {
                // The TTL counts from when the request was sent, so a late response must not delay the next renewal.
                tracked.renew_at = tracked
                    .renew_at
                    .max(Instant::now() + (tracked.ttl / RENEWALS_PER_TTL).saturating_sub(sent_at.elapsed()));
                // Responses can arrive out of order, so keep the most recently sent renewal.
                let newer = |before: &Stopwatch| before.elapsed() < sent_at.elapsed();
                tracked
                    .last_renewal
                    .send_modify(|renewed| *renewed = renewed.filter(newer).or(Some(sent_at)));
            }
        }

        if state.leases.is_empty() {
            self.state_changed.notify_one();
        }
    }
}

//! Keeps the leases of a client alive. One task renews all leases that are due soon, in one request.
//!
//! A client with a thousand leases sends hardly more than a client with one. The task starts with the first lease, and
//! ends with the last one.
//!
//! A lease that is given up during an outage is ended after it, as soon as the cluster has granted or renewed another
//! one. Else a program would wait for its own old lock.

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
    client::{Client, FAREWELL},
    core::Whom,
    error::CallError,
    locks::stopwatch::Stopwatch,
    protocol::{KeepAlive, ProducerId, limits::RENEWALS_MAX},
};

/// Parts of a lease's life between two renewals.
const SHARE: u32 = 3;
/// Who is due within this part of that time goes along with who is due now.
const ALONG: u32 = 4;

/// Maximum number of held locks that watch their key: a quarter of a client's subscriptions stays free for other uses.
/// A further lock gets its watch when one is free. Until then, only its lease reports a loss.
const LOCK_WATCHES_MAX: usize = 12_288;

/// Since when a lease has surely lived for less than its time; none if it is over.
pub(crate) type Renewals = watch::Sender<Option<Stopwatch>>;

/// The leases of a client.
#[derive(Debug)]
pub(crate) struct Keeper {
    state: Mutex<State>,
    changed: Notify,
    /// A held lock has a permit while it watches its key.
    pub(super) lock_watches: Semaphore,
}

impl Default for Keeper {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            changed: Notify::new(),
            lock_watches: Semaphore::new(LOCK_WATCHES_MAX),
        }
    }
}

#[derive(Debug, Default)]
struct State {
    leases: BTreeMap<ProducerId, Kept>,
    /// Dropped, and the cluster does not know.
    unwanted: Vec<ProducerId>,
    /// Given up, and the cluster has not answered to that.
    unheard: Vec<ProducerId>,
    /// When the task looks next; none if it does not run.
    next: Option<Instant>,
}

#[derive(Debug)]
struct Kept {
    due: Instant,
    ttl: Duration,
    renewals: Renewals,
}

/// Notes a lease as unheard when it is dropped, unless the lease was taken out.
struct Ending<'a>(&'a Keeper, Option<ProducerId>);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.state().unheard.extend(self.1);
    }
}

impl Keeper {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics while it is held")
    }

    /// Keeps a lease alive from now on.
    pub(crate) fn keep(&self, client: &Client, id: ProducerId, ttl: Duration, renewals: Renewals) {
        self.end_unheard(client);
        let due = Instant::now() + ttl / SHARE;
        let mut state = self.state();
        state.leases.insert(id, Kept { due, ttl, renewals });
        match state.next {
            Some(next) if next <= due => return,
            Some(_) => self.changed.notify_one(),
            None => _ = client.spawn(|client| async move { client.keeper().run(&client).await }),
        }
        state.next = Some(due);
    }

    /// Keeps it alive no more, and ends it unless somebody else does.
    pub(crate) fn let_go(&self, client: &Client, id: ProducerId, ends: bool) {
        let mut state = self.state();
        let kept = state.leases.remove(&id);
        let ends = kept.is_some() && ends;
        // Whoever follows the lease stops working now.
        kept.into_iter().for_each(|kept| _ = kept.renewals.send_replace(None));
        if ends {
            client.farewell(false);
            state.unwanted.push(id);
        }
        if ends || state.leases.is_empty() {
            self.changed.notify_one();
        }
    }

    /// Ends all leases that it keeps alive.
    pub(crate) fn let_all_go(&self, client: &Client) {
        let all: Vec<_> = self.state().leases.keys().copied().collect();
        all.into_iter().for_each(|id| self.let_go(client, id, true));
    }

    /// Ends a lease. It is tried again later if the cluster is away, or if the caller does not wait for the answer.
    pub(crate) async fn revoke(&self, client: &Client, id: ProducerId) -> Result<(), CallError> {
        let mut ending = Ending(self, Some(id));
        let revoked = client.revoke(id).await;
        ending.1.take_if(|_| !revoked.as_ref().is_err_and(CallError::is_outage));
        revoked
    }

    /// The cluster answers again.
    fn end_unheard(&self, client: &Client) {
        let unheard = std::mem::take(&mut self.state().unheard);
        for id in unheard {
            client.spawn(|client| async move { client.keeper().revoke(&client, id).await });
        }
    }

    async fn run(&self, client: &Client) {
        while let Some(next) = self.next(client) {
            tokio::select! {
                () = self.changed.notified() => {}
                () = sleep_until(next) => {
                    let due = self.take_due();
                    if !due.is_empty() {
                        client.spawn(|client| async move { client.keeper().renew(&client, due).await });
                    }
                }
            }
        }
    }

    /// When somebody is due. None if there is nobody left: the task ends then.
    fn next(&self, client: &Client) -> Option<Instant> {
        let mut state = self.state();
        for id in std::mem::take(&mut state.unwanted) {
            client.spawn(|client| async move {
                let _unheard = timeout(FAREWELL, client.keeper().revoke(&client, id)).await;
                client.farewell(true);
            });
        }
        state.next = state.next.filter(|_| !state.leases.is_empty());
        state.next
    }

    /// Those to be renewed now. They are due again a share of their time later, with or without an answer.
    fn take_due(&self) -> Vec<(ProducerId, Duration)> {
        let (mut state, now) = (self.state(), Instant::now());
        let is_due = |kept: &Kept| kept.due <= now + kept.ttl / SHARE / ALONG;
        let due = state.leases.iter_mut().filter(|(_, kept)| is_due(kept)).take(RENEWALS_MAX);
        let due = due.map(|(id, kept)| {
            kept.due = now + kept.ttl / SHARE;
            (*id, kept.ttl)
        });
        let due = due.collect();
        // Only here does the task visit all leases. If none is left, `next` ends the task.
        state.next = state.leases.values().map(|kept| kept.due).min().or(state.next);
        due
    }

    /// Renews these leases now. Each comes with its time to live.
    pub(crate) async fn renew(&self, client: &Client, due: Vec<(ProducerId, Duration)>) {
        // A response that is too late for a short lease still counts for the longer ones.
        let longest = due.iter().map(|(_, ttl)| *ttl).max().unwrap_or_default();
        let timeout = longest.min(client.config().deadline);
        let sessions: Vec<_> = due.into_iter().map(|(id, _)| id).collect();
        let asked = Stopwatch::start(client.config());
        let ttls_ms = match client.ask(KeepAlive { sessions: sessions.clone() }, Whom::Leader, timeout).await
        {
            Ok(alive) => alive.ttls_ms,
            Err(CallError::Closed) => vec![0; sessions.len()],
            // They may live on: time tells, and the next try.
            Err(_) => return,
        };
        self.end_unheard(client);
        let mut state = self.state();
        for (id, ttl_ms) in sessions.into_iter().zip(ttls_ms) {
            let Some(kept) = state.leases.get_mut(&id) else { continue };
            if ttl_ms == 0 {
                kept.renewals.send_replace(None);
                state.leases.remove(&id);
            } else {
                // The lease counts from the question. So a late answer must not put the next one off.
                kept.due = kept.due.max(Instant::now() + (kept.ttl / SHARE).saturating_sub(asked.elapsed()));
                // Answers can overtake each other.
                let newer = |before: &Stopwatch| before.elapsed() < asked.elapsed();
                kept.renewals.send_modify(|renewed| *renewed = renewed.filter(newer).or(Some(asked)));
            }
        }
        if state.leases.is_empty() {
            self.changed.notify_one();
        }
    }
}

//! The limit on the connections of a gateway.
//!
//! If clients have to authenticate, a connection counts against the share of the first user that uses it. Until then,
//! a new connection displaces it if the gateway is full, so clients without credentials cannot keep others out.

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::{
    per_principal_clients::AuthenticatedUser,
    shared_limit::{Owner, ShareExceeded, SharePermit, SharedLimit},
};

/// The connections without a user, oldest first. A message to one closes it.
type Unassigned = Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>;

fn lock(unassigned: &Unassigned) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<()>>> {
    unassigned.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Admits connections.
#[derive(Debug)]
pub(super) struct ConnectionTable {
    permits: Arc<Semaphore>,
    /// `None` if clients do not authenticate.
    shares: Option<Arc<SharedLimit>>,
    unassigned: Unassigned,
    next_id: u64,
}

/// The right of a connection to stay open. Its task holds it.
#[derive(Debug)]
pub(super) struct Admission {
    id: u64,
    unassigned: Unassigned,
    displaced: oneshot::Receiver<()>,
    _permit: OwnedSemaphorePermit,
}

/// Assigns a connection to a user. The requests of the connection hold it.
#[derive(Debug)]
pub(super) struct ConnectionOwner {
    id: u64,
    unassigned: Unassigned,
    shares: Arc<SharedLimit>,
    permit: OnceLock<SharePermit>,
}

impl ConnectionTable {
    pub(super) fn new(limit: usize, has_users: bool) -> Self {
        let shares = has_users.then(|| SharedLimit::new("connections", limit));
        Self { permits: Arc::new(Semaphore::new(limit)), shares, unassigned: Arc::default(), next_id: 0 }
    }

    /// Returns `None` if the gateway is full, and no connection can be displaced. The owner is `None` if clients do not
    /// authenticate.
    pub(super) async fn admit(&mut self) -> Option<(Admission, Option<ConnectionOwner>)> {
        let permit = match Arc::clone(&self.permits).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                let (_, oldest) = lock(&self.unassigned).pop_first()?;
                let _has_ended = oldest.send(());
                Arc::clone(&self.permits).acquire_owned().await.ok()?
            }
        };

        let id = self.next_id;
        self.next_id += 1;
        let (displace, displaced) = oneshot::channel();
        let owner = self.shares.clone().map(|shares| {
            lock(&self.unassigned).insert(id, displace);
            ConnectionOwner { id, unassigned: Arc::clone(&self.unassigned), shares, permit: OnceLock::new() }
        });
        Some((Admission { id, unassigned: Arc::clone(&self.unassigned), displaced, _permit: permit }, owner))
    }
}

impl Admission {
    /// Completes if the connection has to make room for a new one.
    pub(super) async fn displaced(&mut self) {
        if (&mut self.displaced).await.is_err() {
            pending::<()>().await;
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        lock(&self.unassigned).remove(&self.id);
    }
}

impl ConnectionOwner {
    pub(super) fn is_assigned(&self) -> bool {
        self.permit.get().is_some()
    }

    /// Returns the connection's user. The connections without one have a common name.
    pub(super) fn user(&self) -> Owner {
        self.permit.get().map_or_else(|| Some("".into()), |permit| permit.owner().clone())
    }

    /// Counts the connection against this user's share, unless it already has a user.
    pub(super) fn assign(&self, AuthenticatedUser(name): &AuthenticatedUser) -> Result<(), ShareExceeded> {
        if !self.is_assigned() {
            let _is_assigned_concurrently = self.permit.set(self.shares.acquire(Some(Arc::clone(name)), 1)?);
            lock(&self.unassigned).remove(&self.id);
        }
        Ok(())
    }
}

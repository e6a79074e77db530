//! Leases. A lease lasts as long as this process sends keep-alives; when it ends, the cluster deletes its keys.

use std::{future::pending, time::Duration};

use tokio::{sync::watch, time::timeout};

use crate::{
    Config,
    client::Client,
    error::CallError,
    locks::suspend_aware_clock::Stopwatch,
    protocol::{Instance, LeaseId, OpenSessionRequest, RevokeRequest, SessionPurpose},
};

/// The assumed maximum clock drift between two machines is `1 / CLOCK_DRIFT_DIVISOR` (2 %). The holder considers
/// its lease expired earlier than the cluster does, by this fraction of the TTL.
const CLOCK_DRIFT_DIVISOR: u32 = 50;
/// How often to check whether the machine was suspended.
const SUSPEND_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A lease that this process keeps alive until it is revoked or dropped. It expires if the process or its connection is
/// gone for longer than the TTL. When the lease ends, the cluster deletes all keys attached to it
/// ([`Op::with_lease`](crate::Op::with_lease)) in one revision.
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::{Op, Transaction};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let lease = client.lease(Duration::from_secs(10)).await?;
/// let alive = Op::put("alive/worker-7", "here").with_lease(lease.id());
/// client.kv().transact(Transaction::new().then(alive)).await?;
/// lease.lost().await; // the key is gone, or will be at any moment
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lease {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    /// Measures the time since the last successful renewal request was sent. `None` once the lease has ended.
    last_renewal: watch::Receiver<Option<Stopwatch>>,
}

impl Lease {
    /// Returns the lease ID.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Returns how long the lease is guaranteed to stay valid without another renewal. The cluster never expires it
    /// earlier, provided that clock drift is at most 2 %. Time during which the machine is suspended counts as elapsed.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        remaining_time(&self.last_renewal, self.ttl)
    }

    /// Waits until the lease may have ended.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.validity().lost_within(Duration::ZERO)
    }

    /// Returns a handle with which other tasks can observe the lease's validity.
    #[must_use]
    pub fn validity(&self) -> LeaseValidity {
        LeaseValidity { last_renewal: self.last_renewal.clone(), ttl: self.ttl, is_key_deleted: None }
    }

    /// Returns whether the cluster has confirmed the end of the lease, or this client no longer renews it.
    pub(crate) fn has_ended(&self) -> bool {
        self.last_renewal.borrow().is_none() || self.last_renewal.has_changed().is_err()
    }

    /// Returns a channel that changes when the lease is renewed or ends.
    pub(crate) fn subscribe_renewals(&self) -> watch::Receiver<Option<Stopwatch>> {
        self.last_renewal.clone()
    }

    /// Returns whether at least half of the TTL remains. Renews the lease first if necessary.
    pub(crate) async fn ensure_half_ttl_remains(&self) -> bool {
        if self.remaining() < self.ttl / 2 {
            self.client.lease_renewer().renew(&self.client, vec![(self.id, self.ttl)]).await;
        }
        self.remaining() >= self.ttl / 2
    }

    /// Waits until the cluster confirms that the lease has ended. [`Lease::lost`] does not wait for confirmation.
    pub(crate) async fn wait_for_confirmed_end(&self) {
        // If the sender is gone, the lease is no longer renewed.
        let _closed = self.last_renewal.clone().wait_for(Option::is_none).await.is_err();
    }

    /// Revokes the lease now. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the request is rejected or times out, or if the client is closed. The lease then
    /// expires after its TTL, or is revoked as soon as the cluster grants or renews another lease of this client.
    pub async fn revoke(&self) -> Result<(), CallError> {
        // Stop renewing the lease. Dropping it afterwards sends nothing.
        self.client.lease_renewer().unregister(&self.client, self.id, false);
        self.client.lease_renewer().revoke(&self.client, self.id).await
    }
}

/// Observes how long a lease or lock is guaranteed to stay valid. Does not keep it alive.
#[derive(Clone, Debug)]
pub struct LeaseValidity {
    last_renewal: watch::Receiver<Option<Stopwatch>>,
    ttl: Duration,
    /// For a lock: whether its key was deleted.
    pub(crate) is_key_deleted: Option<watch::Receiver<bool>>,
}

impl LeaseValidity {
    /// Returns the TTL of the lease.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns the guaranteed remaining time, like [`Lease::remaining`]. For a lock, returns zero once its key has been
    /// deleted.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let is_gone = self.is_key_deleted.as_ref().is_some_and(|is_gone| *is_gone.borrow());
        if is_gone { Duration::ZERO } else { remaining_time(&self.last_renewal, self.ttl) }
    }

    /// Waits until the lease is renewed or the cluster reports that it has ended. Cancel safe.
    pub async fn changed(&mut self) {
        let is_gone = async { self.is_key_deleted.as_mut()?.changed().await.ok() };
        tokio::select! {
            biased;
            Ok(()) = self.last_renewal.changed() => {}
            Some(()) = is_gone => {}
            else => pending().await,
        }
    }

    /// Waits until at most `margin` of the guaranteed time remains. Use this if the program needs time to shut down.
    pub async fn lost_within(mut self, margin: Duration) {
        loop {
            let left = self.remaining().saturating_sub(margin);
            if left.is_zero() {
                return;
            }
            let _elapsed = timeout(left.min(SUSPEND_CHECK_INTERVAL), self.changed()).await;
        }
    }
}

fn remaining_time(renewed: &watch::Receiver<Option<Stopwatch>>, ttl: Duration) -> Duration {
    let guaranteed = ttl - ttl / CLOCK_DRIFT_DIVISOR;
    renewed.borrow().map_or(Duration::ZERO, |renewed| guaranteed.saturating_sub(renewed.elapsed()))
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.client.lease_renewer().unregister(&self.client, self.id, true);
    }
}

impl Client {
    /// Grants a lease with a TTL of 500 ms to ten years. This client keeps it alive.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if a broker rejects the request, for example because `ttl` is out of range or
    /// the cluster has too many leases. Returns [`CallError::TimedOut`] or [`CallError::Unknown`] on a timeout, and
    /// [`CallError::Closed`] if the client is closed.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.lease_for_purpose(SessionPurpose::Lease, ttl).await
    }

    /// Grants a lease like [`Client::lease`], for the given [`SessionPurpose`]. Each purpose has its own limits on the
    /// TTL and the number of leases.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if a broker rejects the request, for example because `ttl` or the number of
    /// leases exceeds the limit for `purpose`. Returns [`CallError::TimedOut`] or [`CallError::Unknown`] on a timeout,
    /// and [`CallError::Closed`] if the client is closed.
    #[doc(hidden)]
    pub async fn lease_for_purpose(
        &self,
        purpose: SessionPurpose,
        ttl: Duration,
    ) -> Result<Lease, CallError> {
        let sent_at = Stopwatch::start(self.config());
        let id = self.leases().grant_for_instance(random_instance(self.config()), ttl, purpose).await?;
        let (renewals, renewed) = watch::channel(Some(sent_at));
        self.lease_renewer().register(self, id, ttl, renewals);
        Ok(Lease { client: self.clone(), id, ttl, last_renewal: renewed })
    }
}

/// Returns a new instance id. A simulated cluster makes it deterministic.
fn random_instance(config: &Config) -> Instance {
    let [high, low] = [config.random_seed(), config.random_seed()].map(u128::from);
    Instance((high << 64 | low).to_le_bytes())
}

/// Manages leases that this client does not keep alive. Created by [`Client::leases`].
#[derive(Clone, Copy, Debug)]
pub struct Leases<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages leases that this client does not keep alive.
    #[must_use]
    pub fn leases(&self) -> Leases<'_> {
        Leases { client: self }
    }
}

impl Leases<'_> {
    /// Grants a lease with a TTL of 500 ms to ten years and returns its ID. This client does not keep it alive.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if a broker rejects the request, for example because `ttl` is out of range or
    /// the cluster has too many leases. Returns [`CallError::TimedOut`] or [`CallError::Unknown`] on a timeout, and
    /// [`CallError::Closed`] if the client is closed.
    pub async fn grant(self, ttl: Duration) -> Result<LeaseId, CallError> {
        self.grant_for_instance(random_instance(self.client.config()), ttl, SessionPurpose::Lease).await
    }

    /// Grants a lease. If `instance` already has a live lease, returns that lease without renewing it.
    pub(crate) async fn grant_for_instance(
        self,
        instance: Instance,
        ttl: Duration,
        purpose: SessionPurpose,
    ) -> Result<LeaseId, CallError> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Ok(self
            .client
            .call(OpenSessionRequest { instance, ttl_ms, purpose, requested_id: None })
            .await?
            .id
            .into())
    }

    /// Revokes any lease or session by its ID. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if a broker rejects the request, and [`CallError::Closed`] if the client is
    /// closed. On a timeout, returns [`CallError::TimedOut`] if the request was not applied, or [`CallError::Unknown`]
    /// if it may have been. The rejection is [`Rejection::NoSuchLease`](crate::protocol::Rejection::NoSuchLease) if no
    /// lease ever had this ID.
    pub async fn revoke(self, lease: LeaseId) -> Result<(), CallError> {
        self.client.call(RevokeRequest { session: lease.into() }).await
    }
}

//! A lease: it lives as long as this process keeps it alive. The cluster deletes its keys when it ends.

use std::{future::pending, time::Duration};

use tokio::{sync::watch, time::timeout};

use crate::{
    client::Client,
    error::CallError,
    locks::stopwatch::Stopwatch,
    protocol::{Instance, OpenSession, ProducerId, Purpose, Revoke},
};

/// The clocks of two machines may differ in speed by one part in this number. The holder gives the lease up earlier
/// than the cluster by this margin.
const DRIFT: u32 = 50;
/// How often the lease checks whether the machine has slept.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A lease that this process keeps alive until the program revokes or drops it. It also ends if the process or its
/// connection is gone for longer than the lease's time to live. When it ends, the cluster deletes all keys that were
/// put with it ([`Step::with_lease`](crate::Step::with_lease)), in one revision.
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::{Step, Transaction};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let lease = client.lease(Duration::from_secs(10)).await?;
/// let alive = Step::put("alive/worker-7", "here").with_lease(lease.id());
/// client.kv().transact(Transaction::new().then(alive)).await?;
/// lease.lost().await; // the key is gone, or will be at any moment
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lease {
    client: Client,
    id: ProducerId,
    ttl: Duration,
    /// Started at the last renewal that is certain. None if the lease is over.
    renewed: watch::Receiver<Option<Stopwatch>>,
}

impl Lease {
    /// The lease's number in the cluster.
    #[must_use]
    pub fn id(&self) -> ProducerId {
        self.id
    }

    /// How long the lease will certainly live if nobody renews it. The cluster never ends it earlier, as long as no
    /// clock is wrong by more than 2 %. Time in which the machine sleeps counts.
    #[must_use]
    pub fn left(&self) -> Duration {
        left(&self.renewed, self.ttl)
    }

    /// Waits until the lease may have ended.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.tenure().lost_within(Duration::ZERO)
    }

    /// How long the lease lives, for other tasks to follow.
    #[must_use]
    pub fn tenure(&self) -> Tenure {
        Tenure { renewed: self.renewed.clone(), ttl: self.ttl, is_gone: None }
    }

    /// Whether the lease lives. Waits for the cluster's word if time does not tell.
    pub(crate) async fn lives(&self) -> bool {
        let mut renewed = self.renewed.clone();
        while self.left().is_zero() {
            let is_over = renewed.borrow_and_update().is_none();
            // The news may have come between the two looks.
            if is_over || self.left().is_zero() && renewed.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Whether the lease lives for at least half of its time. Renews it if that is not certain.
    pub(crate) async fn is_fresh(&self) -> bool {
        if self.left() < self.ttl / 2 {
            self.client.keeper().renew(&self.client, vec![(self.id, self.ttl)]).await;
        }
        self.left() >= self.ttl / 2
    }

    /// Waits until the cluster says that the lease has ended. [`Lease::lost`] does not wait for that.
    pub(crate) async fn ended(&self) {
        // Without a sender, nobody renews it any more.
        let _closed = self.renewed.clone().wait_for(Option::is_none).await.is_err();
    }

    /// Ends the lease now. To repeat that is harmless.
    ///
    /// # Errors
    ///
    /// [`CallError`]; the lease then ends by itself, or when the cluster grants or renews another one of this client.
    pub async fn revoke(&self) -> Result<(), CallError> {
        // From now on, nobody renews the lease, and to drop it sends nothing.
        self.client.keeper().let_go(&self.client, self.id, false);
        self.client.keeper().revoke(&self.client, self.id).await
    }
}

/// For how long a lease or a lock is certainly held. It keeps neither of them alive.
#[derive(Clone, Debug)]
pub struct Tenure {
    renewed: watch::Receiver<Option<Stopwatch>>,
    ttl: Duration,
    /// For a lock: whether its key was deleted.
    pub(crate) is_gone: Option<watch::Receiver<bool>>,
}

impl Tenure {
    /// The time to live of the lease.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// As [`Lease::left`]. Zero if somebody has taken the lock away.
    #[must_use]
    pub fn left(&self) -> Duration {
        let is_gone = self.is_gone.as_ref().is_some_and(|is_gone| *is_gone.borrow());
        if is_gone { Duration::ZERO } else { left(&self.renewed, self.ttl) }
    }

    /// Waits until the lease is renewed, or the cluster says that it is over. Cancel safe.
    pub async fn changed(&mut self) {
        let is_gone = async { self.is_gone.as_mut()?.changed().await.ok() };
        tokio::select! {
            biased;
            Ok(()) = self.renewed.changed() => {}
            Some(()) = is_gone => {}
            else => pending().await,
        }
    }

    /// Waits until no more than `margin` is left. Use it if your program needs time to stop.
    pub async fn lost_within(mut self, margin: Duration) {
        loop {
            let left = self.left().saturating_sub(margin);
            if left.is_zero() {
                return;
            }
            let _looks = timeout(left.min(LOOK_EVERY), self.changed()).await;
        }
    }
}

fn left(renewed: &watch::Receiver<Option<Stopwatch>>, ttl: Duration) -> Duration {
    let sure = ttl - ttl / DRIFT;
    renewed.borrow().map_or(Duration::ZERO, |renewed| sure.saturating_sub(renewed.elapsed()))
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.client.keeper().let_go(&self.client, self.id, true);
    }
}

impl Client {
    /// Grants a lease that lives for `ttl` (500 ms to ten years) when nobody renews it. This process renews it.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.lease_for(Purpose::Lease, ttl).await
    }

    /// Grants a lease as [`Client::lease`] does, for another purpose. Each purpose has limits of its own.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn lease_for(&self, purpose: Purpose, ttl: Duration) -> Result<Lease, CallError> {
        let asked = Stopwatch::start(self.config());
        let id = self.grant_to(Instance(rand::random()), ttl, purpose).await?;
        let (renewals, renewed) = watch::channel(Some(asked));
        self.keeper().keep(self, id, ttl, renewals);
        Ok(Lease { client: self.clone(), id, ttl, renewed })
    }

    /// Grants a lease that nobody renews yet, for 500 ms to ten years.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn grant(&self, ttl: Duration) -> Result<ProducerId, CallError> {
        self.grant_to(Instance(rand::random()), ttl, Purpose::Lease).await
    }

    /// Grants a lease. If this instance has one that lives, that one: its time goes on.
    pub(crate) async fn grant_to(
        &self,
        instance: Instance,
        ttl: Duration,
        purpose: Purpose,
    ) -> Result<ProducerId, CallError> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Ok(self.call(OpenSession { instance, ttl_ms, purpose, chosen: None }).await?.id)
    }

    /// Ends any lease or session now. Repeating the call is harmless.
    ///
    /// # Errors
    ///
    /// [`CallError`]; [`Refusal::NoSuchLease`](crate::protocol::Refusal::NoSuchLease) if no lease ever had this number.
    pub async fn revoke(&self, lease: ProducerId) -> Result<(), CallError> {
        self.call(Revoke { session: lease }).await
    }
}

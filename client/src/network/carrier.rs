//! Another way for frames than QUIC: into a cluster that exists only in this process, in virtual time.
//!
//! The brokers' simulator implements [`Carrier`], names itself in [`Config::carrier`](crate::Config), and
//! [`Client::connect`](crate::Client::connect) is what it always is. Everything else of the library stays as it is, and
//! where it would ask the machine for chance or for the time of day, it asks the carrier.
//!
//! ```text
//!   driver ── Lines ──► Wire ──►  (a virtual network)  ──► broker
//!   driver ◄── ConnectionEvent ─── connection.rs ◄── Arrivals ──────────┘
//! ```
//!
//! This is not for programs: it may change from one version to the next.

use std::{
    fmt::Debug,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::sync::mpsc;

use super::trouble::LinkError;
use crate::protocol::{BrokerId, RequestId, Response, ServerHello, frame::Frame};

/// A network of its own.
pub trait Carrier: Debug + Send + Sync {
    /// Begins a connection to a broker. What comes back is put into `arrivals`, first of all the broker's hello; that
    /// they are dropped says that the connection is over.
    fn connect(&self, broker: BrokerId, arrivals: Arrivals) -> Arc<dyn Wire>;

    /// Where the randomness of one client comes from: another number for each.
    fn seed(&self) -> u64;

    /// The time of day. Milliseconds since 1970.
    fn wall_clock_ms(&self) -> i64;

    /// Pending while the process of the client is frozen.
    fn poll_awake(&self, context: &mut Context<'_>) -> Poll<()>;
}

/// Runs a task of a process that can be frozen.
pub async fn awake<T>(carrier: Arc<dyn Carrier>, mut task: Pin<Box<dyn Future<Output = T> + Send>>) -> T {
    poll_fn(|context| {
        ready!(carrier.poll_awake(context));
        task.as_mut().poll(context)
    })
    .await
}

/// One connection of it. That it is dropped closes it.
pub trait Wire: Debug + Send + Sync {
    /// Sends a request.
    fn send(&self, frame: Frame);

    /// Sends the request that begins a subscription. Its answers go into `arrivals`, which are dropped when the broker
    /// has ended it.
    fn subscribe(&self, id: RequestId, frame: Frame, arrivals: Arrivals);

    /// An answer to a subscription was taken: there is room for another one.
    fn took(&self, id: RequestId);

    /// Nobody reads this subscription any more.
    fn unsubscribe(&self, id: RequestId);

    /// Ends the connection, and tells the broker.
    fn close(&self);
}

/// Where a carrier puts what arrives.
pub type Arrivals = mpsc::UnboundedSender<Arrival>;

/// What arrives.
#[derive(Debug)]
pub enum Arrival {
    /// The broker is there.
    Hello(Box<ServerHello>),
    /// The broker does not let the client in.
    Refused(Box<LinkError>),
    /// An answer.
    Response(RequestId, Response),
}

/// A subscription that is read. To drop it ends it, whoever drops it.
pub(crate) struct Reading {
    pub(crate) wire: Arc<dyn Wire>,
    pub(crate) id: RequestId,
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.wire.unsubscribe(self.id);
    }
}

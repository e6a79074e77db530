//! A transport that replaces QUIC, to connect to an in-process cluster that runs in virtual time.
//!
//! The broker's simulator implements [`TestTransport`] and sets it in [`Config::test_transport`](crate::Config).
//! [`Client::connect`](crate::Client::connect) and the rest of the library work as usual, but take their randomness and
//! wall-clock time from the transport.
//!
//! ```text
//!   driver ── ConnectionHandle ──► TestConnection ──► (a virtual network) ──► broker
//!   driver ◄── ConnectionEvent ─── connection.rs ◄── InboundSender ─────────────┘
//! ```
//!
//! This API is for tests only, and may change in any version.

use std::{
    fmt::Debug,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::sync::mpsc;

use super::connection_error::BrokerConnectionError;
use crate::protocol::{BrokerId, RequestId, Response, ServerHello, frame::Frame};

/// A simulated network, clock and source of randomness for a client.
pub trait TestTransport: Debug + Send + Sync {
    /// Starts a connection to a broker. The transport sends incoming messages to `inbound`, starting with the broker's
    /// hello, and drops the sender when the connection ends.
    fn connect(&self, broker: BrokerId, inbound: InboundMessageSender) -> Arc<dyn TestConnection>;

    /// Returns a random seed for a client. Each call returns a different seed.
    fn seed(&self) -> u64;

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn wall_clock_ms(&self) -> i64;

    /// Returns `Pending` while the client's simulated process is paused.
    fn poll_awake(&self, context: &mut Context<'_>) -> Poll<()>;
}

/// Runs a task that makes no progress while its simulated process is paused.
pub async fn run_pausable<T>(
    transport: Arc<dyn TestTransport>,
    mut task: Pin<Box<dyn Future<Output = T> + Send>>,
) -> T {
    poll_fn(|context| {
        ready!(transport.poll_awake(context));
        task.as_mut().poll(context)
    })
    .await
}

/// One connection of a test transport. Dropping it closes the connection.
pub trait TestConnection: Debug + Send + Sync {
    /// Sends a request.
    fn send(&self, frame: Frame);

    /// Sends the request that starts a subscription. The transport sends its responses to `inbound`, and drops the
    /// sender when the broker ends the subscription.
    fn subscribe(&self, id: RequestId, frame: Frame, inbound: InboundMessageSender);

    /// Reports that a response of a subscription was consumed, so the broker may send another (flow control).
    fn consumed(&self, id: RequestId);

    /// Cancels a subscription.
    fn unsubscribe(&self, id: RequestId);

    /// Closes the connection and notifies the broker.
    fn close(&self);
}

/// The channel on which a test transport delivers incoming messages.
pub type InboundMessageSender = mpsc::UnboundedSender<InboundMessage>;

/// A message that a test transport delivers to the client.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "almost every message is a response")]
pub enum InboundMessage {
    /// The broker accepted the connection.
    Hello(Box<ServerHello>),
    /// The broker rejected the connection.
    Rejected(Box<BrokerConnectionError>),
    /// A response to a request.
    Response(RequestId, Response),
}

/// Cancels a subscription when dropped.
pub(crate) struct SubscriptionGuard {
    pub(crate) connection: Arc<dyn TestConnection>,
    pub(crate) id: RequestId,
}

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        self.connection.unsubscribe(self.id);
    }
}

//! The task that reads the stream of one subscription.

use std::sync::Arc;

use quinn::Connection;
use tokio::{sync::mpsc, time::timeout};

#[cfg(feature = "test-transport")]
use crate::network::test_transport::{InboundMessage, SubscriptionGuard, TestConnection};
use crate::{
    network::{
        connection::{ConnectionEvent, FrameReader, StreamSource, start_stream},
        connection_error::BrokerConnectionError,
        read_ahead::{DeliveryPermit, ReadAhead, Stall},
    },
    protocol::{BrokerId, RequestId, Response, StreamKind, frame::Frame},
};

/// Forwards the responses of a stream to the driver, as fast as the application consumes them.
#[derive(Debug)]
pub(crate) struct SubscriptionTask {
    pub(crate) broker: BrokerId,
    pub(crate) connection_id: u64,
    pub(crate) id: RequestId,
    pub(crate) read_ahead: Arc<ReadAhead>,
    pub(crate) events: mpsc::Sender<ConnectionEvent>,
}

impl SubscriptionTask {
    /// Opens the stream, and serves it until it ends. After a stall, reports when the subscription can continue.
    pub(crate) async fn run(self, source: StreamSource, subscribe: Frame) {
        let Self { broker, connection_id, id, .. } = self;
        let ended = match source {
            StreamSource::Quic(connection) => self.read_quic(connection, subscribe).await,
            #[cfg(feature = "test-transport")]
            StreamSource::Simulated(connection) => self.read_simulated(connection, subscribe).await,
        };
        let event = match ended {
            Ok(stall) => {
                self.read_ahead.wait_until_resumable(stall).await;
                ConnectionEvent::StreamResumable { broker, connection_id, id }
            }
            Err(error) => {
                tracing::debug!(%broker, error = &error as &dyn std::error::Error, "a subscription's stream ended");
                ConnectionEvent::StreamClosed { broker, connection_id, id }
            }
        };
        let _gone = self.events.send(event).await;
    }

    async fn read_quic(
        &self,
        connection: Connection,
        subscribe: Frame,
    ) -> Result<Stall, BrokerConnectionError> {
        let (mut send, recv) = connection.open_bi().await?;
        start_stream(&mut send, StreamKind::Subscription, subscribe).await?;
        let mut frames = FrameReader::new(recv);
        let mut progress = StreamProgress::default();
        loop {
            let (id, response) = frames.next().await?.into_response()?;
            if let Err(stall) = self.forward(id, response, &mut progress).await {
                return Ok(stall);
            }
        }
    }

    #[cfg(feature = "test-transport")]
    async fn read_simulated(
        &self,
        connection: Arc<dyn TestConnection>,
        subscribe: Frame,
    ) -> Result<Stall, BrokerConnectionError> {
        let (sender, mut inbound) = mpsc::unbounded_channel();
        connection.subscribe(self.id, subscribe, sender);
        let guard = SubscriptionGuard { connection, id: self.id };
        let mut progress = StreamProgress::default();
        while let Some(InboundMessage::Response(id, response)) = inbound.recv().await {
            guard.connection.consumed(id);
            if let Err(stall) = self.forward(id, response, &mut progress).await {
                return Ok(stall);
            }
        }
        Err(BrokerConnectionError::Ended)
    }

    async fn forward(
        &self,
        id: RequestId,
        response: Response,
        progress: &mut StreamProgress,
    ) -> Result<(), Stall> {
        // The first response does not wait, because the core would take the delay for a failure of the broker.
        let permit = if progress.has_started { Some(self.admit(&response, progress).await?) } else { None };
        progress.advance(&response);
        let Self { broker, connection_id, .. } = *self;
        let _gone =
            self.events.send(ConnectionEvent::Response { broker, connection_id, id, response, permit }).await;
        Ok(())
    }

    async fn admit(&self, response: &Response, progress: &StreamProgress) -> Result<DeliveryPermit, Stall> {
        let bytes = self.read_ahead.buffered_bytes(response);
        let StreamProgress { is_partial, .. } = *progress;
        let admitted = timeout(self.read_ahead.stall_timeout(is_partial), self.read_ahead.admit(bytes)).await;
        admitted.or(Err(Stall { dropped_bytes: bytes, is_partial }))
    }
}

/// What a stream has forwarded so far.
#[derive(Default)]
struct StreamProgress {
    has_started: bool,
    /// Whether a watch is within a snapshot or a revision, which a new stream repeats from its start.
    is_partial: bool,
}

impl StreamProgress {
    fn advance(&mut self, response: &Response) {
        self.has_started = true;
        if let Response::Changes(changes) = response {
            self.is_partial = changes.until.is_none();
        }
    }
}

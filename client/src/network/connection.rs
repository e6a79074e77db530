//! The lifecycle of one connection to a broker.
//!
//! ```text
//!   control stream   kind 1   hello ─►  ◄─ hello, then status and other small requests
//!   request stream   kind 2   writes and reads ─►  ◄─ responses in any order
//!   bulk stream      kind 2   the same, for producers of large batches; opened when it is first needed
//!   subscription     kind 3   one stream each: Subscribe ─►  ◄─ deliveries
//! ```
//!
//! If the configuration has a test transport (`test_transport.rs`), frames are sent through it instead, one at a time.
//!
//! Each connection is a task that reports [`ConnectionEvent`]s. Every event has the connection's id, so the driver can
//! distinguish a closed connection from its successor.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rustls::pki_types::UnixTime;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};

#[cfg(feature = "test-transport")]
use crate::network::test_transport::{InboundMessage, TestConnection, TestTransport};
use crate::{
    core::{CALLS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX},
    health::ConnectionHealth,
    network::{
        connection_error::BrokerConnectionError,
        connector::{Connector, Destination, Path},
        credentials::{LoadedCredentials, RELOAD_INTERVAL},
        dev_cluster_mismatch,
        read_ahead::DeliveryPermit,
        silent_path,
        tunnel::RelayRoute,
    },
    protocol::{
        BrokerId, ClientHello, Member, RequestId, Response, ServerHello, StreamKind,
        frame::{self, Frame, FrameDecoder, RawFrame, encode_client_hello},
    },
};

/// Maximum number of bytes per read from a stream.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of frames that are coalesced into one write.
const FRAMES_PER_WRITE: usize = 256;
/// The interval at which the driver is told that a large response is still arriving.
const PARTIAL_RESPONSE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of frames queued for a stream. The limit exceeds the number of requests that the client core keeps in
/// flight, so it is reached only if the broker has stopped reading. The client then closes the connection.
pub(crate) const FRAMES_MAX: usize = WRITES_IN_FLIGHT_MAX + 8 * CALLS_IN_FLIGHT_MAX;

/// An event that a connection task reports to the driver.
#[derive(Debug)]
pub(crate) enum ConnectionEvent {
    /// The handshake succeeded.
    Connected {
        broker: BrokerId,
        connection_id: u64,
        hello: Box<ServerHello>,
        handle: ConnectionHandle,
        relay: Option<RelayRoute>,
    },
    /// A frame arrived. A delivery holds a flow-control permit until the application consumes it.
    Response {
        broker: BrokerId,
        connection_id: u64,
        id: RequestId,
        response: Response,
        permit: Option<DeliveryPermit>,
    },
    /// A large response is still arriving.
    PartialResponse { broker: BrokerId },
    /// A subscription's stream was closed.
    StreamClosed { broker: BrokerId, connection_id: u64, id: RequestId },
    /// A subscription that has closed its stream after a stall has room for deliveries again.
    StreamResumable { broker: BrokerId, connection_id: u64, id: RequestId },
    /// A relay has named the members of the cluster.
    Members(Vec<Member>),
    /// The connection was lost, or could not be established.
    Lost { broker: BrokerId, connection_id: u64, error: BrokerConnectionError },
}

/// The stream on which a request is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RequestStream {
    Control,
    Requests,
    Bulk,
}

/// The driver's handle to an established connection.
#[derive(Debug)]
pub(crate) enum ConnectionHandle {
    /// The queues of the streams for requests, and the connection on which subscriptions open their streams.
    Quic {
        connection: Connection,
        control: mpsc::Sender<Frame>,
        requests: mpsc::Sender<Frame>,
        bulk: mpsc::Sender<Frame>,
    },
    /// A connection of the test transport.
    #[cfg(feature = "test-transport")]
    Simulated(Arc<dyn TestConnection>),
}

impl ConnectionHandle {
    /// Queues a frame. Returns false if the queue is full or the connection has just ended.
    pub(crate) fn send(&self, frame: Frame, stream: RequestStream) -> bool {
        match self {
            Self::Quic { control, requests, bulk, .. } => {
                let queue = match stream {
                    RequestStream::Control => control,
                    RequestStream::Requests => requests,
                    RequestStream::Bulk => bulk,
                };
                queue.try_send(frame).is_ok()
            }
            #[cfg(feature = "test-transport")]
            Self::Simulated(test_connection) => {
                test_connection.send(frame);
                true
            }
        }
    }

    /// Returns the shortest round trip that the transport has measured, if it measures any.
    #[cfg_attr(not(feature = "test-transport"), expect(clippy::unnecessary_wraps))]
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        match self {
            Self::Quic { connection, .. } => Some(connection.min_rtt()),
            #[cfg(feature = "test-transport")]
            Self::Simulated(_) => None,
        }
    }

    /// Returns the handle on which subscriptions open their streams.
    pub(crate) fn subscription_stream_source(&self) -> StreamSource {
        match self {
            Self::Quic { connection, .. } => StreamSource::Quic(connection.clone()),
            #[cfg(feature = "test-transport")]
            Self::Simulated(test_connection) => StreamSource::Simulated(Arc::clone(test_connection)),
        }
    }

    /// Closes the connection and notifies the broker.
    pub(crate) fn close(&self) {
        match self {
            Self::Quic { connection, .. } => connection.close(0_u32.into(), b""),
            #[cfg(feature = "test-transport")]
            Self::Simulated(test_connection) => test_connection.close(),
        }
    }
}

/// The connection on which a subscription opens its stream.
#[derive(Clone, Debug)]
pub(crate) enum StreamSource {
    /// A QUIC connection.
    Quic(Connection),
    /// A connection of the test transport.
    #[cfg(feature = "test-transport")]
    Simulated(Arc<dyn TestConnection>),
}

/// The transport over which the client reaches the brokers.
#[derive(Debug)]
pub(crate) enum ClientTransport {
    /// QUIC, over UDP or through a relay.
    Quic(Box<Connector>),
    /// A test transport without sockets.
    #[cfg(feature = "test-transport")]
    Simulated(Arc<dyn TestTransport>),
}

impl ClientTransport {
    /// Returns the QUIC endpoints that have been opened.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        match self {
            Self::Quic(connector) => connector.endpoints.live_endpoints(),
            #[cfg(feature = "test-transport")]
            Self::Simulated(_) => Vec::new(),
        }
    }
}

/// The task that establishes and serves one connection.
#[derive(Debug)]
pub(crate) struct ConnectionTask {
    pub(crate) destination: Destination,
    pub(crate) connection_id: u64,
    pub(crate) transport: Arc<ClientTransport>,
    pub(crate) hello: ClientHello,
    pub(crate) health: watch::Receiver<ConnectionHealth>,
    pub(crate) events: mpsc::Sender<ConnectionEvent>,
}

impl ConnectionTask {
    /// Connects to the broker and serves the connection until it ends. Always sends [`ConnectionEvent::Lost`] at the
    /// end, unless the task is cancelled.
    pub(crate) async fn run(self) {
        let broker = self.destination.broker;
        let connection_id = self.connection_id;
        let events = self.events.clone();
        let network = Arc::clone(&self.transport);
        let Err(error) = match &*network {
            ClientTransport::Quic(connector) => {
                let result = self.serve(connector).await;
                result.map_err(|error| connector.refine_quic_error(error, broker, &self.destination.address))
            }
            #[cfg(feature = "test-transport")]
            ClientTransport::Simulated(transport) => self.serve_simulated(&**transport).await,
        };

        // The send fails only if the driver has stopped.
        let _gone = events.send(ConnectionEvent::Lost { broker, connection_id, error }).await;
    }

    async fn serve(&self, connector: &Connector) -> Result<Infallible, BrokerConnectionError> {
        let tls = connector.credentials.reload().await;
        let Path { connection, tunnel } = connector.connect(&self.destination, &tls, &self.events).await?;
        let Some(mut tunnel) = tunnel else {
            return self.serve_connection(connector, connection, &tls, None).await;
        };

        let relay = Some(tunnel.route.clone());
        tokio::select! {
            biased;
            result = Box::pin(self.serve_connection(connector, connection, &tls, relay)) => result,
            error = tunnel.wait_for_failure() => Err(error),
        }
    }

    async fn serve_connection(
        &self,
        connector: &Connector,
        connection: Connection,
        tls: &Arc<LoadedCredentials>,
        relay: Option<RelayRoute>,
    ) -> Result<Infallible, BrokerConnectionError> {
        let Destination { broker, ref address, .. } = self.destination;
        let (control, responses, hello) = self.exchange_hellos(&connection).await?;
        if let Some(dir) = &connector.dev_cluster_dir {
            dev_cluster_mismatch::check_broker_uses_dev_dir(dir, broker, address)?;
        }

        let advertised =
            hello.members.iter().find(|member| member.id == broker && member.address != *address);
        let advertised = advertised.map(|member| member.address.clone());
        let direct_path = async {
            let addresses = [address].into_iter().chain(&advertised).cloned().collect::<Vec<_>>();
            Box::pin(connector.wait_for_direct_path(broker, &addresses)).await;
        };
        let since = UnixTime::now();

        // The control stream has priority.
        let _closed = control.set_priority(1);
        let [(control_tx, control_rx), (requests_tx, requests_rx), (bulk_tx, bulk_rx)] =
            [(); 3].map(|()| mpsc::channel(FRAMES_MAX));
        let handle = ConnectionHandle::Quic {
            connection: connection.clone(),
            control: control_tx,
            requests: requests_tx,
            bulk: bulk_tx,
        };

        let connection_id = self.connection_id;
        let hello = Box::new(hello);
        let is_relayed = relay.is_some();
        let connected = ConnectionEvent::Connected { broker, connection_id, hello, handle, relay };
        let _gone = self.events.send(connected).await;

        tokio::select! {
            result = write_frames(control, control_rx) => result,
            result = self.read_responses(&connection, responses) => result,
            result = self.serve_requests(&connection, requests_rx) => result,
            result = self.serve_requests(&connection, bulk_rx) => result,
            result = self.watch_credentials(connector, &connection, tls, since) => result,
            () = direct_path, if is_relayed => Err(BrokerConnectionError::DirectPathFound),
            () = silent_path::replace_path_when_silent(self, connector, &connection) => {
                Err(BrokerConnectionError::PathFailed)
            }
        }
    }

    /// Opens a request stream when its first frame is queued, and serves it.
    async fn serve_requests(
        &self,
        connection: &Connection,
        mut frames: mpsc::Receiver<Frame>,
    ) -> Result<Infallible, BrokerConnectionError> {
        let first = frames.recv().await.ok_or(BrokerConnectionError::Ended)?;
        let (mut send, recv) = connection.open_bi().await?;
        start_stream(&mut send, StreamKind::Requests, first).await?;
        tokio::select! {
            result = write_frames(send, frames) => result,
            result = self.read_responses(connection, FrameReader::new(recv)) => result,
        }
    }

    #[cfg(feature = "test-transport")]
    async fn serve_simulated(
        self,
        transport: &dyn TestTransport,
    ) -> Result<Infallible, BrokerConnectionError> {
        let broker = self.destination.broker;
        let connection_id = self.connection_id;
        let events = self.events;
        let (sender, mut inbound) = mpsc::unbounded_channel();
        let test_connection = transport.connect(broker, sender);
        let hello = match inbound.recv().await {
            Some(InboundMessage::Hello(hello)) => hello,
            Some(InboundMessage::Rejected(error)) => return Err(*error),
            Some(InboundMessage::Response(..)) | None => return Err(BrokerConnectionError::Ended),
        };

        let handle = ConnectionHandle::Simulated(test_connection);
        let connected = ConnectionEvent::Connected { broker, connection_id, hello, handle, relay: None };
        let _gone = events.send(connected).await;
        while let Some(message) = inbound.recv().await {
            if let InboundMessage::Response(id, response) = message {
                let _gone = events
                    .send(ConnectionEvent::Response { broker, connection_id, id, response, permit: None })
                    .await;
            }
        }
        Err(BrokerConnectionError::Ended)
    }

    async fn exchange_hellos(
        &self,
        connection: &Connection,
    ) -> Result<(SendStream, FrameReader, ServerHello), BrokerConnectionError> {
        let (mut control, recv) = connection.open_bi().await?;
        let hello = encode_client_hello(&self.hello).map_err(BrokerConnectionError::Hello)?;
        start_stream(&mut control, StreamKind::Control, hello).await?;
        let mut responses = FrameReader::new(recv);
        let hello = responses.next().await?.into_server_hello().map_err(BrokerConnectionError::Hello)?;
        Ok((control, responses, hello))
    }

    /// Watches the client's certificate files. Returns an error that ends the connection once they have changed and the
    /// broker accepts the new ones, or once the broker is no longer trusted. See `credentials.rs`.
    async fn watch_credentials(
        &self,
        connector: &Connector,
        connection: &Connection,
        original: &Arc<LoadedCredentials>,
        since: UnixTime,
    ) -> Result<Infallible, BrokerConnectionError> {
        let mut last = Arc::clone(original);
        let mut last_warning = String::new();
        loop {
            sleep(RELOAD_INTERVAL).await;
            let now = connector.credentials.reload().await;
            let is_stable = Arc::ptr_eq(&now, &last);
            last = Arc::clone(&now);
            if !is_stable || Arc::ptr_eq(&now, original) {
                continue;
            }
            if !now.trusts_broker(self.destination.broker, connection, since) {
                return Err(BrokerConnectionError::Distrusted { broker: self.destination.broker });
            }

            let handshake = Box::pin(async {
                let path = connector.connect(&self.destination, &now, &self.events).await?;
                self.exchange_hellos(&path.connection).await
            });
            let Err(error) = handshake.await else {
                return Err(BrokerConnectionError::CredentialsRotated);
            };

            let error = crate::format_error_chain(&error);
            if last_warning != error {
                tracing::warn!(broker = %self.destination.broker, %error,
                    "cannot connect with the new certificates; keeping the existing connection");
                last_warning = error;
            }
        }
    }

    /// Tells the driver periodically that stream data still arrives. It need not be readable, if a packet is lost.
    async fn report_receive_progress(&self, connection: &Connection) -> Infallible {
        let mut last_frames = 0;
        loop {
            sleep(PARTIAL_RESPONSE_INTERVAL).await;
            let frames = connection.stats().frame_rx.stream;
            if std::mem::replace(&mut last_frames, frames) != frames {
                let _gone = self
                    .events
                    .send(ConnectionEvent::PartialResponse { broker: self.destination.broker })
                    .await;
            }
        }
    }

    async fn read_responses(
        &self,
        connection: &Connection,
        mut frames: FrameReader,
    ) -> Result<Infallible, BrokerConnectionError> {
        let broker = self.destination.broker;
        let connection_id = self.connection_id;
        loop {
            let frame = match frames.decoder.next()? {
                Some(frame) => frame,
                None => {
                    frames.read_chunk().await?;
                    tokio::select! {
                        biased;
                        frame = frames.next() => frame?,
                        never = self.report_receive_progress(connection) => match never {},
                    }
                }
            };

            let (id, response) = frame.into_response()?;
            let _gone = self
                .events
                .send(ConnectionEvent::Response { broker, connection_id, id, response, permit: None })
                .await;
        }
    }
}

pub(super) async fn start_stream(
    send: &mut SendStream,
    kind: StreamKind,
    frame: Frame,
) -> Result<(), BrokerConnectionError> {
    let mut chunks = vec![Bytes::copy_from_slice(&[kind as u8])];
    chunks.extend(frame.into_chunks());
    Ok(send.write_all_chunks(&mut chunks).await?)
}

/// Writes queued frames to a stream, and coalesces those that are ready together.
async fn write_frames(
    mut send: SendStream,
    mut frames: mpsc::Receiver<Frame>,
) -> Result<Infallible, BrokerConnectionError> {
    let mut waiting = Vec::new();
    loop {
        if frames.recv_many(&mut waiting, FRAMES_PER_WRITE).await == 0 {
            return Err(BrokerConnectionError::Ended);
        }
        let mut chunks = frame::coalesce(waiting.drain(..));
        send.write_all_chunks(&mut chunks).await?;
    }
}

/// Reads frames from one stream.
#[derive(Debug)]
pub(super) struct FrameReader {
    recv: RecvStream,
    decoder: FrameDecoder,
}

impl FrameReader {
    pub(super) fn new(recv: RecvStream) -> Self {
        Self { recv, decoder: FrameDecoder::new() }
    }

    pub(super) async fn next(&mut self) -> Result<RawFrame, BrokerConnectionError> {
        loop {
            if let Some(frame) = self.decoder.next()? {
                return Ok(frame);
            }
            self.read_chunk().await?;
        }
    }

    async fn read_chunk(&mut self) -> Result<(), BrokerConnectionError> {
        let chunk = self.recv.read_chunk(CHUNK_BYTES, true).await?.ok_or(BrokerConnectionError::Ended)?;
        self.decoder.push(chunk.bytes);
        Ok(())
    }
}

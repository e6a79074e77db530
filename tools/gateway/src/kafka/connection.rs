//! One client's connection: framing and pipelining.
//!
//! ```text
//!   socket ──► reader: decodes, submits batches ──► queue ──► writer: completes each request ──► socket
//! ```
//!
//! Kafka handles the requests of a connection one after another, and so does the writer. Only batches are submitted
//! ahead, because the brokers enforce their order.

use std::{
    net::IpAddr,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::{BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    sync::{Mutex, OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, watch},
    time::timeout,
};
use tracing::{Instrument as _, Span, field};

use super::{
    KafkaServer,
    client_software::ClientSoftware,
    dispatch,
    error::KafkaError,
    fetch::session::FetchSession,
    groups::issued_member_ids::IssuedMemberIds,
    metrics::{METRICS, OpenConnection},
    produce::{
        self, anonymous::AnonymousPipeline, failed_batches::FailedBatches, producer_state::ProducerCache,
    },
    sasl,
    transactions::connection_fencing::ConnectionFence,
    user::{Permissions, User},
    wire::request::{self, ProtocolError, Request},
};
use crate::server::{auth::ConnectionAuth, response_memory::Reservation};

/// Maximum size of a request in bytes.
const REQUEST_BYTES_MAX: usize = 32 << 20;
/// Few larger requests are received at a time. No client's default settings exceed this many bytes for one topic.
const SMALL_REQUEST_BYTES_MAX: usize = 2 << 20;
/// A request of up to this many bytes is received without a permit, so that stalled senders delay no heartbeat.
const UNCOUNTED_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum number of requests of one connection that have no response yet.
const IN_FLIGHT_MAX: u32 = 128;
/// Time that a client has to authenticate.
const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a client has to send the rest of a request, or to receive a response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
/// After this time, an unsent response other than that of a fetch counts against its user's memory for responses.
const UNCOUNTED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle timeout of a connection. Kafka's default is the same, and its clients close idle connections earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A response that is being computed. It is empty if the request has none.
pub(super) type PendingResponse<'a> = BoxFuture<'a, Result<Bytes, ProtocolError>>;

/// Tells whether a client's connection has ended.
#[derive(Clone, Debug)]
pub(super) struct Liveness(watch::Receiver<()>);

/// Ends a [`Liveness`] when it is dropped.
pub(super) type LivenessGuard = watch::Sender<()>;

impl Liveness {
    pub(super) fn channel() -> (LivenessGuard, Self) {
        let (sender, receiver) = watch::channel(());
        (sender, Self(receiver))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.has_changed().is_err()
    }

    pub(super) async fn closed(&self) {
        let _closed = self.0.clone().changed().await;
    }
}

/// The state of an authenticated connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) server: Arc<KafkaServer>,
    pub(super) user: Arc<User>,
    pub(super) client_ip: IpAddr,
    pub(super) software: OnceLock<ClientSoftware>,
    pub(super) liveness: Liveness,
    pub(super) producers: ProducerCache,
    pub(super) failed_batches: FailedBatches,
    pub(super) fence: ConnectionFence,
    pub(super) issued_member_ids: IssuedMemberIds,
    pub(super) fetch_session: Mutex<FetchSession>,
    pub(super) anonymous_pipeline: AnonymousPipeline,
    /// One permit for each request that may be in flight.
    request_permits: Semaphore,
}

/// A request in the queue, with the resources that it holds until its response is sent.
struct QueuedRequest<'a> {
    response: PendingResponse<'a>,
    /// A fetch reserves the memory for its response before it reads.
    is_fetch: bool,
    slot: SemaphorePermit<'a>,
    memory: OwnedSemaphorePermit,
}

/// Serves a Kafka client until its connection ends.
pub(super) async fn serve_connection(
    server: Arc<KafkaServer>,
    socket: impl AsyncRead + AsyncWrite + Send + Unpin,
    client_ip: IpAddr,
    peer: ConnectionAuth,
) {
    let _counted = OpenConnection::count();
    let mut socket = BufReader::new(socket);
    let serve = async {
        let software = OnceLock::new();
        let user = match peer.certificate_user.clone() {
            Some(user) => Some(sasl::admit(&server, &peer, user).await?),
            None if server.auth.is_required() => {
                timeout(AUTH_TIMEOUT, sasl::authenticate(&server, &peer, &software, &mut socket))
                    .await
                    .unwrap_or(Ok(None))?
            }
            None => Some(Arc::clone(&server.users.gateway_user)),
        };
        let Some(user) = user else { return Ok(()) };
        Span::current().record("user", user.name.as_deref());

        let (open, liveness) = Liveness::channel();
        let request_permits = Semaphore::new(IN_FLIGHT_MAX as usize);
        let fence = ConnectionFence::new(user.client.config().random_seed());
        let connection = Connection {
            server: Arc::clone(&server),
            user,
            client_ip,
            software,
            liveness,
            producers: ProducerCache::default(),
            failed_batches: FailedBatches::default(),
            fence,
            issued_member_ids: IssuedMemberIds::default(),
            fetch_session: Mutex::default(),
            anonymous_pipeline: AnonymousPipeline::default(),
            request_permits,
        };

        let (reader, writer) = tokio::io::split(&mut socket);
        let (queue, queued) = mpsc::unbounded_channel();
        // The writer finishes the queued requests after the client has left: with `acks=0`, it does not wait for them.
        let read = async {
            let ended = connection.read_requests(reader, queue).await;
            drop(open);
            Ok(ended)
        };
        tokio::try_join!(read, connection.write_responses(writer, queued))?.0
    };
    // The span names the client in each log line, at any level.
    let span = tracing::error_span!("kafka", client = %client_ip, user = field::Empty);
    let served = tokio::select! {
        served = serve.instrument(span) => served,
        () = server.auth.wait_for_revocation(&peer) => Err(ProtocolError::TokenRevoked),
    };
    if let Err(error) = served {
        METRICS.connection_errors.inc();
        let error = sequor_client::format_error_chain(&error);
        tracing::warn!("closed the connection of a Kafka client at {client_ip}: {error}");
    }
}

impl Connection {
    /// Reads the user's current permissions.
    pub(super) async fn fetch_permissions(&self) -> Result<Permissions, KafkaError> {
        self.server.users.fetch_permissions(&self.user).await
    }

    /// Returns a random number. A simulation makes it deterministic.
    pub(super) fn random(&self) -> u64 {
        self.user.client.config().random_seed()
    }

    /// Waits until all requests before the one that the reader is handling have their responses.
    pub(super) async fn wait_for_earlier_requests(&self) {
        let _all_others = self.request_permits.acquire_many(IN_FLIGHT_MAX - 1).await;
    }

    async fn read_requests<'a>(
        &'a self,
        mut socket: impl AsyncRead + Unpin,
        queue: mpsc::UnboundedSender<QueuedRequest<'a>>,
    ) -> Result<(), ProtocolError> {
        loop {
            let slot = self.request_permits.acquire().await.expect("the semaphore is never closed");
            let length = loop {
                let is_idle = self.request_permits.available_permits() == IN_FLIGHT_MAX as usize - 1;
                match timeout(IDLE_TIMEOUT, read_frame_length(&mut socket, REQUEST_BYTES_MAX)).await {
                    Err(_) if !is_idle => {}
                    length => break length.unwrap_or(Ok(None))?,
                }
            };
            let Some(length) = length else { return Ok(()) };
            let receiving = if length > SMALL_REQUEST_BYTES_MAX {
                Some(self.user.large_request_permits.acquire().await)
            } else if length > UNCOUNTED_REQUEST_BYTES_MAX {
                Some(self.user.receive_budget.acquire_many((length >> 10) as u32).await)
            } else {
                None
            };
            let Some(frame) = read_frame(&mut socket, length).await else { return Ok(()) };

            // A stalled sender holds no memory permit. A request below 1 KiB, such as a heartbeat, needs none.
            let memory =
                Arc::clone(&self.user.request_memory_budget).acquire_many_owned((length >> 10) as u32).await;
            drop(receiving);
            let (header, request) = request::decode(frame)?;
            let is_fetch = matches!(request, Some(Request::Fetch(_)));
            let response = match request {
                Some(Request::Produce(request)) => {
                    produce::submit_produce_request(self, header, request).await
                }
                request => Box::pin(dispatch::handle_request(self, header, request)),
            };
            let memory = memory.expect("the semaphore is never closed");
            let _writer_has_failed = queue.send(QueuedRequest { response, is_fetch, slot, memory });
        }
    }

    async fn write_responses(
        &self,
        mut socket: impl AsyncWrite + Unpin,
        mut queue: mpsc::UnboundedReceiver<QueuedRequest<'_>>,
    ) -> Result<(), ProtocolError> {
        let mut is_writable = true;
        loop {
            let next = tokio::select! {
                biased;
                next = queue.recv() => next,
                never = FetchSession::close_cursors_when_idle(&self.fetch_session) => match never {},
            };
            let Some(QueuedRequest { response, is_fetch, slot: _slot, memory }) = next else { return Ok(()) };
            let response = response.await?;
            drop(memory);
            if is_writable && !response.is_empty() {
                is_writable = self.send_response(&mut socket, &response, is_fetch).await?;
            }
        }
    }

    /// Returns whether the response was sent. Fails if the client is too slow, or if its user has no memory left for
    /// the unread response: waiting for memory would not free any.
    async fn send_response(
        &self,
        socket: &mut (impl AsyncWrite + Unpin),
        response: &[u8],
        is_reserved: bool,
    ) -> Result<bool, ProtocolError> {
        let mut sending = pin!(try_send_response(socket, response));
        if let Ok(is_sent) = timeout(UNCOUNTED_RESPONSE_TIMEOUT, sending.as_mut()).await {
            return Ok(is_sent);
        }
        let unread = || ProtocolError::Failed("it does not read its responses".into());
        let mut memory = Reservation::new(&self.user.response_budget);
        if !is_reserved && !memory.try_grow(response.len()) {
            return Err(unread());
        }
        timeout(TRANSFER_TIMEOUT, sending).await.map_err(|_| unread())
    }
}

/// Reads the length prefix of a request. Returns `None` if the connection has ended.
pub(super) async fn read_frame_length(
    socket: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> Result<Option<usize>, ProtocolError> {
    match socket.read_u32().await.map(|length| length as usize) {
        Ok(found) if found > limit => Err(ProtocolError::TooLarge { found, limit }),
        length => Ok(length.ok()),
    }
}

/// Returns `None` if the connection ends or stalls before the frame is complete.
pub(super) async fn read_frame(socket: &mut (impl AsyncRead + Unpin), length: usize) -> Option<Bytes> {
    let mut frame = Vec::with_capacity(length).limit(length);
    let fill = async {
        while frame.has_remaining_mut() {
            socket.read_buf(&mut frame).await.ok().filter(|read| *read > 0)?;
        }
        Some(())
    };
    timeout(TRANSFER_TIMEOUT, fill).await.ok()??;
    Some(frame.into_inner().into())
}

/// Returns whether the response was sent.
pub(super) async fn try_send_response(socket: &mut (impl AsyncWrite + Unpin), response: &[u8]) -> bool {
    socket.write_all(response).await.is_ok() && socket.flush().await.is_ok()
}

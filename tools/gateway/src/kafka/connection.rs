//! One client's connection: framing, authentication with SASL PLAIN (RFC 4616), and pipelining.
//!
//! ```text
//!   socket ──► reader: decodes, submits idempotent batches ──► queue ──► writer: completes each request ──► socket
//! ```
//!
//! Kafka handles the requests of a connection one after another, and so does the writer. Only the batches of idempotent
//! producers are submitted ahead, because the brokers enforce their order.

use std::{net::IpAddr, sync::Arc, time::Duration};

use bytes::{BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateResponse, SaslHandshakeResponse},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, watch},
    time::timeout,
};

use super::{
    KafkaServer, dispatch,
    error::{ErrorFields as _, KafkaError},
    fetch::OpenTails,
    produce::{self, failed_batches::FailedBatches, idempotent::ProducerCache},
    user::{Permissions, User},
    wire::request::{self, ProtocolError, Request, api_versions},
};
use crate::server::per_principal_clients::AuthenticatedUser;

/// Maximum size of a request in bytes.
const REQUEST_BYTES_MAX: usize = 32 << 20;
/// A larger request is read only with a permit. No client's default settings exceed this many bytes for one topic.
const SMALL_REQUEST_BYTES_MAX: usize = 2 << 20;
/// Maximum size in bytes of a request before the client has authenticated.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
/// Maximum number of requests of one connection that have no response yet.
const IN_FLIGHT_MAX: u32 = 16;
/// Time that a client has to authenticate.
const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a client has to send the rest of a request, or to receive a response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle timeout of a connection. Kafka's default is the same, and its clients close idle connections earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A response that is being computed. It is empty if the request has none.
pub(super) type PendingResponse<'a> = BoxFuture<'a, Result<Bytes, ProtocolError>>;

/// Tells whether a client's connection has ended.
#[derive(Clone, Debug)]
pub(super) struct Liveness(watch::Receiver<()>);

impl Liveness {
    /// Returns the liveness of a connection that ends when the sender is dropped.
    pub(super) fn channel() -> (watch::Sender<()>, Self) {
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
    pub(super) liveness: Liveness,
    pub(super) producers: ProducerCache,
    pub(super) failed_batches: FailedBatches,
    pub(super) tails: OpenTails,
    /// One permit for each request that may be in flight.
    request_permits: Semaphore,
}

/// A request in the queue, with the resources that it holds until its response is sent.
type QueuedRequest<'a> = (PendingResponse<'a>, SemaphorePermit<'a>, OwnedSemaphorePermit);

/// Serves a Kafka client until its connection ends. `certified` is the principal of its certificate.
pub(super) async fn serve_connection(
    server: Arc<KafkaServer>,
    socket: impl AsyncRead + AsyncWrite + Send + Unpin,
    client_ip: IpAddr,
    certified: Option<AuthenticatedUser>,
) {
    let mut socket = BufReader::new(socket);
    let serve = async {
        let user = match certified {
            Some(AuthenticatedUser(name)) => {
                Some(server.users.get(name).await.map_err(|it| ProtocolError::Failed(it.message))?)
            }
            None if server.auth.is_required() => {
                timeout(AUTH_TIMEOUT, authenticate(&server, &mut socket)).await.unwrap_or(Ok(None))?
            }
            None => Some(Arc::clone(&server.users.gateway_user)),
        };
        let Some(user) = user else { return Ok(()) };

        let (open, liveness) = Liveness::channel();
        let request_permits = Semaphore::new(IN_FLIGHT_MAX as usize);
        let connection = Connection {
            server,
            user,
            client_ip,
            liveness,
            producers: ProducerCache::default(),
            failed_batches: FailedBatches::default(),
            tails: OpenTails::default(),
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
    if let Err(error) = serve.await {
        tracing::warn!("closed the connection of a Kafka client at {client_ip}: {error}");
    }
}

impl Connection {
    /// Reads the user's current permissions.
    pub(super) async fn fetch_permissions(&self) -> Result<Permissions, KafkaError> {
        self.server.users.fetch_permissions(&self.user).await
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
            let large = if length > SMALL_REQUEST_BYTES_MAX {
                Some(self.user.large_request_permits.acquire().await)
            } else {
                None
            };
            let Some(frame) = read_frame(&mut socket, length).await else { return Ok(()) };

            // A stalled sender holds no memory permit. A request below 1 KiB, such as a heartbeat, needs none.
            let memory =
                Arc::clone(&self.user.request_memory_budget).acquire_many_owned((length >> 10) as u32).await;
            drop(large);
            let response = match request::decode(frame)? {
                (header, Some(Request::Produce(request))) => {
                    produce::submit_produce_request(self, header, request).await
                }
                (header, request) => Box::pin(dispatch::handle_request(self, header, request)),
            };
            let _writer_has_failed =
                queue.send((response, slot, memory.expect("the semaphore is never closed")));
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
                never = self.tails.run_idle_close_loop() => match never {},
            };
            let Some((response, _slot, memory)) = next else { return Ok(()) };
            let response = response.await?;
            drop(memory);
            if is_writable && !response.is_empty() {
                let sent = timeout(TRANSFER_TIMEOUT, try_send_response(&mut socket, &response)).await;
                is_writable =
                    sent.map_err(|_| ProtocolError::Failed("it does not read its responses".into()))?;
            }
        }
    }
}

/// Reads the length prefix of a request. Returns `None` if the connection has ended.
async fn read_frame_length(
    socket: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> Result<Option<usize>, ProtocolError> {
    match socket.read_u32().await.map(|length| length as usize) {
        Ok(found) if found > limit => Err(ProtocolError::TooLarge { found, limit }),
        length => Ok(length.ok()),
    }
}

/// Returns `None` if the connection ends or stalls before the frame is complete.
async fn read_frame(socket: &mut (impl AsyncRead + Unpin), length: usize) -> Option<Bytes> {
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
async fn try_send_response(socket: &mut (impl AsyncWrite + Unpin), response: &[u8]) -> bool {
    socket.write_all(response).await.is_ok() && socket.flush().await.is_ok()
}

/// Serves the requests up to the client's authentication. Returns `None` if that fails, or if the connection ends.
async fn authenticate(
    server: &KafkaServer,
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<Option<Arc<User>>, ProtocolError> {
    while let Some(length) = read_frame_length(socket, UNAUTHENTICATED_BYTES_MAX).await?
        && let Some(frame) = read_frame(socket, length).await
    {
        let (header, request) = request::decode(frame)?;
        let response = match request {
            None => header.encode_response(&api_versions(Some(ResponseError::UnsupportedVersion))),
            Some(Request::ApiVersions(_)) => header.encode_response(&api_versions(None)),
            Some(Request::SaslHandshake(handshake)) => {
                let error_code = match (header.version, handshake.mechanism.as_str()) {
                    (1, "PLAIN") => 0,
                    (1, _) => ResponseError::UnsupportedSaslMechanism.code(),
                    _ => ResponseError::UnsupportedVersion.code(),
                };
                let response = SaslHandshakeResponse::default().with_mechanisms(vec!["PLAIN".into()]);
                header.encode_response(&response.with_error_code(error_code))
            }
            Some(Request::SaslAuthenticate(credentials)) => {
                let name = verify_sasl_plain(server, &credentials.auth_bytes);
                let response = SaslAuthenticateResponse::default()
                    .with_error_code(name.error_code())
                    .with_error_message(name.error_message());

                // Clients do not retry a failed authentication, so an unreachable cluster only closes the connection.
                let user = match name {
                    Ok(name) => {
                        Some(server.users.get(name).await.map_err(|it| ProtocolError::Failed(it.message))?)
                    }
                    Err(_) => None,
                };
                try_send_response(socket, &header.encode_response(&response)?).await;
                return Ok(user);
            }
            Some(_) => Err(ProtocolError::Unauthenticated),
        };
        try_send_response(socket, &response?).await;
    }
    Ok(None)
}

/// Returns the principal of a SASL PLAIN message, whose password must be one of that principal's bearer tokens.
fn verify_sasl_plain(server: &KafkaServer, message: &[u8]) -> Result<Arc<str>, KafkaError> {
    if let [acts_as, name, token] = String::from_utf8_lossy(message).split('\0').collect::<Vec<_>>()[..]
        && let Some(AuthenticatedUser(principal)) = server.auth.find_principal(token)
        && *principal == *name
        && (acts_as.is_empty() || acts_as == name)
    {
        return Ok(principal);
    }
    let text = "wrong user name or password: use a name and its token from the gateway's --bearer-tokens";
    Err(KafkaError::new_logged(ResponseError::SaslAuthenticationFailed, text))
}

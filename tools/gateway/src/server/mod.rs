//! Listeners, TLS and connection limits for all protocols, and the HTTP server.

pub(crate) mod auth;
pub(crate) mod dispatch;
pub(crate) mod error_response;
pub(crate) mod per_principal_clients;
pub(crate) mod registry;
pub(crate) mod response;
pub(crate) mod tls;
pub(crate) mod watch_limit;

use std::{convert::Infallible, future::pending, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use auth::ConnectionAuth;
use axum::{body::Body, http::Request};
use dispatch::Dispatcher;
use futures_util::future::select_all;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use rustix::process::{Resource, getrlimit};
use tls::ReloadingAcceptor;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};

use watch_limit::WATCHES_MAX;

use crate::kafka::{self, KafkaServer};

/// Maximum number of concurrent connections, if the open-file limit allows that many.
const CONNECTIONS_MAX: usize = 20_000;
/// Maximum number of rejected connections that are kept open briefly so that their clients can read the 503 response.
/// Clients beyond this limit may not receive the response.
const REJECTED_MAX: usize = 128;
/// Number of file descriptors reserved for connections to the brokers and for rejected connections.
const RESERVED_FILES: usize = 2 * REJECTED_MAX;
/// How long a rejected client has to read the 503 response.
const REJECTED_LINGER: Duration = Duration::from_secs(2);
/// Timeout of the TLS handshake. Also the interval of HTTP/2 keep-alive pings.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that a client has to authenticate, if the gateway requires tokens. Then its connection is shut down gracefully.
const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that the in-flight requests of an unauthenticated client have to complete. It is longer than the default
/// timeout of a request to the brokers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle timeout of a connection. It exceeds the time for which the official clients pool an idle connection; otherwise
/// a client would occasionally send a request on a closing connection and get an error.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of a request's headers in bytes.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent requests on one HTTP/2 connection. Clients queue further requests. Each lock waiter
/// occupies one request, and with some etcd clients so does each watch. The value must exceed the watch limit, or
/// waiters and watches could block an unlock request.
const STREAMS_MAX: u32 = 20_000;
const _: () = assert!(STREAMS_MAX > WATCHES_MAX as u32);
/// How long in-flight requests may continue during a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after `accept` fails, for example because too many files are open.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// What to check after a failed TLS handshake.
const TLS_ADVICE: &str = "Check that the client uses TLS, that it trusts the gateway's certificate, and that its own \
                          certificate, if any, is X.509 version 3 and signed by --tls-client-ca";

/// The protocol that a listener serves.
#[derive(Clone, Debug)]
pub(crate) enum Protocol {
    Http,
    Kafka(Arc<KafkaServer>),
}

/// Serves connections until `stop` completes, then gives in-flight requests a few seconds to finish.
pub(crate) async fn serve(
    listeners: Vec<(TcpListener, Protocol)>,
    dispatcher: Dispatcher,
    mut tls: Option<ReloadingAcceptor>,
    stop: impl Future,
) {
    let files = getrlimit(Resource::Nofile).current.and_then(|max| usize::try_from(max).ok());
    let max =
        files.map_or(CONNECTIONS_MAX, |files| files.saturating_sub(RESERVED_FILES).min(CONNECTIONS_MAX));
    let (permits, rejected) = (Arc::new(Semaphore::new(max)), Arc::new(Semaphore::new(REJECTED_MAX)));
    let shutdown = watch::Sender::new(());
    let (server, dispatcher) = (server(), Arc::new(dispatcher));
    let mut stop = pin!(stop);
    loop {
        let (accepted, index, _) = tokio::select! {
            accepted = select_all(listeners.iter().map(|(listener, _)| Box::pin(listener.accept()))) => accepted,
            _ = &mut stop => break,
        };
        let protocol = listeners[index].1.clone();
        let (socket, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            // Kafka's protocol has no response for this. Its clients reconnect with backoff.
            if matches!(protocol, Protocol::Http) {
                reject_connection(socket, max, &rejected);
            }
            continue;
        };
        // Responses are small and latency-sensitive.
        let _ignored = socket.set_nodelay(true);
        let (server, tls, stopping) =
            (server.clone(), tls.as_mut().map(ReloadingAcceptor::current), shutdown.subscribe());
        let dispatcher = Arc::clone(&dispatcher);
        tokio::spawn(async move {
            let (certified, socket): (_, Box<dyn ClientSocket>) = match tls {
                None => (None, Box::new(socket)),
                Some(tls) => match timeout(HANDSHAKE_TIMEOUT, tls.accept(socket)).await {
                    Ok(Ok(socket)) => (tls::certified_user(socket.get_ref().1), Box::new(socket)),
                    Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                        return tracing::warn!("the TLS handshake with {peer} failed: {error}. {TLS_ADVICE}");
                    }
                    // Health checks connect and leave.
                    _ => return,
                },
            };
            match protocol {
                Protocol::Http => {
                    let peer = dispatcher.new_connection(certified);
                    serve_connection(server, socket, peer, dispatcher, stopping).await;
                }
                Protocol::Kafka(kafka) => {
                    // A Kafka client never closes its connection unprompted, so a shutdown does not wait for it.
                    drop(stopping);
                    Box::pin(kafka::serve_connection(kafka, socket, peer.ip(), certified)).await;
                }
            }
            drop(permit);
        });
    }
    drop(listeners);
    shutdown.send_replace(());
    let _timed_out = timeout(SHUTDOWN_TIMEOUT, shutdown.closed()).await;
}

/// Serves a connection until it ends. Shuts it down gracefully when the gateway stops, or when its client has not
/// authenticated in time: HTTP/2 clients receive GOAWAY, and requests in flight complete.
async fn serve_connection(
    server: auto::Builder<TokioExecutor>,
    socket: Box<dyn ClientSocket>,
    peer: ConnectionAuth,
    dispatcher: Arc<Dispatcher>,
    mut stopping: watch::Receiver<()>,
) {
    let service_peer = peer.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (dispatcher, peer) = (Arc::clone(&dispatcher), service_peer.clone());
        async move { Ok::<_, Infallible>(dispatcher.handle(&peer, request.map(Body::new)).await) }
    });
    let mut connection = pin!(server.serve_connection(TokioIo::new(socket), service));
    // The errors of a connection are not logged: its client sees them.
    tokio::select! {
        biased;
        _ = &mut connection => return,
        _ = stopping.changed() => {}
        () = unauthenticated_after(&peer, AUTH_TIMEOUT) => {}
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = unauthenticated_after(&peer, DRAIN_TIMEOUT) => {}
    }
}

/// Completes after `time`, unless the client has authenticated by then.
async fn unauthenticated_after(peer: &ConnectionAuth, time: Duration) {
    sleep(time).await;
    if peer.is_authenticated() {
        pending::<()>().await;
    }
}

/// A connection, with or without TLS.
trait ClientSocket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> ClientSocket for S {}

fn server() -> auto::Builder<TokioExecutor> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(HEADER_BYTES_MAX);
    let max_header = u32::try_from(HEADER_BYTES_MAX).expect("it is small");
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(HANDSHAKE_TIMEOUT)
        .max_header_list_size(max_header)
        .max_concurrent_streams(STREAMS_MAX)
        // By default, h2 closes the connection if the client cancels more than 20 requests that are not accepted yet.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize);
    server
}

/// Sends a 503 response and closes the connection after the client has closed its side. A request that arrived at a
/// closed socket would trigger a reset, which would discard the response.
fn reject_connection(mut socket: TcpStream, limit: usize, permits: &Arc<Semaphore>) {
    let text = format!(
        "this gateway has too many connections: its limit is {limit}. Retry, or use another gateway\n"
    );
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}",
        text.len()
    );
    // The send buffer of a new socket always has space for the response.
    let _ignored = socket.try_write(response.as_bytes());
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else { return };
    let linger = async move {
        let _permit = permit;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    tokio::spawn(timeout(REJECTED_LINGER, linger));
}

/// Binds a listener, and returns it with the address that it was assigned.
pub(crate) async fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

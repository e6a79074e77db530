//! What all protocols share: listeners, TLS, authentication, users and their limits. This module imports no protocol.

pub(crate) mod anonymous_sessions;
pub(crate) mod auth;
pub(crate) mod bearer_tokens;
pub(crate) mod certificate_expiry;
mod connection_table;
pub(crate) mod error_response;
pub(crate) mod http_connection;
pub(crate) mod open_requests;
pub(crate) mod per_principal_clients;
pub(crate) mod registry;
pub(crate) mod request_body;
pub(crate) mod response;
pub(crate) mod response_memory;
pub(crate) mod shared_limit;
pub(crate) mod state;
pub(crate) mod tls;
pub(crate) mod watch_limit;

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use auth::ConnectionAuth;
use connection_table::ConnectionTable;
use futures_util::future::{BoxFuture, select_all};
use rustix::process::{Resource, getrlimit};
use tls::ReloadingAcceptor;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};

/// Maximum number of concurrent connections, if the open-file limit allows that many.
const CONNECTIONS_MAX: usize = 20_000;
/// Maximum number of rejected connections that are kept open briefly so that their clients can read the 503 response.
/// Clients beyond this limit may not receive the response.
const REJECTED_MAX: usize = 128;
/// Number of file descriptors reserved for connections to the brokers and for rejected connections.
const RESERVED_FILES: usize = 2 * REJECTED_MAX;
/// How long a rejected client has to read the 503 response.
const REJECTED_LINGER: Duration = Duration::from_secs(2);
/// Timeout of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long in-flight requests may continue during a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after `accept` fails, for example because too many files are open.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// What to check after a failed TLS handshake.
const TLS_ADVICE: &str = "Check that the client uses TLS, that it trusts the gateway's certificate, and that its own \
                          certificate, if any, is X.509 version 3 and signed by --tls-client-ca";

/// The protocol that a listener serves.
pub(crate) trait Protocol: Send + Sync {
    /// Serves a connection until it ends.
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()>;

    /// Returns the response for a client beyond the limit of connections, if the protocol has one.
    fn overload_response(&self, limit: usize) -> Option<String>;
}

/// An accepted connection, after its TLS handshake.
pub(crate) struct Connection {
    pub(crate) socket: Box<dyn ClientSocket>,
    pub(crate) peer: SocketAddr,
    pub(crate) auth: ConnectionAuth,
    /// Changes when the gateway stops. The gateway then waits a few seconds for this receiver to be dropped.
    pub(crate) shutdown_rx: watch::Receiver<()>,
}

/// A socket, with or without TLS.
pub(crate) trait ClientSocket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> ClientSocket for S {}

/// Serves connections until `stop` completes, then gives in-flight requests a few seconds to finish. `has_users` tells
/// whether clients have to authenticate.
pub(crate) async fn serve(
    listeners: Vec<(TcpListener, Arc<dyn Protocol>)>,
    tls: Option<ReloadingAcceptor>,
    has_users: bool,
    stop: impl Future,
) {
    let files = getrlimit(Resource::Nofile).current.and_then(|max| usize::try_from(max).ok());
    let max =
        files.map_or(CONNECTIONS_MAX, |files| files.saturating_sub(RESERVED_FILES).min(CONNECTIONS_MAX));
    let mut connections = ConnectionTable::new(max, has_users);
    let rejected = Arc::new(Semaphore::new(REJECTED_MAX));
    let shutdown = watch::Sender::new(());

    let mut stop = pin!(stop);
    loop {
        let (accepted, index, _) = tokio::select! {
            accepted = select_all(listeners.iter().map(|(listener, _)| Box::pin(listener.accept()))) => accepted,
            _ = &mut stop => break,
        };
        let protocol = Arc::clone(&listeners[index].1);
        let (socket, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let Some((mut admission, owner)) = connections.admit().await else {
            if let Some(response) = protocol.overload_response(max) {
                reject_connection(socket, &response, &rejected);
            }
            continue;
        };

        // Responses are small and latency-sensitive.
        let _ignored = socket.set_nodelay(true);
        let tls = tls.clone();
        let shutdown_rx = shutdown.subscribe();
        let serve_connection = async move {
            let mut _certificate = None;
            let (certificate_user, socket): (_, Box<dyn ClientSocket>) = match tls {
                None => (None, Box::new(socket)),
                Some(tls) => match timeout(HANDSHAKE_TIMEOUT, tls.current_acceptor().accept(socket)).await {
                    Ok(Ok(socket)) => {
                        _certificate = tls.track_client_certificate(socket.get_ref().1);
                        (tls::user_from_certificate(socket.get_ref().1), Box::new(socket))
                    }
                    Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                        return tracing::warn!("the TLS handshake with {peer} failed: {error}. {TLS_ADVICE}");
                    }
                    // Health checks connect and leave.
                    _ => return,
                },
            };
            let auth = ConnectionAuth::new(certificate_user, owner);
            protocol.serve(Connection { socket, peer, auth, shutdown_rx }).await;
        };
        tokio::spawn(async move {
            tokio::select! {
                () = serve_connection => {}
                () = admission.displaced() => {}
            }
        });
    }

    drop(listeners);
    shutdown.send_replace(());
    let _timed_out = timeout(SHUTDOWN_TIMEOUT, shutdown.closed()).await;
}

/// Sends a response and closes the connection after the client has closed its side. A request that arrived at a closed
/// socket would trigger a reset, which would discard the response.
fn reject_connection(mut socket: TcpStream, response: &str, permits: &Arc<Semaphore>) {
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

//! The sockets: connections, TLS, and their limits.

pub(crate) mod door;
pub(crate) mod callers;
pub(crate) mod site;
pub(crate) mod watch_limit;
pub(crate) mod answer;
pub(crate) mod refusal;

use std::{
    convert::Infallible, future::pending, io, net::SocketAddr, path::Path, pin::pin, sync::Arc,
    time::Duration,
};

use axum::{body::Body, http::Request};
use futures_util::future::select_all;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use rustix::process::{Resource, getrlimit};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use door::Guest;
use site::Site;
use watch_limit::WATCHES_MAX;

/// Connections at one time, if the system allows so many open files. Count.
const CONNECTIONS_MAX: usize = 20_000;
/// Those whose connections stay for a moment after they were told that there is no room. Others may miss it. Count.
const TURNED_AWAY_MAX: usize = 128;
/// Open files that are no connections of HTTP: those to the brokers, and who is turned away. Count.
const OTHER_FILES: usize = 2 * TURNED_AWAY_MAX;
/// How long who is turned away may take to read why.
const TURNED_AWAY_TIME: Duration = Duration::from_secs(2);
/// Longest time for a handshake, and for the answer to a ping.
const HANDSHAKE_TIME: Duration = Duration::from_secs(15);
/// Time that a client has to authenticate, if the gateway requires tokens. Then its connection is shut down gracefully.
const STRANGER_TIME: Duration = Duration::from_secs(10);
/// Time that the requests of such a client have to complete. It is longer than the default timeout for the brokers.
const DRAIN_TIME: Duration = Duration::from_secs(30);
/// How long a connection may be without a request. It is longer than official clients keep one that they do not use:
/// else one of them would now and then send a message into a connection that ends, and hear of an error.
const IDLE_TIME: Duration = Duration::from_secs(300);
/// What is read of a request before its headers are whole. Bytes.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent requests on one HTTP/2 connection. Clients queue further ones. Each lock waiter is a
/// request, and with some etcd clients each watch. So it is above their limit, or they could block the unlock request.
const STREAMS_MAX: u32 = 20_000;
const _: () = assert!(STREAMS_MAX > WATCHES_MAX as u32);
/// How long requests may go on when the gateway stops.
const FAREWELL: Duration = Duration::from_secs(5);
/// Pause after the system has refused a connection, as when too many files are open.
const PAUSE: Duration = Duration::from_millis(100);

/// Serves until `stop` is ready. Requests that are under way get some seconds.
pub(crate) async fn serve(
    listeners: Vec<TcpListener>,
    site: Site,
    tls: Option<TlsAcceptor>,
    stop: impl Future,
) {
    let files = getrlimit(Resource::Nofile).current.and_then(|most| usize::try_from(most).ok());
    let most = files.map_or(CONNECTIONS_MAX, |files| files.saturating_sub(OTHER_FILES).min(CONNECTIONS_MAX));
    let (places, turned_away) = (Arc::new(Semaphore::new(most)), Arc::new(Semaphore::new(TURNED_AWAY_MAX)));
    let shutdown = watch::Sender::new(());
    let (server, site) = (server(), Arc::new(site));
    let mut stop = pin!(stop);
    loop {
        let accepted = tokio::select! {
            (accepted, ..) = select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))) => accepted,
            _ = &mut stop => break,
        };
        let socket = match accepted {
            Ok((socket, _)) => socket,
            Err(error) => {
                tracing::warn!("cannot take a connection: {error}");
                sleep(PAUSE).await;
                continue;
            }
        };
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            turn_away(socket, most, &turned_away);
            continue;
        };
        // Answers are small, and somebody waits for each of them.
        let _slower = socket.set_nodelay(true);
        let (server, tls, stopping) = (server.clone(), tls.clone(), shutdown.subscribe());
        let site = Arc::clone(&site);
        tokio::spawn(async move {
            let socket: Box<dyn Socket> = match tls {
                None => Box::new(socket),
                Some(tls) => match timeout(HANDSHAKE_TIME, tls.accept(socket)).await {
                    Ok(Ok(socket)) => Box::new(socket),
                    _ => return,
                },
            };
            serve_connection(server, socket, site, stopping).await;
            drop(place);
        });
    }
    drop(listeners);
    shutdown.send_replace(());
    let _cut = timeout(FAREWELL, shutdown.closed()).await;
}

/// Serves a connection until it ends. Shuts it down gracefully when the gateway stops, or when its client has not
/// authenticated in time: HTTP/2 clients receive GOAWAY, and requests in flight complete.
async fn serve_connection(
    server: auto::Builder<TokioExecutor>,
    socket: Box<dyn Socket>,
    site: Arc<Site>,
    mut stopping: watch::Receiver<()>,
) {
    let guest = site.guest();
    let asker = guest.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (site, guest) = (Arc::clone(&site), asker.clone());
        async move { Ok::<_, Infallible>(site.answer(&guest, request.map(Body::new)).await) }
    });
    let mut connection = pin!(server.serve_connection(TokioIo::new(socket), service));
    // The errors of a connection are not logged: its client sees them.
    tokio::select! {
        biased;
        _ = &mut connection => return,
        _ = stopping.changed() => {}
        () = unauthenticated_after(&guest, STRANGER_TIME) => {}
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = unauthenticated_after(&guest, DRAIN_TIME) => {}
    }
}

/// Completes after `time`, unless the client has authenticated by then.
async fn unauthenticated_after(guest: &Guest, time: Duration) {
    sleep(time).await;
    if guest.is_welcome() {
        pending::<()>().await;
    }
}

/// A connection, with or without TLS.
trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

fn server() -> auto::Builder<TokioExecutor> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIME).max_buf_size(HEADER_BYTES_MAX);
    let max_header = u32::try_from(HEADER_BYTES_MAX).expect("it is small");
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(HANDSHAKE_TIME)
        .max_header_list_size(max_header)
        .max_concurrent_streams(STREAMS_MAX)
        // By default, h2 closes the connection if the client cancels more than 20 requests that are not accepted yet.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize);
    server
}

/// Says that there is no room, and closes the connection when the other side has. A request that arrives at a closed
/// socket would take the answer away from its sender.
fn turn_away(mut socket: TcpStream, limit: usize, places: &Arc<Semaphore>) {
    let text = format!(
        "this gateway has too many connections: its limit is {limit}. Retry, or use another gateway\n"
    );
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}",
        text.len()
    );
    // There is always room for it in a new socket.
    let _gone = socket.try_write(response.as_bytes());
    let Ok(place) = Arc::clone(places).try_acquire_owned() else { return };
    let leave = async move {
        let _place = place;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    tokio::spawn(timeout(TURNED_AWAY_TIME, leave));
}

/// TLS with a certificate and its key, both in PEM files.
///
/// # Errors
/// If they cannot be read or used.
pub(crate) fn tls(cert: &Path, key: &Path) -> io::Result<TlsAcceptor> {
    let wrong = |path: &Path, error: &dyn std::fmt::Display| {
        io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display()))
    };
    let certs = CertificateDer::pem_file_iter(cert)
        .and_then(Iterator::collect)
        .map_err(|error| wrong(cert, &error))?;
    let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| wrong(key, &error))?;
    #[expect(
        deprecated,
        reason = "rustls calls its provider on ring deprecated, because it has no post-quantum exchange"
    )]
    let provider = rustls::crypto::ring::default_provider();
    let config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(certs, secret));
    let mut config = config.map_err(|error| wrong(cert, &error))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// The address that a socket has got.
pub(crate) async fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

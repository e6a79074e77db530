//! Serves HTTP/1 and HTTP/2 on one connection.

use std::{convert::Infallible, future::pending, pin::pin, sync::Arc, time::Duration};

use axum::{body::Body, extract::Request, http::StatusCode, response::Response};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use tokio::time::sleep;

use super::{
    Connection,
    auth::{Authenticator, ConnectionAuth},
    open_requests::OpenRequests,
    response::ResponseBuilder,
    shared_limit::{ShareExceeded, SharedLimit},
    watch_limit::WATCHES_MAX,
};

/// The interval of HTTP/2 keep-alive pings.
const PING_INTERVAL: Duration = Duration::from_secs(15);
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
/// An HTTP/2 stream takes no further message while this many bytes are unsent. No budget counts small messages.
const SEND_BUFFER_BYTES: usize = 16 << 10;

/// Serves a connection until it ends. Shuts it down gracefully when the gateway stops, or when its client has not
/// authenticated in time: HTTP/2 clients receive GOAWAY, and requests in flight complete.
pub(crate) async fn serve<F: Future<Output = Response> + Send + 'static>(
    Connection { socket, auth: peer, shutdown_rx: mut stopping, .. }: Connection,
    auth: &Authenticator,
    request_limit: &Arc<SharedLimit>,
    handler: impl Fn(ConnectionAuth, Request) -> F + Send + Sync,
) {
    let requests = OpenRequests::new(Arc::clone(request_limit));
    let service = service_fn(|request: Request<Incoming>| {
        let admitted = requests.admit(|| peer.owner());
        let started = admitted.map(|permit| (permit, handler(peer.clone(), request.map(Body::new))));
        async move {
            Ok::<_, Infallible>(match started {
                Ok((permit, response)) => response.await.map(|body| permit.attach(body)),
                Err(full) => too_many_requests_response(&full),
            })
        }
    });
    let server = http_server_builder();
    let mut connection = pin!(server.serve_connection(TokioIo::new(socket), service));
    let mut revocation = pin!(auth.wait_for_revocation(&peer));
    // The errors of a connection are not logged: its client sees them.
    tokio::select! {
        biased;
        _ = &mut connection => return,
        () = &mut revocation => return,
        _ = stopping.changed() => {}
        () = wait_for_auth_timeout(&peer, AUTH_TIMEOUT) => {}
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = revocation => {}
        () = wait_for_auth_timeout(&peer, DRAIN_TIMEOUT) => {}
    }
}

/// Returns a 503 response without a body, which would stay in memory while it is unread. gRPC clients report it as
/// `Unavailable`.
fn too_many_requests_response(full: &ShareExceeded) -> Response {
    let text = format!("{full}: close some streams, or use another gateway");
    let response = ResponseBuilder::new(StatusCode::SERVICE_UNAVAILABLE).with_header("retry-after", 1);
    response.with_header("grpc-message", text.escape_default()).build(Body::empty())
}

/// Completes after `time`, unless the client has authenticated by then.
async fn wait_for_auth_timeout(peer: &ConnectionAuth, time: Duration) {
    sleep(time).await;
    if peer.is_authenticated() {
        pending::<()>().await;
    }
}

fn http_server_builder() -> auto::Builder<TokioExecutor> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(HEADER_BYTES_MAX);
    let max_header = u32::try_from(HEADER_BYTES_MAX).expect("it is small");
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_header_list_size(max_header)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        // By default, h2 0.4.21 closes the connection if the client cancels over 20 requests that are not accepted yet.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize);
    server
}

/// Returns the 503 response for a connection beyond the limit.
pub(crate) fn overload_response(limit: usize) -> String {
    let text = format!(
        "this gateway has too many connections: its limit is {limit}. Retry, or use another gateway\n"
    );
    format!(
        "HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}",
        text.len()
    )
}

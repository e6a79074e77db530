//! A minimal HTTP server for monitoring: serves GET and HEAD for a few paths, one request per connection.
//!
//! The HTTP server has no authentication, so it limits the number of connections, and the size and duration of a
//! request. Further connections wait in the kernel's backlog.

use std::{convert::Infallible, future::pending, net::TcpListener as Listener, sync::Arc};

use hyper::{
    Method, Request, StatusCode,
    body::Incoming,
    header::{self, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{self, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::{JoinSet, yield_now},
    time::{sleep, timeout},
};

use super::metrics::CONTENT_TYPE;
use crate::io::limits::{HTTP_CONNECTIONS_MAX, HTTP_REQUEST_BYTES_MAX, HTTP_TIMEOUT, TCP_ACCEPT_BACKOFF};

const TEXT: &str = "text/plain; charset=utf-8";

/// A response of the monitoring HTTP server.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpResponse {
    status: StatusCode,
    content_type: &'static str,
    body: String,
}

impl HttpResponse {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, content_type: TEXT, body: text.into() + "\n" }
    }

    /// Returns a 200 response with metrics, as rendered by
    /// [`MetricsBuilder::into_text`](super::metrics::MetricsBuilder::into_text).
    #[must_use]
    pub fn metrics(body: String) -> Self {
        Self { status: StatusCode::OK, content_type: CONTENT_TYPE, body }
    }

    /// Returns a 503 response with the given reason.
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, reason)
    }

    /// Returns a 404 response that lists the available paths.
    #[must_use]
    pub fn not_found(paths: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("there are {paths}"))
    }

    fn into_http(self) -> hyper::Response<String> {
        let mut http = hyper::Response::new(self.body);
        *http.status_mut() = self.status;
        let headers = [
            (header::CONTENT_TYPE, self.content_type),
            (header::CACHE_CONTROL, "no-store"),
            (header::ALLOW, "GET, HEAD"),
        ];
        http.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        http
    }
}

/// Serves HTTP until the future is dropped, calling `handler` with the path of each request. Without a listener it
/// never completes.
pub async fn serve<A>(
    listener: Option<Listener>,
    handler: impl Fn(String) -> A + Clone + Send + 'static,
) -> Infallible
where
    A: Future<Output = HttpResponse> + Send,
{
    let Some(Ok(listener)) = listener.map(TcpListener::from_std) else { return pending().await };
    let permits = Arc::new(Semaphore::new(HTTP_CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, _)) => {
                let handler = handler.clone();
                connections.spawn(async move {
                    let _permit = permit;
                    // A slow or disconnected client gets no response.
                    let _over = timeout(HTTP_TIMEOUT, serve_connection(stream, handler)).await;
                });
                yield_now().await;
            }
            // Accepting failed, for example because the process is out of file descriptors. The client waits in the
            // backlog meanwhile.
            Err(error) => {
                tracing::debug!(%error, "cannot accept an HTTP monitoring connection");
                sleep(TCP_ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Serves one request, and closes the connection.
async fn serve_connection<A: Future<Output = HttpResponse>>(
    mut stream: TcpStream,
    handler: impl Fn(String) -> A,
) -> io::Result<()> {
    let service = service_fn(move |request: Request<Incoming>| {
        let is_allowed = matches!(*request.method(), Method::GET | Method::HEAD);
        let pending = is_allowed.then(|| handler(request.uri().path().to_owned()));
        async {
            let reply = match pending {
                Some(pending) => pending.await,
                None => HttpResponse::new(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed"),
            };
            Ok::<_, Infallible>(reply.into_http())
        }
    });
    let mut http = http1::Builder::new();
    http.keep_alive(false).half_close(true).max_buf_size(HTTP_REQUEST_BYTES_MAX);

    // hyper has already responded to a malformed request with 400 or 431.
    let _malformed = http.serve_connection(TokioIo::new(&mut stream), service).await;
    stream.shutdown().await?;

    // Closing with unread bytes would reset the connection, and the response could be lost.
    io::copy(&mut stream, &mut io::sink()).await.map(drop)
}

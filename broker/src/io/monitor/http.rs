//! A small HTTP server for monitors: it answers GET and HEAD for a few paths, and closes the connection.
//!
//! It is open to whoever reaches the address. So everything has a limit: the connections, the bytes of a request, and
//! its time. Further callers wait in the queue of the kernel.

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
use crate::io::limits::{HTTP_ACCEPT_PAUSE, HTTP_CONNECTIONS_MAX, HTTP_REQUEST_BYTES_MAX, HTTP_TIMEOUT};

const TEXT: &str = "text/plain; charset=utf-8";

/// An answer to a monitor.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    status: StatusCode,
    content_type: &'static str,
    body: String,
}

impl Answer {
    pub(super) fn new(status: StatusCode, said: impl Into<String>) -> Self {
        Self { status, content_type: TEXT, body: said.into() + "\n" }
    }

    /// Metrics, as [`Families::text`](super::metrics::Families::text) writes them.
    #[must_use]
    pub fn metrics(body: String) -> Self {
        Self { status: StatusCode::OK, content_type: CONTENT_TYPE, body }
    }

    /// There is an answer at other times.
    pub fn unavailable(why: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, why)
    }

    /// There is nothing at this path.
    #[must_use]
    pub fn not_found(paths: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("there are {paths}"))
    }

    fn into_http(self) -> hyper::Response<String> {
        let mut http = hyper::Response::new(self.body);
        *http.status_mut() = self.status;
        let headers =
            [(header::CONTENT_TYPE, self.content_type), (header::CACHE_CONTROL, "no-store"), (header::ALLOW, "GET, HEAD")];
        http.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        http
    }
}

/// Answers for each path, until it is dropped. Without a listener it only waits.
pub async fn serve<A>(
    listener: Option<Listener>,
    answer: impl Fn(String) -> A + Clone + Send + 'static,
) -> Infallible
where
    A: Future<Output = Answer> + Send,
{
    let Some(Ok(listener)) = listener.map(TcpListener::from_std) else { return pending().await };
    let places = Arc::new(Semaphore::new(HTTP_CONNECTIONS_MAX));
    let mut callers = JoinSet::new();
    loop {
        let place = Arc::clone(&places).acquire_owned().await.expect("nobody closes it");
        while callers.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, _)) => {
                let answer = answer.clone();
                callers.spawn(async move {
                    let _place = place;
                    // Who is slow or gone gets no answer, and needs none.
                    let _over = timeout(HTTP_TIMEOUT, serve_connection(stream, answer)).await;
                });
                yield_now().await;
            }
            // The process has no file left, for example. The caller waits in the queue meanwhile.
            Err(error) => {
                tracing::debug!(%error, "a caller of the monitor was not accepted");
                sleep(HTTP_ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves one request, and closes the connection.
async fn serve_connection<A: Future<Output = Answer>>(
    mut stream: TcpStream,
    handler: impl Fn(String) -> A,
) -> io::Result<()> {
    let service = service_fn(move |request: Request<Incoming>| {
        let is_allowed = matches!(*request.method(), Method::GET | Method::HEAD);
        let pending = is_allowed.then(|| handler(request.uri().path().to_owned()));
        async {
            let reply = match pending {
                Some(pending) => pending.await,
                None => Answer::new(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed"),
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

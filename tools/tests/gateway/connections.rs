//! When the gateway closes a connection, and what happens to the requests on it.

use std::time::Duration;

use axum::{body::Body, http::Request};
use futures_util::stream;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use sequor_broker::testing::Cluster;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::oneshot,
    time::timeout,
};

use crate::gateway::{access_control::start_with_tokens, gateway_harness::Gateway};

const TIMEOUT: Duration = Duration::from_secs(60);
const LOGIN: &str = r#"{"name": "shop", "password": "0123456789abcdef0123"}"#;

async fn connect(gateway: &Gateway) -> TcpStream {
    TcpStream::connect(gateway.url.strip_prefix("http://").unwrap()).await.unwrap()
}

async fn connect_http2(gateway: &Gateway) -> SendRequest<Body> {
    let socket = TokioIo::new(connect(gateway).await);
    let (requests, connection) = http2::handshake(TokioExecutor::new(), socket).await.unwrap();
    tokio::spawn(connection);
    requests
}

fn post(path: &str, body: impl Into<Body>) -> Request<Body> {
    Request::post(format!("http://localhost/v3/{path}")).body(body.into()).unwrap()
}

#[test]
async fn auth_timeout_fails_no_request_and_applies_only_when_tokens_are_required() {
    let cluster = Cluster::start(1).await.unwrap();
    let (with_tokens, ..) = start_with_tokens(&cluster, "shop 0123456789abcdef0123\n", &[]).await;
    let without_tokens = Gateway::start(&cluster);
    let mut idle = connect_http2(&without_tokens).await;
    let mut logged_in = connect_http2(&with_tokens).await;
    assert_eq!(logged_in.send_request(post("auth/authenticate", LOGIN)).await.unwrap().status(), 200);
    let mut slow = connect_http2(&with_tokens).await;
    let (finish, finished) = oneshot::channel();
    let body = stream::once(async { finished.await.map(|()| LOGIN) });
    let in_flight = slow.send_request(post("auth/authenticate", Body::from_stream(body)));

    // This connection is the newest, so by the time the gateway closes it, the timeouts of the other connections have
    // expired too.
    let mut silent = connect(&with_tokens).await;
    timeout(TIMEOUT, silent.read_to_end(&mut Vec::new())).await.unwrap().unwrap();

    finish.send(()).unwrap();
    assert_eq!(in_flight.await.unwrap().status(), 200);
    assert_eq!(logged_in.send_request(post("auth/authenticate", LOGIN)).await.unwrap().status(), 200);
    assert_eq!(idle.send_request(post("kv/put", r#"{"key": "YQ=="}"#)).await.unwrap().status(), 200);
}

/// HTTP/2 frame types.
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// gRPC clients cancel many requests at once when their deadlines expire together. The test uses raw frames to send
/// everything in one write.
#[test]
async fn cancelling_many_requests_at_once_leaves_the_connection_open() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    // `GET http://localhost/`, with END_STREAM and END_HEADERS.
    let get = |stream| frame(HEADERS, 5, stream, b"\x82\x86\x84\x01\x09localhost");
    let cancel = |stream| frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes());
    let mut frames = vec![b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])];
    let last = 201;
    frames.extend((1..last).step_by(2).flat_map(|stream| [get(stream), cancel(stream)]));
    frames.push(get(last));
    let mut socket = connect(&gateway).await;
    socket.write_all(&frames.concat()).await.unwrap();

    loop {
        let [length @ .., kind] = timeout(TIMEOUT, socket.read_u32()).await.unwrap().unwrap().to_be_bytes();
        let _flags = socket.read_u8().await.unwrap();
        let stream = socket.read_u32().await.unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, length[0], length[1], length[2]]) as usize];
        socket.read_exact(&mut payload).await.unwrap();
        assert_ne!(kind, GOAWAY, "{}", payload.escape_ascii());
        if (kind, stream) == (HEADERS, last) {
            break;
        }
    }
}

//! One user exhausts its share of a gateway's resource, and another user is still served.

use std::{fs, time::Duration};

use axum::{
    body::Body,
    http::{Request, request::Builder},
};
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{self, FuturesUnordered},
};
use http_body_util::BodyExt as _;
use hyper::{
    body::Incoming,
    client::conn::http2::{self, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use sequor_broker::testing::Cluster;
use sequor_client::Client;
use serde_json::json;
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use crate::gateway::{
    access_control::{rules, start_with_tokens},
    etcd::{Etcd, number, to_base64},
    gateway_harness::{Gateway, Http, create_topic, producer_append},
    kafka::test_client::{KAFKA_LISTEN, KafkaClient, to_str_bytes},
};

pub(crate) const SHOP: &str = "0123456789abcdef0123";
pub(crate) const OPS: &str = "fedcba9876543210fedc";
pub(crate) const TOKENS: &str = "shop 0123456789abcdef0123\nops fedcba9876543210fedc\n";
const TIMEOUT: Duration = Duration::from_secs(60);

fn get(gateway: &Gateway, path: &str, token: &str) -> Builder {
    Request::get(format!("{}{path}", gateway.url)).header("authorization", format!("Bearer {token}"))
}

async fn connect(gateway: &Gateway) -> TcpStream {
    TcpStream::connect(gateway.url.strip_prefix("http://").unwrap()).await.unwrap()
}

#[test]
async fn one_user_cannot_take_all_connections() {
    let cluster = Cluster::start(1).await.unwrap();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    for user in ["shop", "ops"] {
        admin.acls().grant(user, &rules("read log")).await.unwrap();
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, TOKENS).unwrap();
    let args = [&KAFKA_LISTEN[..], &["--bearer-tokens", file.path().to_str().unwrap()]].concat();
    // The gateway reserves 256 files, which leaves 32 connections.
    let gateway = &Gateway::start_with_file_limit(&cluster, 288, &args);
    let read = async |http: &Http, token| http.send(get(gateway, "/v1/log", token), "").await;

    let held: Vec<_> = (0..28).map(|_| Http::new()).collect();
    for connection in &held {
        assert_eq!(read(connection, SHOP).await.status, 200);
    }
    let rejected = read(&Http::new(), SHOP).await;
    assert_eq!(rejected.status, 503);
    assert!(rejected.body.contains("shop holds 28 connections"), "{rejected:?}");
    let etcd = Etcd { token: SHOP, ..Etcd::for_gateway(gateway) };
    let rejected = etcd.call("kv/range", json!({ "key": to_base64("a") })).await.unwrap_err();
    assert!(rejected.contains("shop holds 28 connections"), "{rejected}");
    let mut kafka = KafkaClient::connect(gateway).await;
    kafka.call(1, &SaslHandshakeRequest::default().with_mechanism(to_str_bytes("PLAIN"))).await;
    kafka
        .send(1, &SaslAuthenticateRequest::default().with_auth_bytes(format!("\0shop\0{SHOP}").into()))
        .await;
    assert!(kafka.receive::<SaslAuthenticateRequest>(1).await.is_none());

    // Clients without credentials take the remaining connections, but displace only each other.
    let mut silent = Vec::new();
    for _ in 0..64 {
        silent.push(connect(gateway).await);
    }
    assert_eq!(read(&Http::new(), OPS).await.status, 200);
    assert_eq!(read(&held[0], SHOP).await.status, 200);

    drop(held);
    let served = async { while read(&Http::new(), SHOP).await.status != 200 {} };
    timeout(TIMEOUT, served).await.expect("closing connections frees the share");
}

#[test]
async fn one_user_cannot_take_all_filters_of_the_web_ui() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, _) = &start_with_tokens(&cluster, TOKENS, &[]).await;
    let open_tab = async |token, number: usize| {
        let request = get(gateway, &format!("/page/live?prefix={number}"), token);
        http.send_streaming(request, "").await.unwrap()
    };

    let mut tabs = Vec::new();
    for number in 0..224 {
        tabs.push(open_tab(SHOP, number).await);
        assert_eq!(tabs[number].status(), 200);
    }
    assert_eq!(open_tab(SHOP, 224).await.status(), 503);
    assert_eq!(open_tab(OPS, 224).await.status(), 200);

    drop(tabs);
    let served = async { while open_tab(SHOP, 224).await.status() != 200 {} };
    timeout(TIMEOUT, served).await.expect("closing tabs frees the share");
}

#[test]
async fn stalled_etcd_requests_exhaust_only_their_users_memory() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, _, admin) = &start_with_tokens(&cluster, TOKENS, &[]).await;
    for user in ["shop", "ops"] {
        admin.acls().grant(user, &rules("write keys:")).await.unwrap();
    }
    let stall = async |path: &str, kib: usize| {
        let encoding = if path.starts_with("v3/") { "json" } else { "grpc" };
        let head = format!(
            "POST /{path} HTTP/1.1\r\nhost: localhost\r\nauthorization: {SHOP}\r\n\
             content-type: application/{encoding}\r\ncontent-length: 2500000\r\n\r\n"
        );
        let mut socket = connect(gateway).await;
        let _rejected = socket.write_all(&[head.as_bytes(), &vec![b'1'; kib << 10]].concat()).await;
        socket
    };
    let [shop, ops] = [SHOP, OPS].map(|token| Etcd { token, ..Etcd::for_gateway(gateway) });
    let put = json!({ "key": to_base64("a"), "value": to_base64(&"x".repeat(16 << 10)) });

    // These requests take 127.75 of the user's 128 MiB.
    let mut stalled = Vec::new();
    for path in [&["v3/kv/put"; 4][..], &["etcdserverpb.KV/Put"; 60]].concat() {
        stalled.push(stall(path, 2044).await);
    }
    let rejected = loop {
        if let Err(rejected) = shop.call("kv/put", put.clone()).await {
            break rejected;
        }
        assert!(stalled.len() < 300, "the memory is not limited");
        stalled.push(stall("v3/kv/put", 16).await);
    };
    assert!(rejected.contains("128 MiB per user"), "{rejected}");
    assert!(ops.call("kv/put", put.clone()).await.is_ok());

    drop(stalled);
    let served = async { while shop.call("kv/put", put.clone()).await.is_err() {} };
    timeout(TIMEOUT, served).await.expect("closing connections frees the memory");
}

/// Size of the only record and the only value in the tests of unread responses.
const VALUE_BYTES: usize = 700_000;

/// Opens an HTTP/2 connection on which a response stalls after 1 KiB unless it is read.
async fn connect_with_small_window(gateway: &Gateway) -> SendRequest<Body> {
    let socket = TokioIo::new(connect(gateway).await);
    let mut builder = http2::Builder::new(TokioExecutor::new());
    let (requests, connection) = builder.initial_stream_window_size(1024).handshake(socket).await.unwrap();
    tokio::spawn(connection);
    requests
}

/// Reads the start of a large response, and returns the unread rest.
async fn start_reading(mut connection: SendRequest<Body>, request: Request<Body>) -> Incoming {
    let response = connection.send_request(request).await.unwrap();
    assert_eq!(response.status(), 200);
    let mut body = response.into_body();
    let mut received = 0;
    while received < 512 {
        received += body.frame().await.unwrap().unwrap().into_data().unwrap().len();
    }
    body
}

/// Asserts that `shop` waits once its unread responses fill its share, that `ops` does not, and that `shop` continues
/// when it cancels them. A request with a `message` is a gRPC call.
async fn assert_unread_responses_delay_only_their_user(path: &str, message: Option<&[u8]>) {
    const FITTING: usize = (128 << 20) / VALUE_BYTES;

    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &[]).await;
    for user in ["shop", "ops"] {
        admin
            .acls()
            .grant(user, &rules("write keys:, read topic:a, append topic:a, append producer:*"))
            .await
            .unwrap();
    }
    create_topic(&cluster, "a").await;
    let value = format!("\"{}\"", "x".repeat(VALUE_BYTES));
    let append = producer_append(&format!("{}/v1/log/a", gateway.url), "p", 0, 0);
    let appended = http.send(append.header("authorization", format!("Bearer {OPS}")), &value).await;
    assert_eq!(appended.status, 200, "{appended:?}");
    let revision = Etcd { token: OPS, ..Etcd::for_gateway(&gateway) }.put("a", &value).await;
    let path = path.replace("REVISION", &revision.to_string());

    let request = |token| match message {
        None => get(&gateway, &path, token).body(Body::empty()).unwrap(),
        Some(message) => {
            let call = get(&gateway, &path, token).method("POST").header("content-type", "application/grpc");
            call.body([&[0, 0, 0, 0, message.len() as u8], message].concat().into()).unwrap()
        }
    };
    let shop = connect_with_small_window(&gateway).await;
    let scenario = async {
        let start = || tokio::spawn(start_reading(shop.clone(), request(SHOP)));
        // A read of the web UI has a timeout, which includes its wait for the CPU.
        let mut unread: Vec<_> = stream::repeat_with(start).take(FITTING - 5).buffered(4).collect().await;
        let mut started: FuturesUnordered<_> = std::iter::repeat_with(start).take(10).collect();
        // The gateway closes a connection that has not authenticated in time, so this one is opened late.
        let ops = connect_with_small_window(&gateway).await;
        for _ in 0..20 {
            drop(start_reading(ops.clone(), request(OPS)).await);
        }
        while let Some(Some(response)) = started.next().now_or_never() {
            unread.push(response);
        }
        assert!(unread.len() <= FITTING, "{} responses are in memory", unread.len());
        assert!(unread.iter().all(Result::is_ok));

        let etcd = Etcd { token: SHOP, ..Etcd::for_gateway(&gateway) };
        etcd.call("kv/range", json!({ "key": to_base64("small") })).await.unwrap();
        drop(unread);
        while let Some(response) = started.next().await {
            drop(response.unwrap());
        }
    };
    timeout(TIMEOUT, scenario).await.expect("the responses arrive in time");
}

#[test]
async fn unread_events_delay_only_their_user() {
    assert_unread_responses_delay_only_their_user("/v1/log/a?offset=-1&live=sse", None).await;
}

#[test]
async fn unread_ranges_delay_only_their_user() {
    assert_unread_responses_delay_only_their_user("/etcdserverpb.KV/Range", Some(b"\x0a\x01a")).await;
}

#[test]
async fn unread_watches_delay_only_their_user() {
    let from_revision_1 = b"\x0a\x05\x0a\x01a\x18\x01";
    assert_unread_responses_delay_only_their_user("/etcdserverpb.Watch/Watch", Some(from_revision_1)).await;
}

#[test]
async fn unread_values_of_the_web_ui_delay_only_their_user() {
    assert_unread_responses_delay_only_their_user("/page/value?key=YQ&revision=REVISION", None).await;
}

#[cfg(target_os = "linux")]
#[test]
async fn unread_watches_of_a_long_history_take_limited_memory() {
    use crate::gateway::etcd::broker_counters;

    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, _, admin) = &start_with_tokens(&cluster, TOKENS, &[]).await;
    for user in ["shop", "ops"] {
        admin.acls().grant(user, &rules("write keys:")).await.unwrap();
    }
    for _ in 0..10 {
        admin.kv().put("a", vec![0; VALUE_BYTES]).await.unwrap();
    }
    let from_revision_1 = json!({ "key": to_base64("a"), "start_revision": 1 });

    // These watches have 2 GB of events.
    let mut shop = connect_with_small_window(gateway).await;
    let mut unread = Vec::new();
    for _ in 0..300 {
        let body = json!({ "create_request": from_revision_1 }).to_string();
        let request = get(gateway, "/v3/watch", SHOP).method("POST").body(body.into()).unwrap();
        unread.push(shop.send_request(request).await.unwrap());
    }
    let mut datagrams = 0;
    while std::mem::replace(&mut datagrams, broker_counters(&cluster).datagrams_sent) + 100 < datagrams {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(gateway.peak_memory_mib() < 1536, "{} MiB", gateway.peak_memory_mib());

    let assert_all_events = async |token| {
        let mut watch = Etcd { token, ..Etcd::for_gateway(gateway) }.watch(from_revision_1.clone()).await;
        let mut versions = Vec::new();
        while versions.len() < 10 {
            let events = watch.next_line().await["events"].take();
            versions
                .extend(events.as_array().into_iter().flatten().map(|event| number(&event["kv"]["version"])));
        }
        assert_eq!(versions, Vec::from_iter(1..=10));
    };
    assert_all_events(OPS).await;
    drop(unread);
    assert_all_events(SHOP).await;
}

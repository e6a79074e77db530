//! One user exhausts its share of a gateway's resource, and another user is still served.

use std::{fs, time::Duration};

use axum::http::{Request, request::Builder};
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use sequor_broker::testing::Cluster;
use sequor_client::Client;
use serde_json::json;
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use crate::gateway::{
    access_control::{rules, start_with_tokens},
    etcd::{Etcd, to_base64},
    gateway_harness::{Gateway, Http},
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

//! Authentication, and rejection of malformed or oversized requests.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use axum::http::Request;
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::Client;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::{
    access_control::start_with_tokens,
    gateway_harness::{Gateway, Http, put},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_get_the_right_status_and_a_message() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let (http, url) = (Http::new(), format!("{}/v1/stream/a", gateway.url));
    http.create(&url).await;
    let json =
        |method: &str| Request::builder().method(method).uri(&url).header("content-type", "application/json");
    let large = format!("\"{}\"", "x".repeat(9 << 20));
    let requests = [
        (json("POST"), &*large, 413),
        (json("POST"), "{", 400),
        (json("PATCH"), "1", 405),
        (json("POST").header("host", "evil.example"), "1", 421),
        (json("POST").header("origin", "https://evil.example"), "1", 403),
        (json("GET").header("sec-fetch-site", "cross-site").header("sec-fetch-dest", "script"), "", 403),
        (json("POST").header("producer-id", "x".repeat(600)), "1", 400),
        (json("POST").header("content-encoding", "gzip"), "1", 415),
        (json("POST").header("x", "x".repeat(40 << 10)), "1", 431),
        (Request::get(format!("{}/other", gateway.url)), "", 404),
        (put(&format!("{}/v1/stream/{}", gateway.url, "x".repeat(2000))), "", 414),
    ];
    for (request, body, status) in requests {
        let description = format!("{request:.200?}");
        let response = http.send(request, body).await;
        assert_eq!(response.status, status, "{description}");
        assert!(response.body.trim_end().len() > 20, "the response has no error message: {response:?}");
    }
    assert!(http.read(&url).await.is_empty());
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_without_a_valid_bearer_token_are_rejected() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, client) = start_with_tokens(&cluster, "shop 0123456789abcdef0123\n", &[]).await;
    let url = format!("{}/v1/stream/a", gateway.url);
    client.allow("shop", &["write stream:a".parse().unwrap()]).await.unwrap();
    assert_eq!(http.send(put(&url), "").await.status, 401);
    let wrong = put(&url).header("authorization", "Bearer 0123456789abcdef0124");
    assert_eq!(http.send(wrong, "").await.status, 401);
    let right = put(&url).header("authorization", "Bearer 0123456789abcdef0123");
    let created = http.send(right, "").await;
    assert_eq!(created.status, 201);
    // A browser that displays a stream must not run scripts from it.
    assert!(created.header("content-security-policy").unwrap().ends_with("sandbox"));

    // Worker endpoints use their own tokens. Other paths with the same suffix must still require a bearer token.
    let all = r#"{"type": "pull-wake", "pattern": "**", "wake_stream": "a"}"#;
    let subscriptions = format!("{}/v1/stream/__ds/subscriptions", gateway.url);
    for (method, path, body) in [
        ("PUT", "ack", all),
        ("GET", "callback", ""),
        ("DELETE", "release", ""),
        ("DELETE", "orders/streams/a/ack", ""),
        ("POST", "orders/claim", r#"{"worker": "a"}"#),
    ] {
        let request = Request::builder().method(method).uri(format!("{subscriptions}/{path}"));
        let rejected = http.send(request, body).await;
        assert_eq!(rejected.status, 401, "{method} {path}: {rejected:?}");
        assert!(
            rejected.body.contains("this gateway requires a bearer token"),
            "{method} {path}: {rejected:?}"
        );
    }
    let worker = http.send(Request::post(format!("{subscriptions}/orders/ack")), "").await;
    assert!(worker.status == 401 && worker.body.contains("TOKEN_INVALID"), "{worker:?}");
    // A CORS preflight request carries no token.
    for path in ["a", "__ds/subscriptions/orders"] {
        let preflight = Request::options(format!("{}/v1/stream/{path}", gateway.url));
        assert_eq!(http.send(preflight, "").await.status, 204, "{path}");
    }
    cluster.stop().await.unwrap();
}

/// The gateway soon closes unauthenticated connections, to free capacity. An authenticated connection may stay idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_connections_are_closed_after_a_timeout() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, _, admin) = start_with_tokens(&cluster, "shop 0123456789abcdef0123\n", &[]).await;
    admin.allow("shop", &["read stream:a".parse().unwrap()]).await.unwrap();
    let address = gateway.url.strip_prefix("http://").unwrap();
    let started = Instant::now();
    let connect = async |token: &str| {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request =
            format!("GET /v1/stream/a HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = [0; 12];
        socket.read_exact(&mut response).await.unwrap();
        (socket, String::from_utf8(response.to_vec()).unwrap())
    };
    let mut silent = TcpStream::connect(address).await.unwrap();
    let (mut unauthenticated, rejected) = connect("0123456789abcdef0124").await;
    let (mut authenticated, accepted) = connect("0123456789abcdef0123").await;
    assert_eq!((&*rejected, &*accepted), ("HTTP/1.1 401", "HTTP/1.1 404"));
    for socket in [&mut silent, &mut unauthenticated] {
        timeout(Duration::from_secs(60), socket.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    }
    assert!(started.elapsed() > Duration::from_secs(5), "{:?}", started.elapsed());
    authenticated
        .write_all(b"HEAD /v1/stream/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut rest = String::new();
    authenticated.read_to_string(&mut rest).await.unwrap();
    assert!(rest.contains("HTTP/1.1 401"), "{rest}");
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_that_is_too_large_to_wake_a_worker_is_rejected() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http) = (Gateway::start(&cluster), Http::new());
    let url = format!("{}/v1/stream/__ds/subscriptions/long", gateway.url);
    let body = |numbers: std::ops::Range<usize>| {
        let streams: Vec<_> = numbers.map(|number| format!("{number:01000}")).collect();
        serde_json::json!({ "type": "pull-wake", "wake_stream": "wakes", "streams": streams }).to_string()
    };
    // A subscription with 320 stream names fits into its key, but not once a worker notification lists all names again.
    let at_once = http.send(put(&url), &body(0..320)).await;
    assert_eq!(http.send(put(&url), &body(0..300)).await.status, 201);
    let added = http.send(Request::post(format!("{url}/streams")), &body(300..320)).await;
    for rejected in [at_once, added] {
        assert!(rejected.status == 409 && rejected.body.contains("the limit is 966656"), "{rejected:?}");
    }
}

/// A permanent rejection is returned immediately, with a status that clients do not retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_reports_its_own_missing_acl_rule() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let gateway = Gateway::start_with(&cluster, &["--context", context.to_str().unwrap()]);
    let (http, url) = (Http::new(), format!("{}/v1/stream/a", gateway.url));
    let rejected = http.send(put(&url), "").await;
    assert_eq!(rejected.status, 424, "{rejected:?}");
    assert!(rejected.body.contains("sequor access grant gateway 'write stream:a'"), "{rejected:?}");
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    client.allow("gateway", &["write stream:*".parse().unwrap()]).await.unwrap();
    assert_eq!(http.send(put(&url), "").await.status, 201);
    cluster.stop().await.unwrap();
}

#[test]
fn listening_on_a_public_address_requires_tls_and_tokens() {
    let rejected =
        Command::new(env!("CARGO_BIN_EXE_sequor-gateway")).args(["--listen", "0.0.0.0:0"]).output().unwrap();
    assert_eq!(rejected.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("--bearer-tokens"));
}

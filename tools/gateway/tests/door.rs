//! Who may come in, and what is too much.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use axum::http::Request;
use sequor_broker::{setup::Validity, testing::Cluster};
use sequor_client::Client;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::{
    access::guarded,
    gateway::{Gateway, Http, put},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_bad_request_has_its_answer() {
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
        let shown = format!("{request:.200?}");
        let answer = http.send(request, body).await;
        assert_eq!(answer.status, status, "{shown}");
        assert!(answer.body.trim_end().len() > 20, "there is no sentence: {answer:?}");
    }
    assert!(http.read(&url).await.is_empty());
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_who_has_a_token_comes_in() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, client) = guarded(&cluster, "shop 0123456789abcdef0123\n", &[]).await;
    let url = format!("{}/v1/stream/a", gateway.url);
    client.allow("shop", &["write stream:a".parse().unwrap()]).await.unwrap();
    assert_eq!(http.send(put(&url), "").await.status, 401);
    let wrong = put(&url).header("authorization", "Bearer 0123456789abcdef0124");
    assert_eq!(http.send(wrong, "").await.status, 401);
    let right = put(&url).header("authorization", "Bearer 0123456789abcdef0123");
    let created = http.send(right, "").await;
    assert_eq!(created.status, 201);
    // A browser that shows a stream runs none of its scripts.
    assert!(created.header("content-security-policy").unwrap().ends_with("sandbox"));

    // Workers have a token of their own. Other paths may end as theirs do.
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
        let refused = http.send(request, body).await;
        assert_eq!(refused.status, 401, "{method} {path}: {refused:?}");
        assert!(refused.body.contains("this gateway wants a token"), "{method} {path}: {refused:?}");
    }
    let worker = http.send(Request::post(format!("{subscriptions}/orders/ack")), "").await;
    assert!(worker.status == 401 && worker.body.contains("TOKEN_INVALID"), "{worker:?}");
    // A browser asks without a token whether a page may send a request.
    for path in ["a", "__ds/subscriptions/orders"] {
        let question = Request::options(format!("{}/v1/stream/{path}", gateway.url));
        assert_eq!(http.send(question, "").await.status, 204, "{path}");
    }
    cluster.stop().await.unwrap();
}

/// Whoever was not let in has to go soon, and makes room for others. Who was may stay without a request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_keeps_no_connection() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, _, admin) = guarded(&cluster, "shop 0123456789abcdef0123\n", &[]).await;
    admin.allow("shop", &["read stream:a".parse().unwrap()]).await.unwrap();
    let address = gateway.url.strip_prefix("http://").unwrap();
    let begun = Instant::now();
    let connect = async |token: &str| {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request =
            format!("GET /v1/stream/a HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut answer = [0; 12];
        socket.read_exact(&mut answer).await.unwrap();
        (socket, String::from_utf8(answer.to_vec()).unwrap())
    };
    let mut silent = TcpStream::connect(address).await.unwrap();
    let (mut stranger, refused) = connect("0123456789abcdef0124").await;
    let (mut guest, answered) = connect("0123456789abcdef0123").await;
    assert_eq!((&*refused, &*answered), ("HTTP/1.1 401", "HTTP/1.1 404"));
    for socket in [&mut silent, &mut stranger] {
        timeout(Duration::from_secs(60), socket.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    }
    assert!(begun.elapsed() > Duration::from_secs(5), "{:?}", begun.elapsed());
    guest.write_all(b"HEAD /v1/stream/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut rest = String::new();
    guest.read_to_string(&mut rest).await.unwrap();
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
    // 320 names fit until a wake lists them once more.
    let at_once = http.send(put(&url), &body(0..320)).await;
    assert_eq!(http.send(put(&url), &body(0..300)).await.status, 201);
    let added = http.send(Request::post(format!("{url}/streams")), &body(300..320)).await;
    for rejected in [at_once, added] {
        assert!(rejected.status == 409 && rejected.body.contains("the limit is 966656"), "{rejected:?}");
    }
}

/// A refusal that waiting cannot change is told at once, and with a status that no client repeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_without_the_rules_that_it_needs_says_so() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", Validity::default()).unwrap();
    let gateway = Gateway::start_with(&cluster, &["--context", context.to_str().unwrap()]);
    let (http, url) = (Http::new(), format!("{}/v1/stream/a", gateway.url));
    let refused = http.send(put(&url), "").await;
    assert_eq!(refused.status, 424, "{refused:?}");
    assert!(refused.body.contains("sequor access grant gateway 'write stream:a'"), "{refused:?}");
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    client.allow("gateway", &["write stream:*".parse().unwrap()]).await.unwrap();
    assert_eq!(http.send(put(&url), "").await.status, 201);
    cluster.stop().await.unwrap();
}

#[test]
fn others_cannot_reach_a_gateway_without_tls_and_tokens() {
    let refused =
        Command::new(env!("CARGO_BIN_EXE_sequor-gateway")).args(["--listen", "0.0.0.0:0"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--bearer-tokens"));
}

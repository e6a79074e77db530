//! Authentication, and rejection of malformed or oversized requests.

use std::time::{Duration, Instant};

use axum::http::Request;
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::Client;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::gateway::{
    access_control::start_with_tokens,
    gateway_harness::{Gateway, Http, create_topic, post},
};

#[test]
async fn invalid_requests_get_the_right_status_and_a_message() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log/a", gateway.url);
    create_topic(&cluster, "a").await;

    let json =
        |method: &str| Request::builder().method(method).uri(&url).header("content-type", "application/json");
    let large = format!("\"{}\"", "x".repeat(768 << 10));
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
        (json("PUT"), "", 405),
        (json("DELETE"), "", 405),
        (Request::post(&url), "1", 400),
        (Request::post(&url).header("content-type", "text/plain"), "1", 409),
        (json("POST").header("producer-id", "shop"), "1", 400),
        (json("POST").header("if-match", "*"), "1", 400),
        (json("POST").header("stream-closed", "true"), "1", 400),
        (json("POST").header("stream-seq", "1"), "1", 400),
        (json("POST").header("stream-ttl", "60"), "1", 400),
        (json("POST").header("stream-expires-at", "2500-01-01T00:00:00Z"), "1", 400),
        (json("POST").header("stream-forked-from", "/v1/log/b"), "1", 400),
        (Request::get(format!("{url}?live=sse")), "", 400),
        (Request::get(format!("{url}?offset=7")), "", 400),
    ];

    for (request, body, status) in requests {
        let description = format!("{request:.200?}");
        let response = http.send(request, body).await;
        assert_eq!(response.status, status, "{description}");
        assert!(response.body.trim_end().len() > 20, "the response has no error message: {response:?}");
    }

    assert!(http.read_messages(&url).await.is_empty());
    cluster.stop().await.unwrap();
}

#[test]
async fn requests_without_a_valid_bearer_token_are_rejected() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, client) = start_with_tokens(&cluster, "shop 0123456789abcdef0123\n", &[]).await;
    let url = format!("{}/v1/log/a", gateway.url);
    client.acls().grant("shop", &["append topic:a".parse().unwrap()]).await.unwrap();
    assert_eq!(http.send(post(&url), "1").await.status, 401);
    let wrong = post(&url).header("authorization", "Bearer 0123456789abcdef0124");
    assert_eq!(http.send(wrong, "").await.status, 401);
    let right = post(&url).header("authorization", "Bearer 0123456789abcdef0123");
    let written = http.send(right, "1").await;
    assert_eq!(written.status, 204);
    // A browser that displays a record must not run scripts from it.
    assert!(written.header("content-security-policy").unwrap().ends_with("sandbox"));

    // A CORS preflight request carries no token.
    assert_eq!(http.send(Request::options(&url), "").await.status, 204);
    cluster.stop().await.unwrap();
}

/// The gateway soon closes unauthenticated connections, to free capacity. An authenticated connection may stay idle.
#[test]
async fn unauthenticated_connections_are_closed_after_a_timeout() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, _, admin) = start_with_tokens(&cluster, "shop 0123456789abcdef0123\n", &[]).await;
    admin.acls().grant("shop", &["read topic:a".parse().unwrap()]).await.unwrap();
    let address = gateway.url.strip_prefix("http://").unwrap();
    let started = Instant::now();
    let connect = async |token: &str| {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request = format!("GET /v1/log/a HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\r\n");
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
        .write_all(b"HEAD /v1/log/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut rest = String::new();
    authenticated.read_to_string(&mut rest).await.unwrap();
    assert!(rest.contains("HTTP/1.1 401"), "{rest}");
    cluster.stop().await.unwrap();
}

/// A permanent rejection is returned immediately, with a status that clients do not retry.
#[test]
async fn gateway_reports_its_own_missing_acl_rule() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let gateway = Gateway::start_with_args(&cluster, &["--context", context.to_str().unwrap()]);
    let http = Http::new();
    let url = format!("{}/v1/log", gateway.url);
    let rejected = http.send(post(&url), "1").await;
    assert_eq!(rejected.status, 424, "{rejected:?}");
    assert!(rejected.body.contains("gateway has no ACL rules"), "{rejected:?}");

    let client = Client::connect(&cluster.client_config()).await.unwrap();
    client.acls().grant("gateway", &["append log".parse().unwrap()]).await.unwrap();
    assert_eq!(http.send(post(&url), "1").await.status, 204);
    cluster.stop().await.unwrap();
}

#[test]
fn listening_on_a_public_address_requires_tls_and_tokens() {
    let rejected = crate::cluster::subcommand("gateway").args(["--listen", "0.0.0.0:0"]).output().unwrap();
    assert_eq!(rejected.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("--bearer-tokens"));
}

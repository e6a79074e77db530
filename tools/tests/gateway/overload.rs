//! A frozen or flooded gateway does not affect other gateways or the brokers.

use std::{collections::BTreeMap, time::Duration};

use axum::http::Request;
use futures_util::{StreamExt as _, stream};
use rustix::process::Signal;
use sequor_broker::testing::Cluster;
use sequor_client::protocol::BrokerId;
use sequor_test_support::require_open_files;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::gateway::gateway_harness::{Gateway, Http, producer_append, read_until};

/// Timeout for an expected event.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of connections in a flood.
const CONNECTIONS: usize = 10_000;
/// Open-file limit of the flooded gateway.
const FILES: usize = 4096;

/// Returns each broker's term and leader. An election would change the result.
fn leadership(cluster: &Cluster) -> BTreeMap<BrokerId, (u64, Option<BrokerId>)> {
    let seen = |id| cluster.status(id).map(|status| (id, (status.term, status.leader)));
    cluster.brokers().into_iter().filter_map(seen).collect()
}

#[test]
async fn frozen_gateway_blocks_no_other_and_resumes_correctly() {
    let cluster = Cluster::start(3).await.unwrap();
    let frozen = Gateway::start(&cluster);
    let other = Gateway::start(&cluster);
    let url = |gateway: &Gateway| format!("{}/v1/log/orders", gateway.url);
    let http = Http::new();
    let frozen_url = url(&frozen);
    let url = url(&other);
    assert_eq!(http.send(producer_append(&frozen_url, "a", 0, 0), "0").await.status, 200);
    let live = http.send_streaming(Request::get(format!("{frozen_url}?offset=-1&live=sse")), "").await;
    let mut reader = live.unwrap().into_body();
    read_until(&mut reader, "upToDate").await;
    let before = leadership(&cluster);

    frozen.signal(Signal::STOP);
    let held = {
        let http = http.clone();
        let url = frozen_url.clone();
        tokio::spawn(async move { http.send(producer_append(&url, "a", 0, 1), "1").await })
    };
    // Write more data than the brokers buffer for a stalled reader.
    let large = format!("\"{}\"", "x".repeat(64 << 10));
    for number in 0..100 {
        assert_eq!(http.send(producer_append(&url, "b", 0, number), &large).await.status, 200);
    }
    // A proxy would retry the request on the other gateway.
    assert_eq!(http.send(producer_append(&url, "a", 0, 1), "1").await.status, 200);
    assert_eq!(http.read_messages(&url).await.len(), 102);
    assert_eq!(leadership(&cluster), before, "no election must have happened");

    frozen.signal(Signal::CONT);
    assert_eq!(held.await.unwrap().status, 204, "the write was already stored through the other gateway");
    assert_eq!(http.send(producer_append(&frozen_url, "a", 0, 2), "\"end\"").await.status, 200);
    assert_eq!(read_until(&mut reader, "\"end\"").await.matches(&large).count(), 100);
    assert_eq!(http.read_messages(&frozen_url).await.len(), 103);
    cluster.stop().await.unwrap();
}

/// Sends the start of a request that never completes, and leaves the connection open.
async fn open_stalled_connection(address: &str, number: usize) -> Option<TcpStream> {
    let mut socket = TcpStream::connect(address).await.ok()?;
    let begin = match number % 4 {
        0 => String::new(),
        1 => format!("GET /v1/log/a HTTP/1.1\r\nhost: localhost\r\nx: {}", "x".repeat(1000)),
        2 => post(1 << 20),
        _ => post(1 << 40),
    };
    socket.write_all(begin.as_bytes()).await.ok()?;
    Some(socket)
}

fn post(length: u64) -> String {
    format!(
        "POST /v1/log/a HTTP/1.1\r\nhost: localhost\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\r\nx"
    )
}

/// Sends a raw request and returns the gateway's raw response.
async fn raw_exchange(address: &str, request: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    // The gateway may stop reading before the request is complete.
    let _cut = socket.write_all(request.as_bytes()).await;
    let mut response = Vec::new();
    let _reset = socket.read_to_end(&mut response).await;
    String::from_utf8(response).unwrap()
}

#[test]
async fn flooded_gateway_rejects_connections_while_others_keep_serving() {
    require_open_files(CONNECTIONS);
    let cluster = Cluster::start(3).await.unwrap();
    let flooded = Gateway::start_with_file_limit(&cluster, FILES, &[]);
    let other = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log/a", other.url);
    let address = flooded.url.strip_prefix("http://").unwrap();
    let too_long = format!("GET / HTTP/1.1\r\nhost: localhost\r\nx: {}", "x".repeat(100 << 10));
    assert!(raw_exchange(address, &too_long).await.starts_with("HTTP/1.1 431 "));
    let before = leadership(&cluster);

    let flood = stream::iter(0..CONNECTIONS)
        .map(|number| open_stalled_connection(address, number))
        .buffer_unordered(256);
    let flood: Vec<_> = flood.filter_map(std::future::ready).collect().await;
    assert!(flood.len() > FILES, "{} connections are too few for a flood", flood.len());
    let full = async {
        // Retry, because a rejected connection may be closed before its response can be read.
        while !raw_exchange(address, "GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .await
            .contains("too many connections: its limit is 3840")
        {}
    };
    timeout(TIMEOUT, full).await.expect("the gateway reports its connection limit");
    for number in 0..100 {
        assert_eq!(http.send(producer_append(&url, "b", 0, number), "1").await.status, 200);
    }
    assert_eq!(http.read_messages(&url).await.len(), 100);
    assert_eq!(leadership(&cluster), before, "no election must have happened");

    drop(flood);
    // The gateway accepts connections again as soon as it notices that the old ones are closed.
    let url = format!("{}/v1/log/a", flooded.url);
    let served = async {
        while http.try_send(producer_append(&url, "b", 0, 100), "1").await.is_none_or(|it| it.status == 503) {
        }
    };
    timeout(TIMEOUT, served).await.expect("the gateway serves requests again");
    assert_eq!(http.read_messages(&url).await.len(), 101);
    cluster.stop().await.unwrap();
}

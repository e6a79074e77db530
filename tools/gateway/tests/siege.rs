//! A gateway that is frozen or flooded harms no other gateway, and no broker.

use std::{collections::BTreeMap, time::Duration};

use axum::http::Request;
use futures_util::{StreamExt as _, stream};
use rustix::process::Signal;
use sequor_broker::testing::Cluster;
use sequor_client::protocol::BrokerId;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::gateway::{Gateway, Http, numbered, until};

/// Longest wait for what has to come.
const PATIENCE: Duration = Duration::from_secs(30);
/// Connections of a flood. Count.
const CONNECTIONS: usize = 10_000;
/// Files that the flooded gateway may have open. Count.
const FILES: usize = 4096;

/// Who leads, as each broker sees it, and in which term. An election would change it.
fn order(cluster: &Cluster) -> BTreeMap<BrokerId, (u64, Option<BrokerId>)> {
    let seen = |id| cluster.status(id).map(|status| (id, (status.term, status.leader)));
    cluster.brokers().into_iter().filter_map(seen).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_gateway_holds_up_nobody_and_goes_on_where_it_was() {
    let cluster = Cluster::start(3).await.unwrap();
    let (frozen, other) = (Gateway::start(&cluster), Gateway::start(&cluster));
    let url = |gateway: &Gateway| format!("{}/v1/stream/orders", gateway.url);
    let (http, frozen_url, url) = (Http::new(), url(&frozen), url(&other));
    http.create(&frozen_url).await;
    assert_eq!(http.send(numbered(&frozen_url, "a", 0, 0), "0").await.status, 200);
    let live = http.open(Request::get(format!("{frozen_url}?offset=-1&live=sse")), "").await;
    let mut reader = live.unwrap().into_body();
    until(&mut reader, "upToDate").await;
    let before = order(&cluster);

    frozen.signal(Signal::STOP);
    let held = {
        let (http, url) = (http.clone(), frozen_url.clone());
        tokio::spawn(async move { http.send(numbered(&url, "a", 0, 1), "1").await })
    };
    // More than the brokers keep for a reader who does not read.
    let large = format!("\"{}\"", "x".repeat(64 << 10));
    for number in 0..100 {
        assert_eq!(http.send(numbered(&url, "b", 0, number), &large).await.status, 200);
    }
    // Its proxy sends the request to the other one, too.
    assert_eq!(http.send(numbered(&url, "a", 0, 1), "1").await.status, 200);
    assert_eq!(http.read(&url).await.len(), 102);
    assert_eq!(order(&cluster), before, "no broker has noticed anything");

    frozen.signal(Signal::CONT);
    assert_eq!(held.await.unwrap().status, 204, "it was stored through the other one");
    assert_eq!(http.send(numbered(&frozen_url, "a", 0, 2), "\"end\"").await.status, 200);
    assert_eq!(until(&mut reader, "\"end\"").await.matches(&large).count(), 100);
    assert_eq!(http.read(&frozen_url).await.len(), 103);
    cluster.stop().await.unwrap();
}

/// Sends the beginning of something endless, and leaves the connection open.
async fn besiege(address: &str, number: usize) -> Option<TcpStream> {
    let mut socket = TcpStream::connect(address).await.ok()?;
    let begin = match number % 4 {
        0 => String::new(),
        1 => format!("GET /v1/stream/a HTTP/1.1\r\nhost: localhost\r\nx: {}", "x".repeat(1000)),
        2 => post(1 << 20),
        _ => post(1 << 40),
    };
    socket.write_all(begin.as_bytes()).await.ok()?;
    Some(socket)
}

fn post(length: u64) -> String {
    format!(
        "POST /v1/stream/a HTTP/1.1\r\nhost: localhost\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\r\nx"
    )
}

/// What the gateway says to somebody who sends this.
async fn answer(address: &str, request: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    // It may stop reading in the middle.
    let _cut = socket.write_all(request.as_bytes()).await;
    let mut answer = Vec::new();
    let _reset = socket.read_to_end(&mut answer).await;
    String::from_utf8(answer).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flooded_gateway_says_no_and_others_serve_on() {
    let cluster = Cluster::start(3).await.unwrap();
    let (flooded, other) = (Gateway::start_with_files(&cluster, FILES), Gateway::start(&cluster));
    let (http, url) = (Http::new(), format!("{}/v1/stream/a", other.url));
    http.create(&url).await;
    let address = flooded.url.strip_prefix("http://").unwrap();
    let too_long = format!("GET / HTTP/1.1\r\nhost: localhost\r\nx: {}", "x".repeat(100 << 10));
    assert!(answer(address, &too_long).await.starts_with("HTTP/1.1 431 "));
    let before = order(&cluster);

    let flood = stream::iter(0..CONNECTIONS).map(|number| besiege(address, number)).buffer_unordered(256);
    let flood: Vec<_> = flood.filter_map(std::future::ready).collect().await;
    assert!(flood.len() > FILES, "{} connections are no flood", flood.len());
    let full = async {
        // Not everybody has the time to read why it is cut off.
        while !answer(address, "GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .await
            .contains("too many connections: its limit is 3840")
        {}
    };
    timeout(PATIENCE, full).await.expect("it says that it is full");
    for number in 0..100 {
        assert_eq!(http.send(numbered(&url, "b", 0, number), "1").await.status, 200);
    }
    assert_eq!(http.read(&url).await.len(), 100);
    assert_eq!(order(&cluster), before, "no broker has noticed anything");

    drop(flood);
    // Its places are free again as soon as it has heard of it.
    let url = format!("{}/v1/stream/a", flooded.url);
    let served = async {
        while http.try_send(numbered(&url, "b", 0, 100), "1").await.is_none_or(|it| it.status == 503) {}
    };
    timeout(PATIENCE, served).await.expect("it serves again");
    assert_eq!(http.read(&url).await.len(), 101);
    cluster.stop().await.unwrap();
}

//! Live readers, and the deletion and expiry of streams.

use std::time::Duration;

use axum::http::Request;
use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use sequor_broker::testing::Cluster;
use tokio::time::timeout;

use crate::gateway_harness::{Gateway, Http, producer_append, put, read_until};

/// Timeout for an event.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_readers_get_each_message_once_from_any_gateway() {
    let cluster = Cluster::start(1).await.unwrap();
    let (writing, reading) = (Gateway::start(&cluster), Gateway::start(&cluster));
    let http = Http::new();
    let (write, read) =
        (format!("{}/v1/stream/chat", writing.url), format!("{}/v1/stream/chat", reading.url));
    http.create(&write).await;
    let open = || http.open(Request::get(format!("{read}?offset=-1&live=sse")), "");
    let mut readers: Vec<_> =
        join_all((0..20).map(|_| open())).await.into_iter().map(|one| one.unwrap().into_body()).collect();
    for reader in &mut readers {
        read_until(reader, "upToDate").await;
    }
    for number in 0..10 {
        http.send(producer_append(&write, "p", 0, number), &format!("\"message {number}\"")).await;
    }
    for reader in &mut readers {
        let all = read_until(reader, "message 9").await;
        for number in 0..10 {
            assert_eq!(all.matches(&format!("message {number}\"")).count(), 1, "{all}");
        }
    }
    // Deleting a stream ends the responses of its live readers.
    assert_eq!(http.send(Request::delete(&write), "").await.status, 204);
    for mut reader in readers {
        while let Some(frame) = timeout(TIMEOUT, reader.frame()).await.expect("the events end") {
            frame.unwrap();
        }
    }
    assert_eq!(http.send(Request::get(format!("{read}?offset=-1&live=sse")), "").await.status, 404);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreated_stream_is_distinct_from_the_deleted_one() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateways = [Gateway::start(&cluster), Gateway::start(&cluster)];
    let urls: Vec<_> = gateways.iter().map(|gateway| format!("{}/v1/stream/a", gateway.url)).collect();
    let http = Http::new();
    http.create(&urls[0]).await;
    // Both gateways have written to the old stream and have cached its end.
    let old = http.send(producer_append(&urls[0], "p", 0, 0), r#""old""#).await;
    http.send(producer_append(&urls[1], "p", 0, 1), r#""old, too""#).await;
    assert_eq!(http.send(Request::delete(&urls[0]), "").await.status, 204);
    assert_eq!(http.send(producer_append(&urls[1], "p", 0, 2), "1").await.status, 404);
    http.create(&urls[0]).await;
    assert_eq!(http.send(producer_append(&urls[1], "p", 0, 0), r#""new""#).await.status, 200);
    assert_eq!(http.read(&urls[0]).await, ["new"]);
    let offset = old.header("stream-next-offset").unwrap();
    assert_eq!(http.send(Request::get(format!("{}?offset={offset}", urls[0])), "").await.status, 410);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_and_expired_streams_leave_no_keys() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let (http, url) = (Http::new(), format!("{}/v1/stream", gateway.url));
    http.create(&format!("{url}/a")).await;
    for number in 0..200 {
        http.send(producer_append(&format!("{url}/a"), "p", 0, number), "1").await;
    }
    let fork = put(&format!("{url}/b")).header("stream-forked-from", "/v1/stream/a");
    assert_eq!(http.send(fork, "").await.status, 201);
    let brief = put(&format!("{url}/brief")).header("stream-ttl", "1");
    assert_eq!(http.send(brief, "for a moment").await.status, 201);
    for name in ["a", "b"] {
        assert_eq!(http.send(Request::delete(format!("{url}/{name}")), "").await.status, 204);
    }
    let is_gone = async {
        while http.send(Request::head(format!("{url}/brief")), "").await.status != 404 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, is_gone).await.expect("the stream expires");
    let client = sequor_client::Client::connect(&cluster.client_config()).await.unwrap();
    let query = sequor_client::RangeQuery::new(sequor_client::KeyRange::prefix("streams/")).keys_only();
    let count_keys = client.kv().all(query).await.unwrap().page.items;
    assert!(count_keys.is_empty(), "{count_keys:?}");
    cluster.stop().await.unwrap();
}

/// Expired streams are removed in the background, even if no gateway was running when they expired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_streams_are_removed_without_being_accessed() {
    let cluster = Cluster::start(1).await.unwrap();
    let client = sequor_client::Client::connect(&cluster.client_config()).await.unwrap();
    let count_keys = async |prefix: &str| {
        let query =
            sequor_client::RangeQuery::new(sequor_client::KeyRange::prefix(prefix.to_owned())).keys_only();
        client.kv().all(query).await.unwrap().page.items.len()
    };
    let until_none = async |prefix: &str| {
        let none = async {
            while count_keys(prefix).await > 0 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, none).await.expect("the keys are deleted");
    };
    let create = async |gateway: &Gateway, names: [&str; 2]| {
        for name in names {
            let brief = put(&format!("{}/v1/stream/{name}", gateway.url)).header("stream-ttl", "1");
            assert_eq!(Http::new().send(brief, "for a moment").await.status, 201);
        }
    };
    let mut gateway = Gateway::start(&cluster);
    create(&gateway, ["a", "b"]).await;
    gateway.kill();
    until_none("streams/ends/").await;
    assert_eq!(count_keys("streams/about/").await, 2, "no gateway has cleaned up yet");

    let gateway = Gateway::start(&cluster);
    create(&gateway, ["c", "d"]).await;
    until_none("streams/").await;
    cluster.stop().await.unwrap();
}

/// The official producers batch messages up to 1 MiB, which exceeds the size limit of one transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_larger_than_a_transaction_is_stored_completely() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let (http, url) = (Http::new(), format!("{}/v1/stream/a", gateway.url));
    http.create(&url).await;
    let mut reader =
        http.open(Request::get(format!("{url}?offset=-1&live=sse")), "").await.unwrap().into_body();
    read_until(&mut reader, "upToDate").await;
    let messages: Vec<String> = (0..3000).map(|number| format!("{number} {}", "x".repeat(1000))).collect();
    let body = serde_json::to_string(&messages).unwrap();
    assert_eq!(http.send(producer_append(&url, "p", 0, 0), &body).await.status, 200);
    assert_eq!(http.send(producer_append(&url, "p", 0, 0), &body).await.status, 204);
    assert_eq!(http.send(producer_append(&url, "p", 0, 1), r#""end""#).await.status, 200);
    let read = http.read(&url).await;
    assert!(read.len() == 3001 && read[..3000] == messages[..] && read[3000] == "end");
    assert!(read_until(&mut reader, "\"end\"").await.contains(&messages[2999]));
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_can_be_written_and_read_like_a_stream() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let (http, url) = (Http::new(), format!("{}/v1/log", gateway.url));
    let client = sequor_client::Client::connect(&cluster.client_config()).await.unwrap();
    client.append_once("lines", ["a line", r#"{"id": 1}"#].map(sequor_client::Record::new)).await.unwrap();
    let mut reader =
        http.open(Request::get(format!("{url}?offset=-1&live=sse")), "").await.unwrap().into_body();
    read_until(&mut reader, "upToDate").await;
    for number in 0..150 {
        let stored = http.send(producer_append(&url, "shop", 0, number), &format!("[{number}, \"x\"]")).await;
        assert_eq!(stored.status, 200, "{stored:?}");
        let next = format!("{:016}_", 4 + 2 * number);
        assert!(stored.header("stream-next-offset").unwrap().starts_with(&next), "{stored:?}");
    }
    assert_eq!(http.send(producer_append(&url, "shop", 0, 134), "[134, \"x\"]").await.status, 204);
    let too_old = http.send(producer_append(&url, "shop", 0, 133), "[133, \"x\"]").await;
    assert_eq!((too_old.status.as_u16(), too_old.header("producer-expected-seq")), (409, Some("150")));
    assert_eq!(http.send(producer_append(&url, "shop", 0, 140), "4").await.status, 403);
    let read = http.read(&url).await;
    assert_eq!(read.len(), 302);
    assert_eq!(read[..4], ["a line".into(), serde_json::json!({"id": 1}), 0.into(), "x".into()]);
    read_until(&mut reader, "[149,\"x\"]").await;
    let mut tail = client.tail(sequor_client::protocol::Offset(2)).await.unwrap();
    assert_eq!(tail.recv().await.unwrap().value.unwrap(), "0");
    assert_eq!(http.send(Request::delete(&url), "").await.status, 405);
    cluster.stop().await.unwrap();
}

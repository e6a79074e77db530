//! Streams after a restore from a backup: which data survives, and which responses readers of the old cluster get.

use std::{fs, net::UdpSocket, time::Duration};

use axum::http::Request;
use sequor_broker::{
    setup::{BackupFile, CertificateValidity, ClusterDir},
    testing::Cluster,
};
use sequor_client::{Address, Client};
use tokio::time::{sleep, timeout};

use crate::gateway_harness::{Gateway, Http, HttpResponse, producer_append, put};

/// Timeout for a stream to expire.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Restores a backup into a new cluster in the directory `dir`, and starts it.
async fn restore(backup: &[u8], dir: &std::path::Path) -> Cluster {
    let file = dir.with_extension("backup");
    fs::write(&file, backup).unwrap();
    // Find a free port. The socket is closed immediately, so the cluster can bind the port.
    let free = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let address: Address = free.to_string().parse().unwrap();
    let backup = BackupFile::open(&file).unwrap();
    let source = backup.restore_source().unwrap();
    ClusterDir::restore(dir, &[address], CertificateValidity::default(), source, None, |_, _| {}).unwrap();
    Cluster::builder().data(dir).start().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_keeps_all_streams_and_rejects_offsets_from_after_the_backup() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http) = (Gateway::start(&cluster), Http::new());
    let path = |name: &str| format!("/v1/stream/{name}");
    let (log, plain) = (format!("{}/v1/log", gateway.url), gateway.url.clone() + &path("plain"));
    let next = |response: &HttpResponse| response.header("stream-next-offset").unwrap().to_owned();
    let in_a_second = jiff::Timestamp::now() + Duration::from_secs(1);
    for (name, header, value) in [
        ("plain", "stream-closed", "false"),
        ("month", "stream-ttl", "2592000"),
        ("far", "stream-expires-at", "2500-01-01T00:00:00Z"),
        ("brief", "stream-expires-at", &in_a_second.to_string()),
    ] {
        let create = put(&(gateway.url.clone() + &path(name))).header("content-type", "application/json");
        assert_eq!(http.send(create.header(header, value), r#"["a","b"]"#).await.status, 201);
    }
    http.send(producer_append(&log, "shop", 0, 0), r#""old""#).await;
    let subscription = path("__ds/subscriptions/all");
    let wanted = r#"{"type": "pull-wake", "streams": ["plain"], "wake_stream": "wakes"}"#;
    let subscribe = put(&(gateway.url.clone() + &subscription)).header("content-type", "application/json");
    assert_eq!(http.send(subscribe, wanted).await.status, 201);
    let in_backup = next(&http.send(Request::get(&plain), "").await);
    let backup = {
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let (mut backup, mut bytes) = (client.backup().await.unwrap(), Vec::new());
        while let Some(chunk) = backup.next().await.unwrap() {
            bytes.extend_from_slice(&chunk);
        }
        bytes
    };

    // The old cluster accepts more writes after the backup.
    http.send(producer_append(&plain, "shop", 0, 0), r#"["c","d"]"#).await;
    http.send(producer_append(&log, "shop", 0, 1), r#""c""#).await;
    let old = http.send(Request::get(&plain), "").await;
    let old_log = http.send(Request::get(&log), "").await;
    let has_expired = async {
        while http.send(Request::head(gateway.url.clone() + &path("brief")), "").await.status != 404 {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, has_expired).await.expect("the stream expires");
    drop(gateway);
    cluster.stop().await.unwrap();

    let temp_dir = tempfile::tempdir().unwrap();
    let cluster = restore(&backup, &temp_dir.path().join("made")).await;
    let gateways = [Gateway::start(&cluster), Gateway::start(&cluster)];
    let urls = gateways.each_ref().map(|gateway| gateway.url.clone());
    for name in ["plain", "month", "far"] {
        assert_eq!(http.read(&(urls[0].clone() + &path(name))).await, ["a", "b"], "{name}");
    }
    let month = http.send(Request::head(urls[1].clone() + &path("month")), "").await;
    assert_eq!(month.header("stream-ttl"), Some("2592000"));
    assert_eq!(http.send(Request::get(urls[0].clone() + &path("brief")), "").await.status, 404);
    // The subscription has no pending messages.
    let claim = Request::post(urls[0].clone() + &subscription + "/claim");
    let claim = http.send(claim.header("content-type", "application/json"), r#"{"worker": "w"}"#).await;
    assert!(claim.body.contains("NO_PENDING_WORK"), "{claim:?}");

    // Write as many messages as the old cluster has, but with different contents.
    let (plain, log) = (urls[0].clone() + &path("plain"), urls[0].clone() + "/v1/log");
    http.send(producer_append(&plain, "shop", 0, 0), r#"["C","D"]"#).await;
    http.send(producer_append(&log, "shop", 0, 1), r#""C""#).await;
    for url in &urls {
        let from = |offset: &str| Request::get(format!("{url}{}?offset={offset}", path("plain")));
        assert_eq!(
            http.send(from(&in_backup), "").await.body,
            r#"["C","D"]"#,
            "a reader resumes from an offset within the backup"
        );
        let rejected = http.send(from(&next(&old)), "").await;
        assert!(rejected.status == 410 && rejected.body.contains(&in_backup), "{rejected:?}");
    }
    for (url, old) in [(&plain, &old), (&log, &old_log)] {
        let cached = Request::get(url).header("if-none-match", old.header("etag").unwrap());
        assert_eq!(http.send(cached, "").await.status, 200, "{url}: the cached messages are stale");
    }
    cluster.stop().await.unwrap();
}

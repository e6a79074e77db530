//! Topics after a restore from a backup: which records survive, and which responses readers of the old cluster get.

use std::net::UdpSocket;

use axum::http::Request;
use sequor_broker::{
    setup::{CertificateValidity, ClusterDir, RestoreInput, RestoreOptions},
    testing::Cluster,
};
use sequor_client::{Address, Client};

use crate::gateway::gateway_harness::{Gateway, Http, producer_append};

pub(crate) async fn take_backup(cluster: &Cluster) -> Vec<u8> {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let mut backup = client.cluster().backup().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await.unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

/// Restores a backup into a new cluster in the directory `dir`, and starts it.
pub(crate) async fn restore(backup: &[u8], dir: &std::path::Path) -> Cluster {
    // Find a free port. The socket is closed immediately, so the cluster can bind the port.
    let free = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let address: Address = free.to_string().parse().unwrap();
    let input = RestoreInput::read_backup(backup, dir).unwrap();
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let options = RestoreOptions { until: None, kept_namespaces: Vec::new(), now_ms };
    ClusterDir::restore(dir, &[address], CertificateValidity::default(), input, &options).unwrap();
    Cluster::builder().data_dir(dir).start().await.unwrap()
}

#[test]
async fn restore_keeps_topics_and_producers_and_rejects_offsets_of_the_old_cluster() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let urls = |gateway: &Gateway| ["log", "log/orders"].map(|path| format!("{}/v1/{path}", gateway.url));
    let [log, topic] = urls(&gateway);
    http.send(producer_append(&topic, "shop", 0, 0), r#""kept""#).await;
    let backup = take_backup(&cluster).await;

    // The old cluster accepts more writes after the backup.
    http.send(producer_append(&topic, "shop", 0, 1), r#""lost""#).await;
    let old_reads = [http.send(Request::get(log), "").await, http.send(Request::get(topic), "").await];
    drop(gateway);
    cluster.stop().await.unwrap();

    let temp_dir = tempfile::tempdir().unwrap();
    let cluster = restore(&backup, &temp_dir.path().join("made")).await;
    let gateway = Gateway::start(&cluster);
    let [log, topic] = urls(&gateway);
    assert_eq!(http.send(producer_append(&topic, "shop", 0, 1), r#""new""#).await.status, 200);

    for (url, old) in [log, topic].iter().zip(old_reads) {
        let resume = format!("{url}?offset={}", old.header("stream-next-offset").unwrap());
        assert_eq!(http.send(Request::get(resume), "").await.status, 410, "{url}");
        let cached = Request::get(url).header("if-none-match", old.header("etag").unwrap());
        assert_eq!(http.send(cached, "").await.body, r#"["kept","new"]"#, "{url}");
    }
    cluster.stop().await.unwrap();
}

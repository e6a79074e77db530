//! Trimming frees disk space, and a broker that was down meanwhile catches up automatically. Uses real sockets and
//! files.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use sequor_broker::{config::PartialConfig, testing::Cluster};
use sequor_client::{
    Client, Record, TailError, TopicRetention,
    core::SubscriptionFailure,
    protocol::{BrokerId, Offset, Rejection},
};
use tokio::time::sleep;

use crate::harness::run_with_timeout;

const VALUE_BYTES: usize = 500_000;

/// Returns the lowest segment id in a data directory.
fn first_segment(data: &Path) -> u64 {
    let files = fs::read_dir(data).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    files.filter_map(|name| name.strip_prefix("segment-")?.parse().ok()).min().unwrap()
}

/// Appends records until these brokers have removed the first segment. Returns the end of the log.
async fn append_until_removed(cluster: &Cluster, client: &Client, brokers: &[BrokerId]) -> Offset {
    let producer = client.producer("p").open().await.unwrap();
    loop {
        for _ in 0..20 {
            producer.append(Record::new(vec![b'x'; VALUE_BYTES])).await.unwrap();
        }
        let end = client.end().await.unwrap().end;
        client.cluster().trim_log(Offset(end.0 - 5)).await.unwrap();
        let data = |id: &BrokerId| cluster.dir().path().join(format!("broker-{id}"));
        if brokers.iter().all(|id| first_segment(&data(id)) > 1) {
            return end;
        }
    }
}

#[test]
fn segments_of_expired_records_are_deleted_without_a_trim_and_other_topics_keep_theirs() {
    run_with_timeout(async {
        let settings = PartialConfig {
            segment_bytes: Some(8 << 20),
            window_bytes: Some(8 << 20),
            ..PartialConfig::default()
        };
        let cluster = Cluster::builder().broker_count(1).config_overrides(settings).start().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client
            .topics()
            .create("busy", TopicRetention::Own { age_ms: None, bytes: Some(1 << 20) })
            .await
            .unwrap();
        let producer = client.producer("p").open().await.unwrap();
        producer.append(Record::new("kept").with_topic("quiet")).await.unwrap();
        while first_segment(&cluster.dir().path().join("broker-1")) < 3 {
            producer.append(Record::new(vec![b'x'; VALUE_BYTES]).with_topic("busy")).await.unwrap();
        }

        let first = client.tail_topic("quiet", 0).await.unwrap().recv().await.unwrap();
        assert_eq!(first.value.as_deref(), Some(&b"kept"[..]));
        cluster.stop().await.unwrap();
    });
}

#[test]
fn trimmed_files_are_deleted_and_a_lagging_broker_gets_a_snapshot() {
    run_with_timeout(async {
        let settings = PartialConfig {
            checkpoint_entries: Some(10),
            segment_bytes: Some(8 << 20),
            ..PartialConfig::default()
        };
        let cluster = Cluster::builder().broker_count(3).config_overrides(settings).start().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.kv().put("mode", "a value that is too long to lie in the state itself").await.unwrap();
        let lagging = BrokerId(3);
        cluster.kill(lagging).await.unwrap();
        let end = append_until_removed(&cluster, &client, &[BrokerId(1), BrokerId(2)]).await;

        let rejected = client.tail(Offset(0)).await.unwrap().recv().await.unwrap_err();
        let TailError::Failed(SubscriptionFailure::Rejected(Rejection::OffsetOutOfRange { first, .. })) =
            rejected
        else {
            panic!("{rejected:?}")
        };
        assert!(client.tail(first).await.unwrap().recv().await.is_ok());

        cluster.restart(lagging).await.unwrap();
        let started = Instant::now();
        while cluster.status(lagging).is_none_or(|status| status.end < end) {
            assert!(started.elapsed() < Duration::from_secs(60), "{:?}", cluster.status(lagging));
            sleep(Duration::from_millis(20)).await;
        }
        // The quorum now needs the broker that was down.
        cluster.kill(BrokerId(1)).await.unwrap();
        client.producer("q").open().await.unwrap().append(Record::new("more")).await.unwrap();
        let mode = client.kv().get("mode").await.unwrap().unwrap();
        assert!(mode.value.unwrap().starts_with(b"a value"));
        cluster.stop().await.unwrap();
    });
}

/// Returns the deleted files in a directory that this process still maps. They occupy the disk.
fn deleted_mappings(dir: &Path) -> usize {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines().filter(|line| line.contains(dir.to_str().unwrap()) && line.ends_with("(deleted)")).count()
}

#[test]
fn deleted_segments_are_closed_although_a_reader_has_stalled_in_them() {
    run_with_timeout(async {
        let settings = PartialConfig { segment_bytes: Some(8 << 20), ..PartialConfig::default() };
        let cluster = Cluster::builder().broker_count(1).config_overrides(settings).start().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        for _ in 0..120 {
            producer.append(Record::new(vec![b'x'; VALUE_BYTES])).await.unwrap();
        }

        let mut stalled = client.tail(Offset(0)).await.unwrap();
        stalled.recv().await.unwrap();
        for _ in 0..40 {
            producer.append(Record::new(vec![b'x'; VALUE_BYTES])).await.unwrap();
        }
        client.cluster().trim_log(Offset(160)).await.unwrap();

        let data = cluster.dir().path().join("broker-1");
        while first_segment(&data) < 9 || deleted_mappings(&data) > 0 {
            sleep(Duration::from_millis(20)).await;
        }
        cluster.stop().await.unwrap();
    });
}

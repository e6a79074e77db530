//! A cluster that trims gives its disk space back, and a broker that was away meanwhile comes back by itself. With real
//! sockets and files.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use sequor_broker::{config::Layer, testing::Cluster};
use sequor_client::{
    Client, Record, TailError,
    core::SubscriptionFailure,
    protocol::{BrokerId, Offset, Refusal},
};
use tokio::time::sleep;

use crate::one_cluster::in_time;

const VALUE_BYTES: usize = 500_000;

/// The lowest id of a segment in a data directory.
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
        client.trim(Offset(end.0 - 5)).await.unwrap();
        let data = |id: &BrokerId| cluster.dir().path().join(format!("broker-{id}"));
        if brokers.iter().all(|id| first_segment(&data(id)) > 1) {
            return end;
        }
    }
}

/// The files of trimmed records stay until there are two newer checkpoints. Here there is none.
#[test]
fn old_records_are_trimmed_by_size_and_by_age_before_their_files_go() {
    in_time(async {
        let settings = Layer { segment_bytes: Some(8 << 20), ..Layer::default() };
        for (settings, left_bytes) in [
            (Layer { keep_bytes: Some(20 << 20), ..settings.clone() }, (20 << 20)..=(34 << 20)),
            (Layer { keep_hours: Some(0), ..settings }, 0..=(10 << 20)),
        ] {
            let cluster = Cluster::builder().brokers(1).settings(settings).start().await.unwrap();
            let client = Client::connect(&cluster.client_config()).await.unwrap();
            let producer = client.producer("p").open().await.unwrap();
            for _ in 0..120 {
                producer.append(Record::new(vec![b'x'; VALUE_BYTES])).await.unwrap();
            }
            loop {
                let end = client.end().await.unwrap();
                let left = (end.end.0 - end.first.0) as usize * VALUE_BYTES;
                if left <= *left_bytes.end() {
                    assert!(left >= *left_bytes.start(), "it keeps less than it has to: {left} bytes");
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            cluster.stop().await.unwrap();
        }
    });
}

#[test]
fn trimmed_files_go_and_a_broker_that_was_away_gets_a_new_log() {
    in_time(async {
        let settings =
            Layer { checkpoint_entries: Some(10), segment_bytes: Some(8 << 20), ..Layer::default() };
        let cluster = Cluster::builder().brokers(3).settings(settings).start().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.kv().put("mode", "a value that is too long to lie in the state itself").await.unwrap();
        client.kv().retain(Duration::ZERO).await.unwrap();
        let away = BrokerId(3);
        cluster.kill(away).await.unwrap();
        let end = append_until_removed(&cluster, &client, &[BrokerId(1), BrokerId(2)]).await;

        let refused = client.tail(Offset(0)).await.unwrap().next().await.unwrap_err();
        let TailError::Failed(SubscriptionFailure::Refused(Refusal::OffsetOutOfRange { first, .. })) =
            refused
        else {
            panic!("{refused:?}")
        };
        assert!(client.tail(first).await.unwrap().next().await.is_ok());

        cluster.restart(away).await.unwrap();
        let begun = Instant::now();
        while cluster.status(away).is_none_or(|status| status.end < end) {
            assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", cluster.status(away));
            sleep(Duration::from_millis(20)).await;
        }
        // Two of three have to agree, and one of them is the one that was away.
        cluster.kill(BrokerId(1)).await.unwrap();
        client.producer("q").open().await.unwrap().append(Record::new("more")).await.unwrap();
        let mode = client.kv().get("mode").await.unwrap().unwrap();
        assert!(mode.value.unwrap().starts_with(b"a value"));
        cluster.stop().await.unwrap();
    });
}

//! A broker that has lost its newest segments lacks entries that it acknowledged. It must fetch them before it votes
//! again.

use std::{
    fs::{self, File},
    path::PathBuf,
    pin::pin,
    time::Duration,
};

use sequor_broker::testing::Cluster;
use sequor_client::{
    Client, Record,
    protocol::{BrokerId, Offset},
};
use tokio::time::timeout;

use crate::{
    corruption_repair::{append_records, assert_records, data_dir, files_with_prefix, record, start},
    harness::run_with_timeout,
};

/// A wait that is long enough for two brokers to elect a leader, if they were allowed to.
const ELECTION_WAIT: Duration = Duration::from_secs(2);

/// Appends records while one broker is down.
pub(crate) async fn append_with_one_broker_down(cluster: &Cluster, from: u64, to: u64) {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let producer = client.producer("p").open().await.unwrap();
    for number in from..to {
        assert_eq!(producer.append(Record::new(record(number))).await.unwrap().first_offset, Offset(number));
    }
}

/// Writes the records from `from` up to `to` to brokers one and two only. Then deletes files of broker two, and checks
/// that it does not start with only broker three.
async fn lose_segments_and_recover(cluster: &Cluster, from: u64, to: u64, lose: impl Fn(Vec<PathBuf>)) {
    let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
    cluster.kill(three).await.unwrap();
    append_with_one_broker_down(cluster, from, to).await;
    cluster.kill(one).await.unwrap();
    cluster.kill(two).await.unwrap();
    lose(files_with_prefix(cluster, two, "segment-"));

    let mut others = pin!(async {
        let (two, three) = tokio::join!(cluster.restart(two), cluster.restart(three));
        two.and(three).unwrap();
    });
    let alone = timeout(ELECTION_WAIT, others.as_mut()).await;
    assert!(alone.is_err(), "broker two started without the only broker that has all records");

    tokio::join!(others, async { cluster.restart(one).await.unwrap() });
    cluster.ready().await.unwrap();
    assert_records(cluster, 0, to).await;
}

/// Returns the segments that contain data.
fn non_empty_segments(mut segments: Vec<PathBuf>) -> Vec<PathBuf> {
    segments.retain(|file| fs::read(file).unwrap()[4096..].iter().any(|byte| *byte > 0));
    segments
}

async fn assert_counts_for_quorum(cluster: &Cluster, broker: BrokerId, end: u64) {
    let other = cluster.brokers().into_iter().find(|id| *id != broker).unwrap();
    cluster.kill(other).await.unwrap();
    append_with_one_broker_down(cluster, end, end + 1).await;
    cluster.restart(other).await.unwrap();
    cluster.ready().await.unwrap();
    assert_records(cluster, 0, end + 1).await;
}

#[test]
fn broker_that_lost_its_newest_segments_cannot_cause_data_loss() {
    run_with_timeout(async {
        let cluster = start().await;
        append_records(&cluster, 0, 20).await;
        let two = cluster.brokers()[1];
        let vote = data_dir(&cluster, two).join("vote");
        let remove = |files: &[PathBuf]| files.iter().for_each(|file| fs::remove_file(file).unwrap());

        // Delete only the segments with data, and keep the preallocated ones.
        lose_segments_and_recover(&cluster, 20, 24, |segments| remove(&non_empty_segments(segments))).await;
        lose_segments_and_recover(&cluster, 24, 28, |segments| {
            remove(&non_empty_segments(segments).split_off(1));
        })
        .await;
        lose_segments_and_recover(&cluster, 28, 40, |segments| remove(&segments[1..])).await;
        lose_segments_and_recover(&cluster, 40, 45, |segments| remove(&segments)).await;
        lose_segments_and_recover(&cluster, 45, 50, |segments| {
            remove(&segments);
            fs::remove_file(&vote).unwrap();
        })
        .await;

        // Only the vote file records which segment was the newest.
        lose_segments_and_recover(&cluster, 50, 60, |segments| {
            remove(&segments[1..]);
            fs::remove_file(&vote).unwrap();
        })
        .await;
        assert_counts_for_quorum(&cluster, two, 60).await;
    });
}

#[test]
fn truncated_newest_segment_is_restored_from_peers() {
    run_with_timeout(async {
        let cluster = start().await;
        append_records(&cluster, 0, 20).await;
        let cut = |segments: Vec<PathBuf>, bytes: u64| {
            File::options()
                .write(true)
                .open(non_empty_segments(segments).last().unwrap())
                .unwrap()
                .set_len(bytes)
                .unwrap();
        };
        lose_segments_and_recover(&cluster, 20, 30, |segments| cut(segments, 2 << 20)).await;
        lose_segments_and_recover(&cluster, 30, 40, |segments| cut(segments, 0)).await;
        assert_counts_for_quorum(&cluster, cluster.brokers()[1], 40).await;
    });
}

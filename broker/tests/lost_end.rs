//! A broker whose newest segments are gone has forgotten what it acknowledged. It gets them back before it has a say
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
    damage::{check, data, files, record, start, write},
    one_cluster::in_time,
};

/// Long enough for an election among two brokers, if they held one.
const ELECTION: Duration = Duration::from_secs(2);

/// Appends records while one broker is down.
async fn write_with_two(cluster: &Cluster, from: u64, to: u64) {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let producer = client.producer("p").open().await.unwrap();
    for number in from..to {
        assert_eq!(producer.append(Record::new(record(number))).await.unwrap().first_offset, Offset(number));
    }
}

/// Records from `from` up to `to` are on the first two of three brokers. Then the second one loses files, and starts
/// with the third one alone.
async fn lose(cluster: &Cluster, from: u64, to: u64, lose: impl Fn(Vec<PathBuf>)) {
    let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
    cluster.kill(three).await.unwrap();
    write_with_two(cluster, from, to).await;
    cluster.kill(one).await.unwrap();
    cluster.kill(two).await.unwrap();
    lose(files(cluster, two, "segment-"));
    let mut others = pin!(async {
        let (two, three) = tokio::join!(cluster.restart(two), cluster.restart(three));
        two.and(three).unwrap();
    });
    let alone = timeout(ELECTION, others.as_mut()).await;
    assert!(alone.is_err(), "the second one starts without the only broker that has all records");
    tokio::join!(others, async { cluster.restart(one).await.unwrap() });
    cluster.ready().await.unwrap();
    check(cluster, 0, to).await;
}

/// The segments in which something was written.
fn in_use(mut segments: Vec<PathBuf>) -> Vec<PathBuf> {
    segments.retain(|file| fs::read(file).unwrap()[4096..].iter().any(|byte| *byte > 0));
    segments
}

async fn has_a_say(cluster: &Cluster, broker: BrokerId, end: u64) {
    let other = cluster.brokers().into_iter().find(|id| *id != broker).unwrap();
    cluster.kill(other).await.unwrap();
    write_with_two(cluster, end, end + 1).await;
    cluster.restart(other).await.unwrap();
    cluster.ready().await.unwrap();
    check(cluster, 0, end + 1).await;
}

#[test]
fn without_its_newest_segments_a_broker_does_not_help_to_lose_records() {
    in_time(async {
        let cluster = start().await;
        write(&cluster, 0, 20).await;
        let two = cluster.brokers()[1];
        let vote = data(&cluster, two).join("vote");
        let remove = |files: &[PathBuf]| files.iter().for_each(|file| fs::remove_file(file).unwrap());
        // Those that are ready for use stay.
        lose(&cluster, 20, 24, |segments| remove(&in_use(segments))).await;
        lose(&cluster, 24, 28, |segments| remove(&in_use(segments).split_off(1))).await;
        lose(&cluster, 28, 40, |segments| remove(&segments[1..])).await;
        lose(&cluster, 40, 45, |segments| remove(&segments)).await;
        lose(&cluster, 45, 50, |segments| {
            remove(&segments);
            fs::remove_file(&vote).unwrap();
        })
        .await;
        // Nothing but the vote tells which segment was the newest one.
        lose(&cluster, 50, 60, |segments| {
            remove(&segments[1..]);
            fs::remove_file(&vote).unwrap();
        })
        .await;
        has_a_say(&cluster, two, 60).await;
    });
}

#[test]
fn a_newest_segment_that_was_cut_short_is_filled_again() {
    in_time(async {
        let cluster = start().await;
        write(&cluster, 0, 20).await;
        let cut = |segments: Vec<PathBuf>, bytes: u64| {
            File::options()
                .write(true)
                .open(in_use(segments).last().unwrap())
                .unwrap()
                .set_len(bytes)
                .unwrap();
        };
        lose(&cluster, 20, 30, |segments| cut(segments, 2 << 20)).await;
        lose(&cluster, 30, 40, |segments| cut(segments, 0)).await;
        has_a_say(&cluster, cluster.brokers()[1], 40).await;
    });
}

//! Corrupt files: the brokers repair them from their peers' files, without an operator.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use sequor_broker::{config::PartialConfig, testing::Cluster};
use sequor_client::{
    Client, Record,
    protocol::{BrokerId, BrokerStatus, ChangeMemberRequest, MemberChange, Offset, RecordFilter},
};
use sequor_wal::{CorruptionDetails, disk::read_only::ReadOnlyDisk};
use tokio::time::sleep;

use crate::harness::run_with_timeout;

/// Interval between two inspections of the files.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RECORDS: u64 = 20;
const RECORD_BYTES: usize = 600_000;

pub(crate) fn record(number: u64) -> Vec<u8> {
    vec![b'a' + u8::try_from(number % 26).unwrap(); RECORD_BYTES]
}

/// Starts three brokers that write checkpoints often, and scrub continuously.
pub(crate) async fn start() -> Cluster {
    let settings = PartialConfig {
        segment_bytes: Some(8 << 20),
        checkpoint_entries: Some(5),
        scrub_minutes: Some(0),
        ..PartialConfig::default()
    };
    Cluster::builder().broker_count(3).config_overrides(settings).start().await.unwrap()
}

/// Appends the records from `from` up to `to`, and waits until all brokers have them.
pub(crate) async fn append_records(cluster: &Cluster, from: u64, to: u64) {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let producer = client.producer("p").open().await.unwrap();
    for number in from..to {
        let sent = producer.send(Record::new(record(number))).await.unwrap();
        assert_eq!(sent.await.unwrap().first_offset, Offset(number));
    }

    let all = |status: &BrokerStatus| status.end >= Offset(to);
    let caught_up = cluster
        .wait_until("all to have the log", |statuses| statuses.values().filter(|it| all(it)).count() == 3);
    caught_up.await.unwrap();
}

/// Starts a cluster and writes more than one segment, and checkpoints.
async fn start_with_data() -> Cluster {
    let cluster = start().await;
    cluster.ready().await.unwrap();
    append_records(&cluster, 0, RECORDS).await;
    // The tests change the files, so each broker must have written the records.
    let is_written = |status: &BrokerStatus| status.counters.block_bytes >= RECORDS * RECORD_BYTES as u64;
    cluster.wait_until("all to write the log", |statuses| statuses.values().all(is_written)).await.unwrap();
    cluster
}

/// Asserts that a reader gets exactly the records from `from` up to `to`.
pub(crate) async fn assert_records(cluster: &Cluster, from: u64, to: u64) {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let mut tail = client.tail(Offset(from)).await.unwrap();
    for number in from..to {
        assert_eq!(tail.recv().await.unwrap().value.unwrap(), record(number), "record {number}");
    }
}

pub(crate) fn data_dir(cluster: &Cluster, broker: BrokerId) -> PathBuf {
    cluster.dir().path().join(format!("broker-{broker}"))
}

pub(crate) fn segment_path(cluster: &Cluster, broker: BrokerId, id: u64) -> PathBuf {
    data_dir(cluster, broker).join(format!("segment-{id:020}"))
}

/// Returns the files of a broker whose names start with `prefix`.
pub(crate) fn files_with_prefix(cluster: &Cluster, broker: BrokerId, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir(cluster, broker)).unwrap().map(|entry| entry.unwrap());
    let named =
        entries.filter(|entry| entry.file_name().to_str().is_some_and(|name| name.starts_with(prefix)));
    let mut files: Vec<_> = named.map(|entry| entry.path()).collect();
    files.sort();
    files
}

fn flip_bits(file: &Path, byte: usize, bits: u8) {
    flip_bits_in_file(&File::options().read(true).write(true).open(file).unwrap(), byte, bits);
}

pub(crate) fn flip_bits_in_file(file: &File, byte: usize, bits: u8) {
    let mut content = [0];
    file.read_exact_at(&mut content, byte as u64).unwrap();
    file.write_all_at(&[content[0] ^ bits], byte as u64).unwrap();
}

/// Flips a bit in the content of this record.
pub(crate) fn corrupt_record(file: &Path, number: u64) {
    let content = fs::read(file).unwrap();
    let start = vec![record(number)[0]; 1000];
    flip_bits(
        file,
        content.windows(start.len()).position(|window| window == start).expect("the record is in the file"),
        1,
    );
}

/// Returns the corruption in the files of a broker, running or not. The files of a running broker may change meanwhile.
pub(crate) fn find_corruption(cluster: &Cluster, broker: BrokerId) -> Vec<CorruptionDetails> {
    let snapshot_dir = tempfile::tempdir_in(cluster.dir().path()).unwrap();
    for file in files_with_prefix(cluster, broker, "") {
        let name = file.file_name().unwrap();
        // Leave out the lock file, so that the directory does not appear to be in use.
        if name != "LOCK" {
            // The broker may have deleted the file by now.
            let _gone = fs::hard_link(&file, snapshot_dir.path().join(name));
        }
    }

    let disk = ReadOnlyDisk::open(snapshot_dir.path()).unwrap();
    sequor_wal::inspect(&disk).unwrap().findings().first_findings().to_vec()
}

/// Waits until the files of this broker have no corruption.
pub(crate) async fn wait_until_repaired(cluster: &Cluster, broker: BrokerId) {
    while !find_corruption(cluster, broker).is_empty() {
        sleep(POLL_INTERVAL).await;
    }
}

async fn stop_and_inspect(cluster: &Cluster) {
    for id in cluster.brokers() {
        cluster.terminate(id).await.unwrap();
        assert_eq!(find_corruption(cluster, id), [], "broker {id}");
    }
}

#[test]
fn brokers_corrupted_in_different_places_repair_each_other() {
    run_with_timeout(async {
        let cluster = start_with_data().await;
        for id in cluster.brokers() {
            cluster.kill(id).await.unwrap();
        }

        // Corrupt the first segment, which startup recovery does not read, and the second, which it does read.
        for (id, (file, number)) in cluster.brokers().into_iter().zip([(1, 2), (1, 5), (2, 15)]) {
            corrupt_record(&segment_path(&cluster, id, file), number);
            assert_ne!(find_corruption(&cluster, id), []);
        }

        // A broker without a recent checkpoint also reads its old segment at the start, and then needs its peers.
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        let restarted = tokio::join!(cluster.restart(one), cluster.restart(two), cluster.restart(three));
        restarted.0.and(restarted.1).and(restarted.2).unwrap();
        for id in cluster.brokers() {
            wait_until_repaired(&cluster, id).await;
        }
        cluster.ready().await.unwrap();
        assert_records(&cluster, 0, RECORDS).await;
        stop_and_inspect(&cluster).await;
    });
}

#[test]
fn broker_repairs_corruption_that_a_reader_finds() {
    run_with_timeout(async {
        let cluster = start_with_data().await;
        let leader = cluster.leader().await.unwrap();
        corrupt_record(&segment_path(&cluster, leader, 1), 3);
        assert_records(&cluster, 0, RECORDS).await;
        wait_until_repaired(&cluster, leader).await;
        cluster.ready().await.unwrap();
        assert_records(&cluster, 0, RECORDS).await;
        stop_and_inspect(&cluster).await;
    });
}

/// Startup recovery reads only the newest segments, so every read, even a filtered one, must detect that an old segment
/// is missing.
#[test]
fn reader_does_not_skip_a_missing_segment() {
    run_with_timeout(async {
        let cluster = start_with_data().await;
        let id = cluster.leader().await.unwrap();
        cluster.kill(id).await.unwrap();
        fs::remove_file(segment_path(&cluster, id, 1)).unwrap();
        cluster.restart(id).await.unwrap();
        cluster.ready().await.unwrap();

        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client
            .call(ChangeMemberRequest { member: id, change: MemberChange::TransferLeadership })
            .await
            .unwrap();
        let filter = RecordFilter { producer: Some("p".into()), ..RecordFilter::default() };
        let mut tail = client.tail_filtered(Offset(0), filter).await.unwrap();
        for number in 0..RECORDS {
            assert_eq!(tail.recv().await.unwrap().offset, Offset(number));
        }

        // The broker fetches the segment from its peers.
        while !segment_path(&cluster, id, 1).exists() {
            sleep(POLL_INTERVAL).await;
        }
        cluster.ready().await.unwrap();
    });
}

#[test]
fn brokers_halt_if_no_replica_of_a_record_is_intact() {
    run_with_timeout(async {
        let cluster = start_with_data().await;
        for id in cluster.brokers() {
            cluster.kill(id).await.unwrap();
        }

        for id in cluster.brokers() {
            corrupt_record(&segment_path(&cluster, id, 1), 2);
        }

        // The brokers start, find that no peer has the record, and halt. The first one to start waits for the others.
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        let restarted = async {
            let _stopped = tokio::join!(cluster.restart(one), cluster.restart(two), cluster.restart(three));
            std::future::pending::<()>().await;
        };
        let failure = tokio::select! {
            () = restarted => unreachable!("this future never completes"),
            failure = cluster.wait_for_failure() => error_chain(&failure),
        };
        for expected in [
            "segment-00000000000000000001 is corrupt",
            "no broker has an intact copy",
            "records from offset 2 to 2",
        ] {
            assert!(failure.contains(expected), "{failure}");
        }

        for id in cluster.brokers() {
            assert_ne!(find_corruption(&cluster, id), []);
        }
    });
}

/// A new cluster has only its initial checkpoint, so there is no older one to fall back on.
#[test]
fn broker_without_the_genesis_checkpoint_fetches_it_from_a_peer() {
    run_with_timeout(async {
        let cluster = Cluster::start(3).await.unwrap();
        append_records(&cluster, 0, 3).await;
        for destroy in [
            (|file| fs::remove_file(file).unwrap()) as fn(&Path),
            |file| File::options().write(true).open(file).unwrap().set_len(0).unwrap(),
            |file| flip_bits(file, 50, 1),
        ] {
            let id = cluster.leader().await.unwrap();
            cluster.kill(id).await.unwrap();
            let [first] = &files_with_prefix(&cluster, id, "checkpoint-")[..] else {
                panic!("expected one checkpoint")
            };
            destroy(first);
            cluster.restart(id).await.unwrap();
            cluster.ready().await.unwrap();
            assert_eq!(find_corruption(&cluster, id), []);
        }
        assert_records(&cluster, 0, 3).await;
    });
}

/// Once the log is trimmed, the state can only come from another broker.
#[test]
fn broker_without_any_checkpoint_fetches_one_from_a_peer() {
    run_with_timeout(async {
        let cluster = start().await;
        append_records(&cluster, 0, 40).await;
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.cluster().trim_log(Offset(35)).await.unwrap();

        let mut end = 40;
        while cluster.brokers().into_iter().any(|id| segment_path(&cluster, id, 1).exists()) {
            append_records(&cluster, end, end + 5).await;
            end += 5;
        }

        for (includes_genesis, are_removed) in [(false, false), (true, false), (true, true)] {
            let id = cluster.leader().await.unwrap();
            cluster.kill(id).await.unwrap();
            for file in
                files_with_prefix(&cluster, id, "checkpoint-").split_off(usize::from(!includes_genesis))
            {
                if are_removed {
                    std::fs::remove_file(file).unwrap();
                } else {
                    flip_bits(&file, 50, 1);
                }
            }

            // The other brokers continue, and may have trimmed more of the log when this one restarts.
            if includes_genesis {
                let client = Client::connect(&cluster.client_config()).await.unwrap();
                let producer = client.producer("p").open().await.unwrap();
                for number in end..end + 5 {
                    producer.append(Record::new(record(number))).await.unwrap();
                }
                end += 5;
            }

            cluster.restart(id).await.unwrap();
            cluster.ready().await.unwrap();
            wait_until_repaired(&cluster, id).await;
            append_records(&cluster, end, end + 1).await;
            end += 1;
        }

        assert_records(&cluster, 35, end).await;
        stop_and_inspect(&cluster).await;
    });
}

#[test]
fn broker_with_a_lost_vote_queries_all_peers_for_their_terms() {
    run_with_timeout(async {
        let cluster = start_with_data().await;
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        for destroy in [
            (|file| fs::remove_file(file).unwrap()) as fn(&Path),
            |file| File::options().write(true).open(file).unwrap().set_len(7).unwrap(),
            |file| (0..4).for_each(|copy| flip_bits(file, copy * 4096 + 20, 4)),
        ] {
            cluster.kill(one).await.unwrap();
            cluster.kill(two).await.unwrap();
            destroy(&data_dir(&cluster, one).join("vote"));
            // Broker one does not serve before broker two is running.
            let restart = async {
                cluster.restart(one).await.unwrap();
                assert!(cluster.status(two).is_some(), "broker two has reported its term");
            };
            tokio::join!(restart, async { cluster.restart(two).await.unwrap() });
            cluster.ready().await.unwrap();
            assert_eq!(find_corruption(&cluster, one), []);
        }

        // Two brokers that lose their votes at once exchange the terms in their logs.
        for id in [one, two] {
            cluster.kill(id).await.unwrap();
            fs::remove_file(data_dir(&cluster, id).join("vote")).unwrap();
        }

        let (first, second) = tokio::join!(cluster.restart(one), cluster.restart(two));
        first.and(second).unwrap();
        cluster.ready().await.unwrap();

        // Both vote again: brokers one and three form a quorum.
        cluster.kill(two).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        assert!([one, three].contains(&leader));

        cluster.restart(two).await.unwrap();
        assert_records(&cluster, 0, RECORDS).await;
        stop_and_inspect(&cluster).await;
    });
}

pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

//! Damaged disks: the brokers repair them from each other's files, and nobody else has to act.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use sequor_broker::{config::Layer, testing::Cluster};
use sequor_client::{
    Client, Record,
    protocol::{BrokerId, ChangeMember, Filter, MemberChange, Offset, Status},
};
use sequor_wal::{Damage, disk::read_only::ReadOnlyDisk};
use tokio::time::sleep;

use crate::one_cluster::in_time;

/// Between two looks at the files.
const POLL: Duration = Duration::from_millis(20);
const RECORDS: u64 = 20;
const RECORD_BYTES: usize = 600_000;

pub(crate) fn record(number: u64) -> Vec<u8> {
    vec![b'a' + u8::try_from(number % 26).unwrap(); RECORD_BYTES]
}

/// Three brokers that write checkpoints often, and look for damage all the time.
pub(crate) async fn start() -> Cluster {
    let settings = Layer {
        segment_bytes: Some(8 << 20),
        checkpoint_entries: Some(5),
        scrub_minutes: Some(0),
        ..Layer::default()
    };
    Cluster::builder().brokers(3).settings(settings).start().await.unwrap()
}

/// Appends the records from `from` up to `to`, and waits until all brokers have them.
pub(crate) async fn write(cluster: &Cluster, from: u64, to: u64) {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let producer = client.producer("p").open().await.unwrap();
    for number in from..to {
        let sent = producer.send(Record::new(record(number))).await.unwrap();
        assert_eq!(sent.await.unwrap().first_offset, Offset(number));
    }
    let all = |status: &Status| status.end >= Offset(to);
    let level =
        cluster.wait_until("all to have the log", |them| them.values().filter(|it| all(it)).count() == 3);
    level.await.unwrap();
}

/// More than one segment of log, and checkpoints.
async fn written() -> Cluster {
    let cluster = start().await;
    write(&cluster, 0, RECORDS).await;
    cluster
}

/// Whoever reads everything gets what was written.
pub(crate) async fn check(cluster: &Cluster, from: u64, to: u64) {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let mut tail = client.tail(Offset(from)).await.unwrap();
    for number in from..to {
        assert_eq!(tail.next().await.unwrap().record.value.unwrap(), record(number), "record {number}");
    }
}

pub(crate) fn data(cluster: &Cluster, broker: BrokerId) -> PathBuf {
    cluster.dir().path().join(format!("broker-{broker}"))
}

fn segment(cluster: &Cluster, broker: BrokerId, id: u64) -> PathBuf {
    data(cluster, broker).join(format!("segment-{id:020}"))
}

/// The files of a broker whose names begin so.
pub(crate) fn files(cluster: &Cluster, broker: BrokerId, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data(cluster, broker)).unwrap().map(|entry| entry.unwrap());
    let named =
        entries.filter(|entry| entry.file_name().to_str().is_some_and(|name| name.starts_with(prefix)));
    let mut files: Vec<_> = named.map(|entry| entry.path()).collect();
    files.sort();
    files
}

fn flip(file: &Path, byte: usize, bits: u8) {
    flip_in(&File::options().read(true).write(true).open(file).unwrap(), byte, bits);
}

pub(crate) fn flip_in(file: &File, byte: usize, bits: u8) {
    let mut content = [0];
    file.read_exact_at(&mut content, byte as u64).unwrap();
    file.write_all_at(&[content[0] ^ bits], byte as u64).unwrap();
}

/// Flips a bit in the content of this record.
fn damage(file: &Path, number: u64) {
    let content = fs::read(file).unwrap();
    let start = vec![record(number)[0]; 1000];
    flip(file, content.windows(start.len()).position(|window| window == start).expect("it is there"), 1);
}

/// What is wrong with the files of a broker, running or not. The files of one that runs may be changing.
pub(crate) fn damages(cluster: &Cluster, broker: BrokerId) -> Vec<Damage> {
    let looked_at = tempfile::tempdir_in(cluster.dir().path()).unwrap();
    for file in files(cluster, broker, "") {
        let name = file.file_name().unwrap();
        // Without this file, nobody takes the directory for one that is in use.
        if name != "LOCK" {
            // It may be gone by now.
            let _gone = fs::hard_link(&file, looked_at.path().join(name));
        }
    }
    let disk = ReadOnlyDisk::open(looked_at.path()).unwrap();
    sequor_wal::inspect(&disk).unwrap().findings().listed().to_vec()
}

/// Waits until nothing is wrong with the files of this broker.
pub(crate) async fn healed(cluster: &Cluster, broker: BrokerId) {
    while !damages(cluster, broker).is_empty() {
        sleep(POLL).await;
    }
}

async fn stop_and_inspect(cluster: &Cluster) {
    for id in cluster.brokers() {
        cluster.terminate(id).await.unwrap();
        assert_eq!(damages(cluster, id), [], "broker {id}");
    }
}

#[test]
fn brokers_damaged_in_different_places_heal_each_other() {
    in_time(async {
        let cluster = written().await;
        for id in cluster.brokers() {
            cluster.kill(id).await.unwrap();
        }
        // The first segment, which a start does not read, and the second, which it does.
        for (id, (file, number)) in cluster.brokers().into_iter().zip([(1, 2), (1, 5), (2, 15)]) {
            damage(&segment(&cluster, id, file), number);
            assert_ne!(damages(&cluster, id), []);
        }
        // One that had no time for a checkpoint reads its old segment when it starts, too. It then needs the others.
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        let restarted = tokio::join!(cluster.restart(one), cluster.restart(two), cluster.restart(three));
        restarted.0.and(restarted.1).and(restarted.2).unwrap();
        for id in cluster.brokers() {
            healed(&cluster, id).await;
        }
        cluster.ready().await.unwrap();
        check(&cluster, 0, RECORDS).await;
        stop_and_inspect(&cluster).await;
    });
}

#[test]
fn a_broker_whose_readers_meet_damage_repairs_itself() {
    in_time(async {
        let cluster = written().await;
        let leader = cluster.leader().await.unwrap();
        damage(&segment(&cluster, leader, 1), 3);
        check(&cluster, 0, RECORDS).await;
        healed(&cluster, leader).await;
        cluster.ready().await.unwrap();
        check(&cluster, 0, RECORDS).await;
        stop_and_inspect(&cluster).await;
    });
}

/// A start reads only the newest segments. So whoever reads finds out that an old one is gone, also who wants but a
/// part.
#[test]
fn no_reader_skips_a_segment_that_is_gone() {
    in_time(async {
        let cluster = written().await;
        let id = cluster.leader().await.unwrap();
        cluster.kill(id).await.unwrap();
        fs::remove_file(segment(&cluster, id, 1)).unwrap();
        cluster.restart(id).await.unwrap();
        cluster.ready().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.call(ChangeMember { member: id, change: MemberChange::Lead }).await.unwrap();
        let filter = Filter { producer: Some("p".into()), ..Filter::default() };
        let mut tail = client.tail_filtered(Offset(0), filter).await.unwrap();
        for number in 0..RECORDS {
            assert_eq!(tail.next().await.unwrap().offset, Offset(number));
        }
        // The others still have it.
        while !segment(&cluster, id, 1).exists() {
            sleep(POLL).await;
        }
        cluster.ready().await.unwrap();
    });
}

#[test]
fn the_last_good_copy_is_not_made_up() {
    in_time(async {
        let cluster = written().await;
        for id in cluster.brokers() {
            cluster.kill(id).await.unwrap();
        }
        for id in cluster.brokers() {
            damage(&segment(&cluster, id, 1), 2);
        }
        // They start, find out that nobody has the record, and stop. One that is sooner than the others waits for them.
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        let restarted = async {
            let _stopped = tokio::join!(cluster.restart(one), cluster.restart(two), cluster.restart(three));
            std::future::pending::<()>().await;
        };
        let failure = tokio::select! {
            () = restarted => unreachable!("it waits for ever"),
            failure = cluster.failure() => with_causes(&failure),
        };
        for said in [
            "segment-00000000000000000001 is damaged",
            "no broker has a good copy",
            "records from offset 2 to 2",
        ] {
            assert!(failure.contains(said), "{failure}");
        }
        for id in cluster.brokers() {
            assert_ne!(damages(&cluster, id), []);
        }
    });
}

/// In a young cluster nobody has written another one yet.
#[test]
fn a_broker_without_the_first_checkpoint_gets_it_from_another() {
    in_time(async {
        let cluster = Cluster::start(3).await.unwrap();
        write(&cluster, 0, 3).await;
        for lose in [
            (|file| fs::remove_file(file).unwrap()) as fn(&Path),
            |file| File::options().write(true).open(file).unwrap().set_len(0).unwrap(),
            |file| flip(file, 50, 1),
        ] {
            let id = cluster.leader().await.unwrap();
            cluster.kill(id).await.unwrap();
            let [first] = &files(&cluster, id, "checkpoint-")[..] else { panic!("there is one") };
            lose(first);
            cluster.restart(id).await.unwrap();
            cluster.ready().await.unwrap();
            assert_eq!(damages(&cluster, id), []);
        }
        check(&cluster, 0, 3).await;
    });
}

/// Without the beginning of the log, only another broker has a state.
#[test]
fn a_broker_without_any_checkpoint_gets_one_from_another() {
    in_time(async {
        let cluster = start().await;
        write(&cluster, 0, 40).await;
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.trim(Offset(35)).await.unwrap();
        let mut end = 40;
        while cluster.brokers().into_iter().any(|id| segment(&cluster, id, 1).exists()) {
            write(&cluster, end, end + 5).await;
            end += 5;
        }
        for (with_the_first, are_removed) in [(false, false), (true, false), (true, true)] {
            let id = cluster.leader().await.unwrap();
            cluster.kill(id).await.unwrap();
            for file in files(&cluster, id, "checkpoint-").split_off(usize::from(!with_the_first)) {
                match are_removed {
                    true => std::fs::remove_file(file).unwrap(),
                    false => flip(&file, 50, 1),
                }
            }
            // The others go on, and may have forgotten more of the log by the time that it starts.
            if with_the_first {
                let client = Client::connect(&cluster.client_config()).await.unwrap();
                let producer = client.producer("p").open().await.unwrap();
                for number in end..end + 5 {
                    producer.append(Record::new(record(number))).await.unwrap();
                }
                end += 5;
            }
            cluster.restart(id).await.unwrap();
            cluster.ready().await.unwrap();
            healed(&cluster, id).await;
            write(&cluster, end, end + 1).await;
            end += 1;
        }
        check(&cluster, 35, end).await;
        stop_and_inspect(&cluster).await;
    });
}

#[test]
fn a_broker_without_its_vote_asks_all_others_for_their_terms() {
    in_time(async {
        let cluster = written().await;
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        for lose in [
            (|file| fs::remove_file(file).unwrap()) as fn(&Path),
            |file| File::options().write(true).open(file).unwrap().set_len(7).unwrap(),
            |file| (0..4).for_each(|copy| flip(file, copy * 4096 + 20, 4)),
        ] {
            cluster.kill(one).await.unwrap();
            cluster.kill(two).await.unwrap();
            lose(&data(&cluster, one).join("vote"));
            // It does not serve before the second one is there.
            let restart = async {
                cluster.restart(one).await.unwrap();
                assert!(cluster.status(two).is_some(), "it has told its term");
            };
            tokio::join!(restart, async { cluster.restart(two).await.unwrap() });
            cluster.ready().await.unwrap();
            assert_eq!(damages(&cluster, one), []);
        }
        // Two at once tell each other what their logs say.
        for id in [one, two] {
            cluster.kill(id).await.unwrap();
            fs::remove_file(data(&cluster, id).join("vote")).unwrap();
        }
        let (first, second) = tokio::join!(cluster.restart(one), cluster.restart(two));
        first.and(second).unwrap();
        cluster.ready().await.unwrap();
        // They vote again: the first one and the third one are a majority.
        cluster.kill(two).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        assert!([one, three].contains(&leader));
        cluster.restart(two).await.unwrap();
        check(&cluster, 0, RECORDS).await;
        stop_and_inspect(&cluster).await;
    });
}

pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

//! The embedded cluster, as the tests of a user have it: what is done to it happens, and nothing is lost or doubled.

use std::{
    error::Error,
    fs,
    net::{SocketAddr, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use sequor_broker::{
    config::Layer,
    io::ServeError,
    testing::{Cluster, ClusterError},
};
use sequor_client::protocol::{BrokerId, Offset};
use sequor_wal::disk::mmap::{MmapDisk, OpenDirError};

use crate::{
    one_cluster::{connect, in_time},
    records::{append, open, read},
};

async fn start(brokers: u64) -> Cluster {
    Cluster::start(brokers).await.unwrap()
}

fn place(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Waits until so many brokers have the log up to `end`.
async fn reach(cluster: &Cluster, end: u64, brokers: usize) {
    let what = format!("{brokers} brokers to have the log up to {end}");
    let reached = cluster.wait_until(&what, |statuses| {
        statuses.values().filter(|status| status.end >= Offset(end)).count() >= brokers
    });
    reached.await.unwrap();
}

#[test]
fn a_paused_broker_can_be_killed() {
    in_time(async {
        let cluster = start(1).await;
        let only = cluster.leader().await.unwrap();
        cluster.pause(only).await.unwrap();
        cluster.kill(only).await.unwrap();
        cluster.restart(only).await.unwrap();
        assert_eq!(cluster.leader().await.unwrap(), only);
        cluster.pause(only).await.unwrap();
    });
}

#[test]
fn a_named_directory_stays_and_goes_on() {
    in_time(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kept");
        let cluster = Cluster::builder().brokers(1).data(&path).start().await.unwrap();
        let client = connect(&cluster).await;
        append(&open(&client).await, "a").await;
        cluster.stop().await.unwrap();
        client.close().await;

        let cluster = Cluster::builder().data(&path).start().await.unwrap();
        assert_eq!(cluster.brokers(), [BrokerId(1)]);
        let client = connect(&cluster).await;
        assert_eq!(append(&open(&client).await, "b").await, 1);
        assert_eq!(read(&client).await, ["a", "b"]);
        drop(cluster);
        assert!(path.join("context.toml").exists());

        let other = Cluster::builder().brokers(3).data(&path).start().await.unwrap_err();
        assert!(matches!(other, ClusterError::Other { .. }), "{other}");
        let other = Cluster::builder().listen(place(1)).data(&path).start().await.unwrap_err();
        assert!(matches!(other, ClusterError::Other { .. }), "{other}");
    });
}

#[test]
fn a_directory_or_a_port_that_is_in_use_is_named() {
    in_time(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kept");
        let cluster = Cluster::builder().brokers(1).data(&path).start().await.unwrap();
        let busy = cluster.dir().brokers()[0].1.clone();
        let again = Cluster::builder().data(&path).start().await.unwrap_err();
        let ClusterError::Broker { id: BrokerId(1), source } = &again else { panic!("{again}") };
        assert!(matches!(&**source, ServeError::Directory(OpenDirError::InUse { .. })), "{source}");

        let new = dir.path().join("new");
        let taken = Cluster::builder().brokers(1).data(&new).listen(busy.clone()).start().await.unwrap_err();
        assert!(matches!(&taken, ClusterError::Listen { address, .. } if *address == busy), "{taken}");
        assert!(!new.exists(), "nothing is made in vain");
    });
}

#[test]
fn a_dropped_cluster_leaves_nothing_behind() {
    in_time(async {
        let cluster = start(3).await;
        cluster.leader().await.unwrap();
        cluster.pause(BrokerId(2)).await.unwrap();
        let (path, brokers) = (cluster.dir().path().to_path_buf(), cluster.dir().brokers().to_vec());
        drop(cluster);
        assert!(!path.exists());
        for (_, address) in brokers {
            UdpSocket::bind(address).expect("the port is free again");
        }
    });
}

/// So that it can be shared between the tasks of a runtime with many threads.
#[test]
fn a_cluster_and_what_it_does_can_be_sent() {
    fn sent<T: Send>(thing: T) -> T {
        thing
    }
    fn shared<T: Sync>(thing: T) -> T {
        thing
    }
    in_time(async {
        let cluster = shared(sent(sent(Cluster::start(1)).await.unwrap()));
        let only = sent(cluster.leader()).await.unwrap();
        sent(cluster.wait_until("nothing", |_| true)).await.unwrap();
        sent(cluster.pause(only)).await.unwrap();
        cluster.resume(only).unwrap();
        sent(cluster.kill(only)).await.unwrap();
        sent(cluster.restart(only)).await.unwrap();
        drop(sent(cluster.failure()));
        sent(cluster.stop()).await.unwrap();
    });
}

#[test]
fn what_a_cluster_does_not_have_is_named() {
    in_time(async {
        let cluster = start(1).await;
        let nobody = BrokerId(2);
        for refused in [
            cluster.kill(nobody).await,
            cluster.terminate(nobody).await,
            cluster.restart(nobody).await,
            cluster.pause(nobody).await,
            cluster.resume(nobody),
            cluster.partition(&[nobody]),
            cluster.drop_replies(nobody, true),
        ] {
            let refused = refused.unwrap_err();
            assert!(matches!(refused, ClusterError::NoSuchBroker { id: BrokerId(2), count: 1 }), "{refused}");
        }
        let only = BrokerId(1);
        assert!(matches!(cluster.restart(only).await, Err(ClusterError::Running { .. })));
        cluster.kill(only).await.unwrap();
        cluster.kill(only).await.unwrap();
        assert!(matches!(cluster.pause(only).await, Err(ClusterError::NotRunning { .. })));
        assert!(matches!(cluster.resume(only), Err(ClusterError::NotRunning { .. })));
    });
}

#[test]
fn every_wait_ends_at_the_deadline_and_says_what_the_brokers_say() {
    in_time(async {
        let deadline = Duration::from_secs(5);
        let cluster = Cluster::builder().brokers(3).deadline(deadline).start().await.unwrap();
        let leader = cluster.leader().await.unwrap();
        for id in cluster.brokers().into_iter().filter(|id| *id != leader) {
            cluster.pause(id).await.unwrap();
        }
        let begun = Instant::now();
        let late = cluster.leader().await.unwrap_err();
        assert!(begun.elapsed() >= deadline, "one alone is no majority");
        let told = late.to_string();
        for words in ["in vain for a leader", "broker 1 is ", "broker 2 is ", "broker 3 is "] {
            assert!(told.contains(words), "{words:?} is not in: {told}");
        }
    });
}

#[test]
fn a_broker_whose_disk_fails_ends_alone() {
    in_time(async {
        let cluster = start(3).await;
        let client = connect(&cluster).await;
        let producer = open(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await.unwrap();
        fs::remove_dir_all(cluster.dir().path().join(format!("broker-{leader}"))).unwrap();

        let appended = async {
            for _ in 0..32 {
                append(&producer, "x".repeat(512 << 10)).await;
            }
        };
        let (failure, ()) = tokio::join!(cluster.failure(), appended);
        let ClusterError::Broker { id, source } = &failure else { panic!("{failure}") };
        assert!(*id == leader && matches!(&**source, ServeError::Disk(_)), "{failure}: {source}");
        assert!(source.source().is_some(), "it says which file");
        assert!(cluster.leader().await.is_err(), "a cluster in which somebody failed is not well");
        let still_there = client.end().await.unwrap().end;
        assert_eq!(still_there, Offset(33), "the others have all of it");
    });
}

#[test]
fn a_damaged_log_is_refused_at_the_restart() {
    in_time(async {
        let cluster = start(1).await;
        let client = connect(&cluster).await;
        append(&open(&client).await, "a").await;
        let only = BrokerId(1);
        cluster.terminate(only).await.unwrap();
        let data = cluster.dir().path().join("broker-1");
        damage(&data);
        let refused = cluster.restart(only).await.unwrap_err();
        assert!(matches!(refused, ClusterError::Broker { id: BrokerId(1), .. }), "{refused}");
        MmapDisk::open(&data).expect("nobody has it open");
        let again = cluster.restart(only).await.unwrap_err();
        assert!(matches!(again, ClusterError::Broker { id: BrokerId(1), .. }), "{again}");
    });
}

/// Loses who the broker is.
fn damage(data: &Path) {
    fs::remove_file(data.join("identity")).unwrap();
}

#[test]
fn settings_go_over_the_files() {
    in_time(async {
        let settings = Layer { segment_bytes: Some(16 << 20), ..Layer::default() };
        let cluster = Cluster::builder().brokers(1).settings(settings).start().await.unwrap();
        cluster.leader().await.unwrap();
        let files = fs::read_dir(cluster.dir().path().join("broker-1")).unwrap();
        let sizes: Vec<_> = files.map(|file| file.unwrap().metadata().unwrap().len()).collect();
        assert!(sizes.contains(&(16 << 20)), "{sizes:?}");
        cluster.stop().await.unwrap();
    });
}

/// The entries after which there is a checkpoint, the genesis first.
fn checkpoints(data: &Path) -> Vec<u64> {
    let files = fs::read_dir(data).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let index = |name: String| name.strip_prefix("checkpoint-")?.parse().ok();
    let mut all: Vec<u64> = files.filter_map(index).collect();
    all.sort_unstable();
    all
}

#[test]
fn a_start_goes_on_from_the_newest_checkpoint_that_can_be_read() {
    in_time(async {
        let settings = Layer { checkpoint_entries: Some(10), ..Layer::default() };
        let cluster = Cluster::builder().brokers(3).settings(settings).start().await.unwrap();
        let client = connect(&cluster).await;
        let producer = open(&client).await;
        client.kv().put("a", "1").await.unwrap();
        for number in 0..100 {
            assert_eq!(append(&producer, "x").await, number);
        }
        for id in cluster.brokers() {
            // One stops well, one dies.
            if id == BrokerId(1) { cluster.terminate(id).await } else { cluster.kill(id).await }.unwrap();
            let data = cluster.dir().path().join(format!("broker-{id}"));
            let there = checkpoints(&data);
            assert!(
                there[0] == 0 && there.len() == 3 && there[2] > 50,
                "the genesis and two more: {there:?}"
            );
            if id == BrokerId(2) {
                fs::write(data.join(format!("checkpoint-{:020}", there[2])), "no checkpoint").unwrap();
            }
        }
        for id in cluster.brokers() {
            cluster.restart(id).await.unwrap();
        }
        let again = open(&client).await;
        assert_eq!(again.opened().next.0, 100, "the state knows what the name has written");
        assert_eq!(append(&again, "y").await, 100);
        assert_eq!(client.kv().get("a").await.unwrap().unwrap().value.as_deref(), Some(&b"1"[..]));
        reach(&cluster, 101, 3).await;
    });
}

/// A broker lets a client open more streams only when it has opened some.
#[test]
fn one_client_can_have_hundreds_of_readers() {
    in_time(async {
        let cluster = start(1).await;
        let client = connect(&cluster).await;
        let mut readers = Vec::new();
        for _ in 0..300 {
            readers.push(client.tail(Offset(0)).await.unwrap());
        }
        append(&open(&client).await, "for all").await;
        for reader in &mut readers {
            assert_eq!(reader.next().await.unwrap().record.value.unwrap(), "for all");
        }
    });
}

//! Tests of the public in-process test cluster: its faults take effect, and no record is lost or duplicated.

use std::{
    error::Error,
    fs,
    net::{SocketAddr, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use sequor_broker::{
    config::PartialConfig,
    io::ServeError,
    testing::{Cluster, ClusterError},
};
use sequor_client::protocol::{BrokerId, Offset};
use sequor_wal::disk::mmap::{MmapDisk, OpenDirError};

use crate::{
    harness::{connect, run_with_timeout},
    record_helpers::{append, open_producer, read_values},
};

async fn start(brokers: u64) -> Cluster {
    Cluster::start(brokers).await.unwrap()
}

fn localhost(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Waits until `brokers` brokers have the log up to `end`.
async fn wait_for_offset(cluster: &Cluster, end: u64, brokers: usize) {
    let what = format!("{brokers} brokers to have the log up to {end}");
    let reached = cluster.wait_until(&what, |statuses| {
        statuses.values().filter(|status| status.end >= Offset(end)).count() >= brokers
    });
    reached.await.unwrap();
}

#[test]
fn a_paused_broker_can_be_killed() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let broker = cluster.leader().await.unwrap();
        cluster.pause(broker).await.unwrap();
        cluster.kill(broker).await.unwrap();
        cluster.restart(broker).await.unwrap();
        assert_eq!(cluster.leader().await.unwrap(), broker);
        cluster.pause(broker).await.unwrap();
    });
}

#[test]
fn explicit_data_directory_is_kept_and_reused() {
    run_with_timeout(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kept");
        let cluster = Cluster::builder().broker_count(1).data_dir(&path).start().await.unwrap();
        let client = connect(&cluster).await;
        append(&open_producer(&client).await, "a").await;
        cluster.stop().await.unwrap();
        client.close_without_flush().await;

        let cluster = Cluster::builder().data_dir(&path).start().await.unwrap();
        assert_eq!(cluster.brokers(), [BrokerId(1)]);
        let client = connect(&cluster).await;
        assert_eq!(append(&open_producer(&client).await, "b").await, 1);
        assert_eq!(read_values(&client).await, ["a", "b"]);
        drop(cluster);
        assert!(path.join("context.toml").exists());

        let other = Cluster::builder().broker_count(3).data_dir(&path).start().await.unwrap_err();
        assert!(matches!(other, ClusterError::SettingsMismatch { .. }), "{other}");
        let other =
            Cluster::builder().first_listen_address(localhost(1)).data_dir(&path).start().await.unwrap_err();
        assert!(matches!(other, ClusterError::SettingsMismatch { .. }), "{other}");
    });
}

#[test]
fn error_names_a_directory_or_port_that_is_in_use() {
    run_with_timeout(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kept");
        let cluster = Cluster::builder().broker_count(1).data_dir(&path).start().await.unwrap();
        let busy = cluster.dir().brokers()[0].1.clone();
        let again = Cluster::builder().data_dir(&path).start().await.unwrap_err();
        let ClusterError::Broker { id: BrokerId(1), source } = &again else { panic!("{again}") };
        assert!(matches!(&**source, ServeError::Directory(OpenDirError::InUse { .. })), "{source}");

        let new = dir.path().join("new");
        let taken = Cluster::builder()
            .broker_count(1)
            .data_dir(&new)
            .first_listen_address(busy.clone())
            .start()
            .await
            .unwrap_err();
        assert!(matches!(&taken, ClusterError::Listen { address, .. } if *address == busy), "{taken}");
        assert!(!new.exists(), "no files are created");
    });
}

#[test]
fn a_dropped_cluster_leaves_nothing_behind() {
    run_with_timeout(async {
        let cluster = start(3).await;
        cluster.leader().await.unwrap();
        cluster.pause(BrokerId(2)).await.unwrap();
        let path = cluster.dir().path().to_path_buf();
        let brokers = cluster.dir().brokers().to_vec();
        drop(cluster);
        assert!(!path.exists());
        for (_, address) in brokers {
            UdpSocket::bind(address).expect("the port is free again");
        }
    });
}

/// The cluster can be shared between the tasks of a multi-threaded runtime.
#[test]
fn cluster_and_its_futures_are_send() {
    fn assert_send<T: Send>(value: T) -> T {
        value
    }

    fn assert_sync<T: Sync>(value: T) -> T {
        value
    }

    run_with_timeout(async {
        let cluster = assert_sync(assert_send(assert_send(Cluster::start(1)).await.unwrap()));
        let broker = assert_send(cluster.leader()).await.unwrap();
        assert_send(cluster.wait_until("nothing", |_| true)).await.unwrap();
        assert_send(cluster.pause(broker)).await.unwrap();
        cluster.resume(broker).unwrap();
        assert_send(cluster.kill(broker)).await.unwrap();
        assert_send(cluster.restart(broker)).await.unwrap();
        drop(assert_send(cluster.wait_for_failure()));
        assert_send(cluster.stop()).await.unwrap();
    });
}

#[test]
fn operations_on_unknown_or_stopped_brokers_fail() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let unknown_id = BrokerId(2);
        for rejected in [
            cluster.kill(unknown_id).await,
            cluster.terminate(unknown_id).await,
            cluster.restart(unknown_id).await,
            cluster.pause(unknown_id).await,
            cluster.resume(unknown_id),
            cluster.partition(&[unknown_id]),
            cluster.drop_replies(unknown_id, true),
        ] {
            let rejected = rejected.unwrap_err();
            assert!(
                matches!(rejected, ClusterError::NoSuchBroker { id: BrokerId(2), count: 1 }),
                "{rejected}"
            );
        }

        let broker = BrokerId(1);
        assert!(matches!(cluster.restart(broker).await, Err(ClusterError::Running { .. })));
        cluster.kill(broker).await.unwrap();
        cluster.kill(broker).await.unwrap();
        assert!(matches!(cluster.pause(broker).await, Err(ClusterError::NotRunning { .. })));
        assert!(matches!(cluster.resume(broker), Err(ClusterError::NotRunning { .. })));
    });
}

#[test]
fn wait_times_out_and_reports_the_broker_states() {
    run_with_timeout(async {
        let deadline = Duration::from_secs(5);
        let cluster = Cluster::builder().broker_count(3).timeout(deadline).start().await.unwrap();
        let leader = cluster.leader().await.unwrap();
        for id in cluster.brokers().into_iter().filter(|id| *id != leader) {
            cluster.pause(id).await.unwrap();
        }

        let started = Instant::now();
        let error = cluster.leader().await.unwrap_err();
        assert!(started.elapsed() >= deadline, "one broker is not a quorum");
        let message = error.to_string();
        for expected in ["waiting for a leader", "broker 1 is ", "broker 2 is ", "broker 3 is "] {
            assert!(message.contains(expected), "{expected:?} is not in: {message}");
        }
    });
}

#[test]
fn disk_failure_stops_only_the_affected_broker() {
    run_with_timeout(async {
        let cluster = start(3).await;
        let client = connect(&cluster).await;
        let producer = open_producer(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await.unwrap();
        fs::remove_dir_all(cluster.dir().path().join(format!("broker-{leader}"))).unwrap();

        let appended = async {
            for _ in 0..32 {
                append(&producer, "x".repeat(512 << 10)).await;
            }
        };
        let (failure, ()) = tokio::join!(cluster.wait_for_failure(), appended);
        let ClusterError::Broker { id, source } = &failure else { panic!("{failure}") };
        assert!(*id == leader && matches!(&**source, ServeError::Disk(_)), "{failure}: {source}");
        assert!(source.source().is_some(), "the error names the file");
        assert!(cluster.leader().await.is_err(), "a cluster with a failed broker reports the failure");
        let still_there = client.end().await.unwrap().end;
        assert_eq!(still_there, Offset(33), "the other brokers have all records");
    });
}

#[test]
fn restart_fails_on_a_corrupt_data_directory() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let client = connect(&cluster).await;
        append(&open_producer(&client).await, "a").await;
        let broker = BrokerId(1);
        cluster.terminate(broker).await.unwrap();
        let data = cluster.dir().path().join("broker-1");
        delete_identity(&data);
        let rejected = cluster.restart(broker).await.unwrap_err();
        assert!(matches!(rejected, ClusterError::Broker { id: BrokerId(1), .. }), "{rejected}");

        MmapDisk::open(&data).expect("the failed broker has released the directory");
        let again = cluster.restart(broker).await.unwrap_err();
        assert!(matches!(again, ClusterError::Broker { id: BrokerId(1), .. }), "{again}");
    });
}

/// Deletes the identity file of a broker.
fn delete_identity(data: &Path) {
    fs::remove_file(data.join("identity")).unwrap();
}

#[test]
fn builder_settings_override_the_config_files() {
    run_with_timeout(async {
        let settings = PartialConfig { segment_bytes: Some(16 << 20), ..PartialConfig::default() };
        let cluster = Cluster::builder().broker_count(1).config_overrides(settings).start().await.unwrap();
        cluster.leader().await.unwrap();
        // The first segment is small, and the broker preallocates the next one in the background.
        let files = || fs::read_dir(cluster.dir().path().join("broker-1")).unwrap();
        let is_full_size = |file: fs::DirEntry| file.metadata().is_ok_and(|found| found.len() == 16 << 20);
        while !files().map(Result::unwrap).any(is_full_size) {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        cluster.stop().await.unwrap();
    });
}

/// Returns the indexes of the checkpoints in ascending order, starting with the initial one at index 0.
fn checkpoint_indexes(data: &Path) -> Vec<u64> {
    let files = fs::read_dir(data).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let index = |name: String| name.strip_prefix("checkpoint-")?.parse().ok();
    let mut all: Vec<u64> = files.filter_map(index).collect();
    all.sort_unstable();
    all
}

#[test]
fn restart_uses_the_newest_readable_checkpoint() {
    run_with_timeout(async {
        let settings = PartialConfig { checkpoint_entries: Some(10), ..PartialConfig::default() };
        let cluster = Cluster::builder().broker_count(3).config_overrides(settings).start().await.unwrap();
        let client = connect(&cluster).await;
        let producer = open_producer(&client).await;
        client.kv().put("a", "1").await.unwrap();
        for number in 0..100 {
            assert_eq!(append(&producer, "x").await, number);
        }

        // A broker writes its checkpoints in the background, and keeps the initial one and two more.
        let data_dir = |id: BrokerId| cluster.dir().path().join(format!("broker-{id}"));
        for id in cluster.brokers() {
            while !matches!(checkpoint_indexes(&data_dir(id))[..], [0, _, newest] if newest > 50) {
                client.kv().put("filler", "").await.unwrap();
            }
        }

        for id in cluster.brokers() {
            // Broker 1 shuts down gracefully, and the others are killed.
            if id == BrokerId(1) { cluster.terminate(id).await } else { cluster.kill(id).await }.unwrap();
            if id == BrokerId(2) {
                let newest = checkpoint_indexes(&data_dir(id)).pop().unwrap();
                fs::write(data_dir(id).join(format!("checkpoint-{newest:020}")), "no checkpoint").unwrap();
            }
        }

        for id in cluster.brokers() {
            cluster.restart(id).await.unwrap();
        }

        let again = open_producer(&client).await;
        assert_eq!(again.initial_state().next.0, 100, "the producer's next sequence number is recovered");
        assert_eq!(append(&again, "y").await, 100);
        assert_eq!(client.kv().get("a").await.unwrap().unwrap().value.as_deref(), Some(&b"1"[..]));
        wait_for_offset(&cluster, 101, 3).await;
    });
}

/// A broker raises a client's stream limit only as the client opens streams.
#[test]
fn one_client_can_have_hundreds_of_readers() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let client = connect(&cluster).await;
        let mut readers = Vec::new();
        for _ in 0..300 {
            readers.push(client.tail(Offset(0)).await.unwrap());
        }
        append(&open_producer(&client).await, "for all").await;
        for reader in &mut readers {
            assert_eq!(reader.recv().await.unwrap().value.unwrap(), "for all");
        }
    });
}

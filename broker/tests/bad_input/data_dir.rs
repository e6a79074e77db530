//! Tests invalid data directories, from which a broker must refuse to start. The other two brokers keep serving, and
//! the broker serves again once its directory is restored. `tools/tests/bad_input.rs` tests a port that is in use,
//! because in-process clusters keep their ports bound.

use std::{
    error::Error,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use sequor_broker::{
    setup::ClusterDir,
    testing::{Cluster, ClusterError},
};
use sequor_client::protocol::BrokerId;
use sequor_wal::disk::mmap::MmapDisk;

use super::{health_probe::Canary, start};
use crate::harness::run_with_timeout;

/// A directory in which not even root can create a file.
const UNWRITABLE: &str = "/proc/self";

/// Creates an invalid data directory. Its return value is kept until the broker has been started.
type SetUp = Box<dyn Fn(&Path) -> Option<MmapDisk>>;

/// Returns the messages of an error and all its causes.
fn error_chain(error: &dyn Error) -> Vec<String> {
    std::iter::successors(Some(error), |error| (*error).source()).map(ToString::to_string).collect()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// Returns the test cases for invalid data directories. `original` is the intact directory; some cases corrupt a copy
/// of it.
fn invalid_dir_cases(
    original: &Path,
    third: PathBuf,
    foreign: PathBuf,
) -> Vec<(&'static str, SetUp, &'static [&'static str])> {
    let original = original.to_path_buf();
    let with = move |file: &'static str, change: fn(&mut Vec<u8>)| -> SetUp {
        let original = original.clone();
        Box::new(move |data| {
            copy(&original, data);
            let mut bytes = fs::read(data.join(file)).unwrap();
            change(&mut bytes);
            fs::write(data.join(file), bytes).unwrap();
            None
        })
    };

    vec![
        (
            "a missing directory",
            Box::new(|_| None),
            &["there is no data directory at DATA: check that its disk is mounted"],
        ),
        (
            "a wiped directory",
            Box::new(|data| {
                fs::create_dir(data).unwrap();
                None
            }),
            &[
                "cannot serve from the data directory DATA",
                "this data directory has no identity file: check that its disk is mounted",
            ],
        ),
        (
            "a file instead of a directory",
            Box::new(|data| {
                fs::write(data, "x").unwrap();
                None
            }),
            &["there is no data directory at DATA: "],
        ),
        (
            "a directory that cannot be written",
            Box::new(|data| {
                symlink(UNWRITABLE, data).unwrap();
                None
            }),
            &["could not create the lock file in the data directory DATA", ""],
        ),
        (
            "the directory of another broker",
            Box::new(move |data| {
                copy(&third, data);
                None
            }),
            &["`data` and `tls.cert` do not match: the data directory belongs to broker THIRD of cluster "],
        ),
        (
            "the directory of another cluster",
            Box::new(move |data| {
                copy(&foreign, data);
                None
            }),
            &["`data` and `tls.cert` do not match: the data directory belongs to broker OWN of cluster "],
        ),
        (
            "a corrupt identity file",
            with("identity", |bytes| bytes[20] ^= 1),
            &["cannot serve from the data directory DATA", "identity is corrupt at byte "],
        ),
        (
            "a truncated identity file",
            with("identity", |bytes| bytes.truncate(9)),
            &["cannot serve from the data directory DATA", "identity is corrupt at byte "],
        ),
        (
            "a corrupt pins file",
            with("pins", |bytes| bytes[20] ^= 1),
            &["cannot serve from the data directory DATA", "pins is corrupt at byte "],
        ),
        (
            "a directory that is already locked",
            Box::new(|data| {
                fs::create_dir(data).unwrap();
                Some(MmapDisk::open(data).unwrap())
            }),
            &["the data directory DATA is in use by another process: stop that process first"],
        ),
    ]
}

#[test]
fn broker_does_not_start_from_an_invalid_data_directory() {
    run_with_timeout(async {
        let cluster = start(3).await;
        let leader = cluster.leader().await.unwrap();
        let others: Vec<_> = cluster.brokers().into_iter().filter(|id| *id != leader).collect();
        let target = others[0];
        let third = others[1];
        let mut canary = Canary::new(&cluster).await;
        canary.assert_served_after("nothing").await;
        cluster.terminate(target).await.unwrap();

        let temp_dir = tempfile::tempdir().unwrap();
        let addresses: Vec<_> = cluster.dir().brokers().iter().map(|(_, address)| address.clone()).collect();
        ClusterDir::create(&temp_dir.path().join("other"), &addresses).unwrap();
        let foreign = temp_dir.path().join(format!("other/broker-{target}"));
        let data = cluster.dir().path().join(format!("broker-{target}"));
        let third_data = cluster.dir().path().join(format!("broker-{third}"));
        let original = temp_dir.path().join("kept");
        fs::rename(&data, &original).unwrap();

        for (case, set_up, expected) in invalid_dir_cases(&original, third_data, foreign) {
            let held = set_up(&data);
            let error = cluster.restart(target).await.expect_err(case);
            drop(held);
            let ClusterError::Broker { id, source } = &error else { panic!("{case}: {error:?}") };
            assert_eq!(*id, target);
            let messages = error_chain(&**source);
            assert!(messages.len() >= expected.len(), "{case}: {messages:?}");

            for (messages, expected) in messages.iter().zip(expected) {
                let expected = expected
                    .replace("DATA", &data.display().to_string())
                    .replace("OWN", &target.to_string())
                    .replace("THIRD", &third.to_string());
                assert!(messages.starts_with(&expected), "{case}: {messages:?}");
            }

            remove(&data);
            canary.assert_served_after(case).await;
        }
        fs::rename(&original, &data).unwrap();
        restart_and_catch_up(&cluster, target, &mut canary).await;
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}

#[test]
fn stale_copy_of_a_directory_is_repaired() {
    run_with_timeout(async {
        let cluster = start(3).await;
        let leader = cluster.leader().await.unwrap();
        let target = cluster.brokers().into_iter().find(|id| *id != leader).unwrap();
        let mut canary = Canary::new(&cluster).await;
        canary.assert_served_after("nothing").await;
        let data = cluster.dir().path().join(format!("broker-{target}"));
        let temp_dir = tempfile::tempdir().unwrap();
        let original = temp_dir.path().join("kept");

        cluster.terminate(target).await.unwrap();
        copy(&data, &original);
        restart_and_catch_up(&cluster, target, &mut canary).await;
        cluster.terminate(target).await.unwrap();
        remove(&data);
        copy(&original, &data);
        restart_and_catch_up(&cluster, target, &mut canary).await;

        cluster.terminate(leader).await.unwrap();
        canary.assert_served_after("an older copy").await;
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}

fn remove(data: &Path) {
    match fs::symlink_metadata(data) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(data).unwrap(),
        Ok(_) => fs::remove_file(data).unwrap(),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}"),
    }
}

/// Restarts the broker from its own directory, and waits until it has caught up.
async fn restart_and_catch_up(cluster: &Cluster, target: BrokerId, canary: &mut Canary) {
    cluster.restart(target).await.unwrap();
    canary.assert_served_after("the right directory").await;
    let end = canary.end_offset;
    let caught_up = cluster.wait_until("it to have the whole log", |statuses| {
        statuses.get(&target).is_some_and(|status| status.end.0 >= end)
    });
    caught_up.await.unwrap();
}

//! A restore that is killed midway. No broker serves from the partial files, and repeating the command rebuilds the
//! cluster.

use std::{path::Path, process::Command};

use sequor_broker::{
    setup::{SetupError, check_cluster_complete},
    testing::{Cluster, ClusterError},
};
use sequor_client::{Client, Record, protocol::Offset};
use sequor_wal::{BrokerIdentity, IdentityFileError, disk::read_only::ReadOnlyDisk};

use crate::restore::{open_backup, restore, restore_options, take_backup};

const RECORDS: u64 = 120;
/// Size of one record in bytes. The records together exceed one write of a restore.
const RECORD_BYTES: usize = 50_000;

async fn cluster_backup() -> Vec<u8> {
    let cluster = Cluster::start(1).await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let producer = client.producer("import").open().await.unwrap();
    for number in 0..RECORDS {
        producer.append(Record::new(vec![number as u8; RECORD_BYTES])).await.unwrap();
    }

    take_backup(&client).await
}

/// Copies a directory, to capture what a process that is killed at this moment leaves on disk.
fn copy_dir(dir: &Path, copy: &Path) {
    assert!(Command::new("cp").arg("-r").args([dir, copy]).status().unwrap().success());
}

#[tokio::test]
async fn killed_restore_leaves_no_usable_directory_and_can_be_repeated() {
    let temp_dir = tempfile::tempdir().unwrap();
    let backup = cluster_backup().await;
    let target = temp_dir.path().join("made");
    let mut copies = Vec::new();
    let input = open_backup(&backup).with_progress(|read, total| {
        if [total / 2, total].contains(&read) {
            let copy = temp_dir.path().join(format!("killed-{read}-of-{total}"));
            copy_dir(&target, &copy);
            copies.push(copy);
        }
    });
    restore(input, &target, &restore_options(None)).unwrap();
    assert!(copies.len() >= 2, "expected copies before and after the first write: {copies:?}");
    check_cluster_complete(&target.join("broker-1")).unwrap();

    for copy in copies {
        let data = copy.join("broker-1");
        let rejected = check_cluster_complete(&data).unwrap_err();
        assert!(rejected.to_string().contains("is incomplete"), "{rejected}");
        let rejected = Cluster::builder().data_dir(&copy).start().await.unwrap_err();
        assert!(matches!(rejected, ClusterError::Setup(SetupError::Unfinished { .. })), "{rejected}");
        let identity = BrokerIdentity::load(&ReadOnlyDisk::open(&data).unwrap());
        assert!(
            matches!(identity, Err(IdentityFileError::NotInitialised)),
            "no broker serves from it: {identity:?}"
        );

        restore(open_backup(&backup), &copy, &restore_options(None)).unwrap();
        let cluster = Cluster::builder().data_dir(&copy).start().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let mut tail = client.tail(Offset(0)).await.unwrap();
        let mut next = 0;
        while next < RECORDS {
            for record in tail.next_raw_batch().await.unwrap().records() {
                assert_eq!(record.offset, Offset(next));
                assert_eq!(record.value.as_deref(), Some(&vec![next as u8; RECORD_BYTES][..]));
                next += 1;
            }
        }
    }
}

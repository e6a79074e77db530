//! A restore that is killed midway. No broker serves from the partial files, and repeating the command rebuilds the
//! cluster.

use std::{fs, net::UdpSocket, path::Path, process::Command};

use sequor_broker::{
    setup::{BackupFile, CertificateValidity, ClusterDir, SetupError, check_cluster_complete},
    testing::{Cluster, ClusterError},
};
use sequor_client::{Client, Record, protocol::Offset};
use sequor_wal::{BrokerIdentity, IdentityFileError, disk::read_only::ReadOnlyDisk};

const RECORDS: u64 = 120;
/// Size of one record in bytes. The records together exceed one write of a restore.
const RECORD_BYTES: usize = 50_000;

async fn write_cluster_backup(file: &Path) {
    let cluster = Cluster::start(1).await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let producer = client.producer("import").open().await.unwrap();
    for number in 0..RECORDS {
        producer.append(Record::new(vec![number as u8; RECORD_BYTES])).await.unwrap();
    }

    let mut backup = client.cluster().backup().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await.unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    fs::write(file, bytes).unwrap();
}

/// Copies a directory, to capture what a process that is killed at this moment leaves on disk.
fn copy_dir(dir: &Path, copy: &Path) {
    assert!(Command::new("cp").arg("-r").args([dir, copy]).status().unwrap().success());
}

#[tokio::test]
async fn killed_restore_leaves_no_usable_directory_and_can_be_repeated() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("backup");
    write_cluster_backup(&file).await;
    let backup = BackupFile::open(&file).unwrap();
    // Replace the backup file with a newer one while the restore is running.
    fs::write(temp_dir.path().join("next"), "another one").unwrap();
    fs::rename(temp_dir.path().join("next"), &file).unwrap();
    // Find a free port. The socket is closed again before the cluster starts.
    let free = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let addresses = [free.to_string().parse::<sequor_client::Address>().unwrap()];

    let target = temp_dir.path().join("made");
    let mut copies = Vec::new();
    let source = backup.restore_source().unwrap();
    ClusterDir::restore(
        &target,
        &addresses,
        CertificateValidity::default(),
        source,
        None,
        |written, last| {
            let copy = temp_dir.path().join(format!("killed-{written}-of-{last}"));
            copy_dir(&target, &copy);
            copies.push(copy);
        },
    )
    .unwrap();
    assert!(copies.len() >= 2, "expected copies with a part of the log and with all of it: {copies:?}");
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

        let (_, restored) = ClusterDir::restore(
            &copy,
            &addresses,
            CertificateValidity::default(),
            backup.restore_source().unwrap(),
            None,
            |_, _| {},
        )
        .unwrap();
        assert_eq!(restored.end_offset, Offset(RECORDS));
        let cluster = Cluster::builder().data_dir(&copy).start().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let mut tail = client.tail(Offset(0)).await.unwrap();
        let mut next = 0;
        while next < RECORDS {
            for record in tail.next_batch().await.unwrap().records() {
                assert_eq!(record.offset, Offset(next));
                assert_eq!(record.value.as_deref(), Some(&vec![next as u8; RECORD_BYTES][..]));
                next += 1;
            }
        }
    }
}

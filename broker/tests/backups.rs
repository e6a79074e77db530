//! A backup finishes while the log is trimmed, its reader stalls, and its source fails. The tests run in virtual time.

use std::time::Duration;

use sequor_broker::core::applied_state::restore::CheckpointSet;
use sequor_client::{
    Client, Record,
    backup::{BackupError, BackupFilePart, BackupFileReader, BackupStream},
    core::Transaction,
    protocol::{BackupChunkRequest, BackupChunkResponse, Op, TrimRequest},
};
use sequor_sim::{SimulatedCluster, simulate};
use sequor_wal::{EntryId, deserialize_entries};
use tokio::time::sleep;

/// A time after which a hold that is not renewed has expired.
const LONGER_THAN_THE_LEASE: Duration = Duration::from_secs(90);

/// Appends 6 MB: three segments, and enough entries for two checkpoints.
async fn append_three_segments(client: &Client) {
    let producer = client.producer("load").open().await.unwrap();
    // With uneven sizes, some of the ranges that a backup requests do not fit a response.
    for number in 0..130 {
        producer.append(Record::new(vec![7; if number % 65 < 10 { 300_000 } else { 100 }])).await.unwrap();
    }
}

/// Trims all records, and appends new ones, so that the brokers delete all old segments that nothing holds.
async fn replace_records(client: &Client) {
    let before = client.end().await.unwrap().end;
    client.call(TrimRequest { before, reclaim_now: false }).await.unwrap();
    // The audit entry of the trim must not keep the log as key history.
    let kv = client.kv();
    kv.compact(kv.revision().await.unwrap().0).await.unwrap();
    append_three_segments(client).await;
}

async fn client_of_trimmed_log(cluster: &SimulatedCluster) -> Client {
    let client = cluster.client().await.unwrap();
    append_three_segments(&client).await;
    replace_records(&client).await;
    assert!(first_index(&client).await > 1);
    client
}

/// Returns the first index of the leader's log.
async fn first_index(client: &Client) -> u64 {
    match client.call(BackupChunkRequest::Log { from: 0, until: 0 }).await.unwrap() {
        BackupChunkResponse::Log(chunk) => chunk.first,
        other => panic!("{other:?}"),
    }
}

/// Reads a backup to its end, and verifies its checkpoint and the chained checksums of its log.
pub(crate) async fn read_and_verify_backup(backup: &mut BackupStream) -> Result<(), BackupError> {
    let mut file = Vec::new();
    while let Some(bytes) = backup.next().await? {
        file.extend_from_slice(&bytes);
    }

    let mut reader = BackupFileReader::open(&file[..]).unwrap();
    let (index, term, chained_crc) = reader.metadata().prev_entry;
    let mut last = EntryId { index, term, chained_crc };
    let mut state = Vec::new();
    while let Some(part) = reader.next().unwrap() {
        match part {
            BackupFilePart::State(chunk) => state.extend_from_slice(&chunk),
            BackupFilePart::Log(entries) => {
                last = deserialize_entries(last, &entries).unwrap().iter().fold(last, EntryId::successor);
            }
        }
    }

    CheckpointSet::decode(&state.into()).unwrap();
    assert_eq!(last.index, reader.metadata().last_index);
    Ok(())
}

#[test]
fn stalled_backup_survives_trims_another_backup_and_the_loss_of_its_source() {
    simulate(1, 3, async |cluster| {
        let client = client_of_trimmed_log(&cluster).await;
        let mut backup = client.cluster().backup().await.unwrap();
        assert_ne!(backup.source_broker(), cluster.leader().await.unwrap());
        read_and_verify_backup(&mut client.cluster().backup().await.unwrap()).await.unwrap();
        cluster.break_connections();
        sleep(LONGER_THAN_THE_LEASE).await;
        replace_records(&client).await;
        cluster.kill(backup.source_broker()).unwrap();
        read_and_verify_backup(&mut backup).await.unwrap();
    });
}

#[test]
fn finished_and_dropped_backups_release_the_log() {
    simulate(2, 3, async |cluster| {
        let client = client_of_trimmed_log(&cluster).await;
        let mut finished = client.cluster().backup().await.unwrap();
        read_and_verify_backup(&mut finished).await.unwrap();
        let other = cluster.client().await.unwrap();
        drop(other.cluster().backup().await.unwrap());
        other.close_without_flush().await;
        // The first round relocates the audit entries of earlier trims.
        replace_records(&client).await;
        replace_records(&client).await;
        assert!(first_index(&client).await > finished.metadata().last_index + 1);
    });
}

#[test]
fn backup_that_has_lost_its_hold_reports_the_trim() {
    simulate(3, 3, async |cluster| {
        let client = client_of_trimmed_log(&cluster).await;
        let process = cluster.process();
        let mut backup = process.client().await.unwrap().cluster().backup().await.unwrap();
        process.cut_off();
        sleep(LONGER_THAN_THE_LEASE).await;
        replace_records(&client).await;
        process.reconnect();
        let error = read_and_verify_backup(&mut backup).await.unwrap_err();
        assert!(matches!(error, BackupError::LogTrimmed { .. }), "{error}");
    });
}

#[test]
fn large_checkpoint_comes_from_one_broker_whenever_a_broker_stops() {
    simulate(4, 3, async |cluster| {
        let client = client_of_trimmed_log(&cluster).await;
        for batch in 0..4 {
            let keys = (0..100).map(|key| Op::put(format!("{batch}/{key:03000}"), ""));
            let transaction = keys.fold(Transaction::new(), Transaction::then);
            client.kv().transact(transaction).await.unwrap();
        }

        append_three_segments(&client).await;
        for delay_ms in [2, 3, 4] {
            let source = client.cluster().backup().await.unwrap().source_broker();
            let kill = async {
                sleep(Duration::from_millis(delay_ms)).await;
                cluster.kill(source).unwrap();
            };
            let (one, other, ()) = tokio::join!(client.cluster().backup(), client.cluster().backup(), kill);
            for mut backup in [one.unwrap(), other.unwrap()] {
                assert!(backup.metadata().state_bytes > 1 << 20, "the checkpoint has several chunks");
                read_and_verify_backup(&mut backup).await.unwrap();
            }
            cluster.restart(source).unwrap();
        }
    });
}

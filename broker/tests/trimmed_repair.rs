//! Repairs and restarts in a cluster whose brokers keep different ranges of the log.

use std::{fs, time::Duration};

use sequor_broker::{config::PartialConfig, testing::Cluster};
use sequor_client::{
    Client,
    protocol::{BrokerId, Offset, TrimRequest},
};
use sequor_wal::{BrokerIdentity, LogEnd, disk::mmap::MmapDisk, snapshot_install};
use tokio::time::sleep;

use crate::{
    backups::read_and_verify_backup,
    corruption_repair::{
        append_records, assert_records, corrupt_record, data_dir, files_with_prefix, segment_path, start,
        wait_until_repaired,
    },
    harness::run_with_timeout,
    lost_segments::append_with_one_broker_down,
};

/// Interval between two checks of the files.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

async fn trim(cluster: &Cluster, before: u64) {
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    client.call(TrimRequest { before: Offset(before), reclaim_now: true }).await.unwrap();
}

/// Damages the first segment of a stopped broker after its peers have deleted theirs, and checks that it rejoins.
fn assert_rejoins_after(damage: fn(&Cluster, BrokerId)) {
    run_with_timeout(async {
        let cluster = start().await;
        append_records(&cluster, 0, 18).await;
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        cluster.terminate(three).await.unwrap();
        trim(&cluster, 17).await;
        while [one, two].into_iter().any(|id| segment_path(&cluster, id, 1).exists()) {
            sleep(POLL_INTERVAL).await;
        }
        damage(&cluster, three);

        // One peer is sufficient, although the cluster has no leader.
        cluster.kill(one).await.unwrap();
        cluster.restart(three).await.unwrap();
        append_with_one_broker_down(&cluster, 18, 19).await;
        assert_records(&cluster, 17, 19).await;
    });
}

#[test]
fn broker_rejoins_with_a_corrupt_entry_that_its_peers_have_trimmed() {
    assert_rejoins_after(|cluster, id| {
        corrupt_record(&segment_path(cluster, id, 1), 2);
        // Without a checkpoint, startup reads the first segment.
        files_with_prefix(cluster, id, "checkpoint-")[1..]
            .iter()
            .for_each(|file| fs::remove_file(file).unwrap());
    });
}

#[test]
fn broker_rejoins_without_a_segment_that_its_peers_have_trimmed() {
    assert_rejoins_after(|cluster, id| fs::remove_file(segment_path(cluster, id, 1)).unwrap());
}

#[test]
fn broker_rejoins_after_a_crash_with_a_discarded_log() {
    assert_rejoins_after(|cluster, id| {
        let disk = MmapDisk::open(data_dir(cluster, id)).unwrap();
        let incarnation = BrokerIdentity::load(&disk).unwrap().incarnation.unwrap();
        snapshot_install::discard_log(&disk, LogEnd::read(&disk, incarnation).unwrap().unwrap()).unwrap();
    });
}

#[test]
fn single_broker_drops_a_corrupt_entry_that_it_no_longer_needs() {
    run_with_timeout(async {
        let settings = PartialConfig {
            segment_bytes: Some(8 << 20),
            scrub_minutes: Some(0),
            ..PartialConfig::default()
        };
        let cluster = Cluster::builder().broker_count(1).config_overrides(settings).start().await.unwrap();
        append_with_one_broker_down(&cluster, 0, 10).await;
        trim(&cluster, 7).await;
        append_with_one_broker_down(&cluster, 10, 11).await;
        corrupt_record(&segment_path(&cluster, BrokerId(1), 1), 1);
        wait_until_repaired(&cluster, BrokerId(1)).await;
        cluster.ready().await.unwrap();
        assert_records(&cluster, 7, 11).await;
    });
}

#[test]
fn restarted_broker_keeps_what_a_running_backup_holds() {
    run_with_timeout(async {
        let cluster = Cluster::start(1).await.unwrap();
        append_with_one_broker_down(&cluster, 0, 40).await;
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let mut backup = client.cluster().backup().await.unwrap();
        trim(&cluster, 40).await;

        let is_reclaiming = async || {
            client
                .cluster()
                .status(BrokerId(1), Duration::from_secs(30))
                .await
                .unwrap()
                .health
                .retention
                .is_reclaiming
        };
        while is_reclaiming().await {
            sleep(POLL_INTERVAL).await;
        }

        cluster.kill(BrokerId(1)).await.unwrap();
        cluster.restart(BrokerId(1)).await.unwrap();
        cluster.ready().await.unwrap();
        read_and_verify_backup(&mut backup).await.unwrap();
    });
}

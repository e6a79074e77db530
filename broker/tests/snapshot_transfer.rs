//! Snapshot transfers: the hold on the source's log, the receiver's discarded log, and resumption after a crash.

use std::sync::Arc;

use sequor_broker::core::{
    SnapshotReport,
    applied_state::snapshot::{Snapshot, SnapshotInstallStep, SnapshotReceiver, acknowledged_log_end},
};
use sequor_client::protocol::{BrokerId, ListMembersRequest, Offset, Response, TrimRequest};
use sequor_state::entry_effects::FEATURE_LEVEL;
use sequor_wal::{BrokerIdentity, Disk, LogSettings, read_gap_entries, snapshot_install};

use crate::{
    manual_cluster::*,
    retention::{fill_segments, load_newest_checkpoint, trim, write_checkpoint},
};

const RECEIVER: BrokerId = BrokerId(3);

fn settings() -> LogSettings {
    LogSettings { segment_bytes: 4 << 20, ..LogSettings::default() }
}

/// Returns a copy of the receiver's disk, and its identity.
fn copy_receiver_disk(cluster: &mut ManualCluster) -> (Arc<dyn Disk>, BrokerIdentity) {
    cluster.disks[2] = cluster.disks[2].durable_copy();
    (Arc::new(cluster.disks[2].clone()), BrokerIdentity::load(&cluster.disks[2]).unwrap())
}

fn trim_leader(cluster: &mut ManualCluster, before: u64) {
    trim(cluster, before);
    (0..2).for_each(|_| write_checkpoint(cluster, 1));
}

#[test]
fn transfer_survives_trims_and_crashes_and_needs_no_second_snapshot() {
    let mut cluster = ManualCluster::with_leader();
    cluster.partitioned_broker = Some(RECEIVER.0);
    let vote = cluster.core(3).log().vote();
    let producer = cluster.open_producer("a");
    let mut next = fill_segments(&mut cluster, producer, 0);
    trim_leader(&mut cluster, next - 5);

    let now = cluster.now;
    let (disk, identity) = copy_receiver_disk(&mut cluster);
    cluster.core(1).handle_snapshot_request(now, RECEIVER, None);
    let snapshot = Snapshot::load_newest(&cluster.disks[0]).unwrap().unwrap();
    // The reports never advance the hold, so that only its end frees the first segment.
    let next_index = snapshot.prev_entry.index + 1;
    let mut step = snapshot.install(&disk, &identity, settings()).unwrap();
    while let SnapshotInstallStep::Receive(receiver) = step {
        assert!(
            !disk.list().unwrap().iter().any(|name| name.starts_with("segment-")),
            "the old log is deleted"
        );
        assert!(snapshot_install::is_log_discarded(&*disk).unwrap());
        let gap = receiver.missing_entries();
        let progress = receiver.progress();
        let report = SnapshotReport { source_broker: Some(BrokerId(1)), next_index, progress };
        cluster.core(1).handle_snapshot_report(now, RECEIVER, report);
        let Response::ListMembers(list) = cluster.call(ListMembersRequest.into()) else {
            panic!("no members")
        };
        assert_eq!(list.members[2].snapshot, Some(progress));
        for _ in 0..2 {
            cluster.call(append_request(producer, next, &"x".repeat(900_000)));
            next += 1;
        }
        trim_leader(&mut cluster, next);

        let entries = read_gap_entries(&cluster.disks[0], gap, 1 << 20).unwrap();
        let last = entries.last().expect("the leader holds the entries").index;
        step = receiver.append(entries).unwrap();
        cluster.disks[2].simulate_power_failure(next);
        if last < snapshot.last_index {
            step = SnapshotReceiver::resume(&disk, &identity, settings()).unwrap();
            assert!(
                matches!(&step, SnapshotInstallStep::Receive(it) if it.missing_entries().prev_entry.index == last)
            );
        }
    }
    assert!(snapshot_install::finish_pending_install(&disk).unwrap());
    assert!(!snapshot_install::is_log_discarded(&*disk).unwrap());
    cluster.cores[2] = restart_from(load_newest_checkpoint(&cluster, 3), &cluster.disks[2], 3, FEATURE_LEVEL);
    assert_eq!(cluster.core(3).log().vote(), vote);
    cluster.partitioned_broker = None;
    cluster.advance_ticks(100);
    assert_eq!(cluster.core(3).applied_index(), cluster.core(1).applied_index());
    trim_leader(&mut cluster, next);
    assert!(cluster.core(1).log().first_index() > next_index, "the hold has ended");
}

#[test]
fn only_a_snapshot_with_all_acknowledged_entries_replaces_a_log() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    write_checkpoint(&mut cluster, 1);
    let old = Snapshot::load_newest(&cluster.disks[0]).unwrap().unwrap();
    cluster.call(append_request(producer, 0, "acknowledged"));
    let (disk, identity) = copy_receiver_disk(&mut cluster);
    let replace = |snapshot: &Snapshot| snapshot.replace_log(&disk, &identity, settings()).unwrap();
    let files = disk.list().unwrap();
    assert!(matches!(replace(&old), SnapshotInstallStep::Unusable(_)));
    assert_eq!(disk.list().unwrap(), files);

    // The request makes the source write a sufficient checkpoint.
    let now = cluster.now;
    assert!(!cluster.core(1).is_checkpoint_due(old.last_index, u64::MAX));
    cluster.core(1).handle_snapshot_request(now, RECEIVER, acknowledged_log_end(&*disk, &identity).unwrap());
    assert!(cluster.core(1).is_checkpoint_due(old.last_index, u64::MAX));
    write_checkpoint(&mut cluster, 1);
    let new = Snapshot::load_newest(&cluster.disks[0]).unwrap().unwrap();
    assert!(matches!(replace(&new), SnapshotInstallStep::Receive(_)));

    cluster.disks[2].simulate_power_failure(1);
    assert!(
        matches!(replace(&old), SnapshotInstallStep::Unusable(_)),
        "the broker remembers its discarded log"
    );
}

#[test]
fn snapshot_may_start_after_the_entry_that_the_leader_last_saw_acknowledged() {
    let mut cluster = ManualCluster::with_leader();
    cluster.partitioned_broker = Some(RECEIVER.0);
    let producer = cluster.open_producer("a");
    cluster.call(TrimRequest { before: Offset(0), reclaim_now: true }.into());
    write_checkpoint(&mut cluster, 1);
    let snapshot = Snapshot::load_newest(&cluster.disks[0]).unwrap().unwrap();
    let (disk, identity) = copy_receiver_disk(&mut cluster);
    let step = snapshot.replace_log(&disk, &identity, settings()).unwrap();
    assert!(matches!(step, SnapshotInstallStep::Done), "the checkpoint needs no entries");

    snapshot_install::finish_pending_install(&disk).unwrap();
    cluster.cores[2] = restart_from(load_newest_checkpoint(&cluster, 3), &cluster.disks[2], 3, FEATURE_LEVEL);
    cluster.partitioned_broker = None;
    cluster.advance_ticks(10);
    cluster.call(append_request(producer, 0, "x"));
    assert_eq!(cluster.core(3).log().last_entry_id(), cluster.core(1).log().last_entry_id());
}

//! Tests that snapshot installation replaces the broker's log and checkpoints atomically, across any crash.

use std::sync::Arc;

use bytes::Bytes;
use sequor_wal::{
    Checkpoint, Disk, EntryId, FileSection, IoPriority, Log, SyncError, disk::memory::MemoryDisk,
    open_trimmed, snapshot_install,
};

use crate::harness::{Harness, entry, entry_ids, identity, small_settings};

/// The position after which the received log starts.
const BEFORE: EntryId = EntryId { index: 100, term: 2, chained_crc: 7 };

/// Stages a log and a checkpoint as if they came from another broker. Returns the checkpoint's position.
fn stage_snapshot(disk: &Arc<dyn Disk>) -> Result<EntryId, SyncError> {
    let incoming = snapshot_install::staging_area(disk);
    let opened = open_trimmed(BEFORE, Arc::clone(&incoming), &identity(), small_settings(), |_, _| {});
    let mut log = opened.unwrap().log;
    log.append((101..=120).map(|index| entry(index, 3, format!("received {index}"))).collect()).unwrap();

    while log.durable_index() < 120 {
        while let Some(task) = log.poll_preallocate() {
            log.handle_preallocated(task.run()?);
        }
        let task = log.poll_write().expect("a spare segment is ready");
        log.handle_synced(task.run()?);
    }

    let EntryId { index, term, chained_crc } = log.last_entry_id();
    let sections = vec![FileSection::new(1, Bytes::from_static(b"received"))];
    Checkpoint { index, term, chained_crc, sections }.save(&*incoming, &IoPriority::high()).unwrap();
    Ok(log.last_entry_id())
}

/// Returns a disk with its own log and checkpoint, and a staged snapshot.
fn disk_with_staged_snapshot() -> (MemoryDisk, Arc<dyn Disk>, EntryId) {
    let mut harness = Harness::new();
    (0..20).for_each(|n| _ = harness.append_synced(1, format!("own {n}")));
    for index in [0, 5] {
        Checkpoint { index, term: 1, chained_crc: 0, sections: Vec::new() }
            .save(&harness.disk, &IoPriority::high())
            .unwrap();
    }

    let disk: Arc<dyn Disk> = Arc::new(harness.disk.clone());
    let state = stage_snapshot(&disk).unwrap();
    (harness.disk, disk, state)
}

fn open_log(disk: &Arc<dyn Disk>, state: EntryId) -> Log {
    open_trimmed(state, Arc::clone(disk), &identity(), small_settings(), |_, _| {}).unwrap().log
}

#[test]
fn committed_installation_completes_after_a_crash_at_any_step() {
    // Inject the failure one operation later in each round, until the installation succeeds.
    for failing in 1.. {
        let (memory, disk, state) = disk_with_staged_snapshot();
        snapshot_install::commit_install(&*disk).unwrap();
        memory.fail_nth_sync(failing);
        let is_done = snapshot_install::finish_pending_install(&disk).is_ok();
        memory.simulate_power_failure(failing);
        if !is_done {
            // The next start resumes the installation.
            assert!(
                snapshot_install::finish_pending_install(&disk).unwrap()
                    || !disk.list().unwrap().contains(&"install".into())
            );
        }

        assert_eq!(Checkpoint::list_indexes(&*disk).unwrap(), [120, 0], "the genesis stays");
        let mut log = open_log(&disk, state);
        assert_eq!((log.first_index(), log.last_entry_id()), (101, state));
        assert_eq!(log.entry(110).unwrap().data, "received 110");

        log.append(vec![entry(121, 3, "the next one")]).unwrap();
        assert!(!disk.list().unwrap().iter().any(|name| name.starts_with("incoming-")));
        if is_done {
            assert!(failing > 5, "the installation has several steps");
            return;
        }
    }
}

#[test]
fn uncommitted_snapshot_is_discarded() {
    let (memory, disk, _) = disk_with_staged_snapshot();
    memory.simulate_process_kill();
    assert!(!snapshot_install::finish_pending_install(&disk).unwrap());
    snapshot_install::discard_staged_files(&disk).unwrap();
    assert!(!disk.list().unwrap().iter().any(|name| name.starts_with("incoming-")));

    let own = open_log(&disk, EntryId::before_first_entry(&identity().cluster_id));
    let entries = own.entries(1, 21, u64::MAX).unwrap();
    assert_eq!(
        (entries[0].data.clone(), entry_ids(&entries)[19]),
        (Bytes::from("own 0"), own.last_entry_id())
    );
}

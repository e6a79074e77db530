//! Tests of trimmed logs: entries before a checkpoint are not needed.

use std::sync::Arc;

use sequor_wal::{
    CorruptionDetails, Disk, EntryId, OpenError, ReadError, RecoveredLog, disk::memory::MemoryDisk, open,
    open_trimmed,
};

use crate::{
    harness,
    harness::{Harness, all_entries, entry, entry_ids, identity, segment_file_name, small_settings},
};

/// Returns a log of 30 entries, seven per segment.
fn long_log() -> Harness {
    let mut harness = Harness::new();
    for n in 0..30 {
        harness.append_synced(1 + n / 10, format!("entry {}", n + 1));
    }
    harness
}

fn open_log(trimmed_to: EntryId, disk: &MemoryDisk) -> Result<RecoveredLog, OpenError> {
    disk.simulate_process_kill();
    open_trimmed(trimmed_to, Arc::new(disk.clone()), &identity(), small_settings(), |_, _| {})
}

fn expect_corruption(found: Result<RecoveredLog, OpenError>) -> CorruptionDetails {
    match found {
        Err(OpenError::Corrupt(corruption)) => corruption,
        other => panic!("expected corruption, got: {:?}", other.map(|opened| opened.log.first_index())),
    }
}

#[test]
fn segments_before_the_checkpoint_may_be_missing() {
    let harness = long_log();
    let original = all_entries(&harness.log);
    let at = |index: usize| entry_ids(&original)[index - 1];
    harness.disk.remove(&segment_file_name(1)).unwrap();
    harness.disk.remove(&segment_file_name(2)).unwrap();

    let CorruptionDetails { file, expected, .. } =
        expect_corruption(open_log(EntryId::before_first_entry(&harness::CLUSTER), &harness.disk));
    assert_eq!(
        (file, expected.as_str()),
        (segment_file_name(1), "a segment, because segment ids are contiguous")
    );

    let RecoveredLog { mut log, commit_index, .. } = open_log(at(20), &harness.disk).unwrap();
    assert_eq!((log.first_index(), log.last_entry_id(), commit_index), (15, at(30), 20));
    assert_eq!(log.entries(15, 31, u64::MAX).unwrap(), original[14..]);
    assert_eq!((log.entry_id(14).unwrap(), log.entry_id(13).unwrap()), (Some(at(14)), None));
    assert_eq!((log.term(14), log.term(13)), (Some(2), None));
    assert!(matches!(log.entry(14), Err(ReadError::OutOfRange { index: 14, first: 15, last: 30 })));

    // The trimmed log accepts appends and can be reopened.
    log.append(vec![entry(31, 3, "entry 31")]).unwrap();
    while let Some(task) = log.poll_write() {
        log.handle_synced(task.run().unwrap());
    }
    assert_eq!(open_log(at(20), &harness.disk).unwrap().log.entry(31).unwrap().data, "entry 31");
}

/// Each segment holds seven entries, so entry 14 is the last of the second segment.
#[test]
fn trim_drops_whole_segments_and_survives_a_crash_during_deletion() {
    for removed in 0..=2 {
        let mut harness = long_log();
        let original = all_entries(&harness.log);
        let at = |index: usize| entry_ids(&original)[index - 1];
        harness.log.set_commit_index(25);
        assert!(harness.log.drop_segments_before(7).is_none(), "entry 7 is needed");
        let delete_task = harness.log.drop_segments_before(20).unwrap();
        assert_eq!((harness.log.first_index(), harness.log.last_entry_id()), (15, at(30)));
        assert_eq!(harness.log.entries(15, 31, u64::MAX).unwrap(), original[14..]);
        assert_eq!((harness.log.entry_id(14).unwrap(), harness.log.term(13)), (Some(at(14)), None));
        assert!(harness.log.drop_segments_before(20).is_none(), "nothing more to trim");

        // A crash may happen before, during or after the deletion.
        match removed {
            0 => {}
            1 => harness.disk.remove(&segment_file_name(1)).unwrap(),
            _ => assert_eq!(delete_task.run().unwrap(), 2),
        }
        let log = open_log(at(20), &harness.disk).unwrap().log;
        assert_eq!(log.first_index(), 7 * removed + 1);
        assert_eq!(log.entries(15, 31, u64::MAX).unwrap(), original[14..]);
    }
}

/// A trim never drops the last segment, because it is the active one.
#[test]
fn trim_keeps_the_last_segment() {
    let mut harness = long_log();
    harness.log.set_commit_index(30);
    harness.log.drop_segments_before(31).unwrap().run().unwrap();
    assert_eq!((harness.log.first_index(), harness.log.last_index()), (29, 30));
    harness.append_synced(3, "entry 31");
    assert_eq!(harness.log.entry(31).unwrap().data, "entry 31");
}

#[test]
fn missing_segment_after_the_checkpoint_is_corruption() {
    let harness = long_log();
    let known = entry_ids(&all_entries(&harness.log));
    let at = |index: usize| known[index - 1];
    (1..=3).for_each(|id| harness.disk.remove(&segment_file_name(id)).unwrap());
    let CorruptionDetails { file, offset, expected, .. } = expect_corruption(open_log(at(20), &harness.disk));
    assert_eq!((file, offset), (segment_file_name(4), 512));
    assert!(expected.contains("entry 20"), "{expected}");
    assert!(open_log(at(21), &harness.disk).is_ok());
}

#[test]
fn log_must_contain_the_entry_of_the_checkpoint() {
    let harness = long_log();
    let last = harness.log.last_entry_id();
    let other = EntryId { chained_crc: last.chained_crc ^ 1, ..last };
    assert!(expect_corruption(open_log(other, &harness.disk)).expected.contains("entry 30"));
    let beyond = EntryId { index: 31, ..last };
    let Err(OpenError::EndLost(corruption)) = open_log(beyond, &harness.disk) else {
        panic!("entry 31 is lost")
    };
    assert!(corruption.found.contains("ends with entry 30"));
}

#[test]
fn empty_directory_starts_after_the_checkpoint() {
    let disk = MemoryDisk::new();
    let state = EntryId { index: 1000, term: 7, chained_crc: 5 };
    let RecoveredLog { mut log, commit_index, .. } = open_log(state, &disk).unwrap();
    assert_eq!((log.first_index(), log.last_entry_id(), commit_index), (1001, state, 1000));

    log.append(vec![entry(1001, 7, "the next one")]).unwrap();
    while let Some(task) = log.poll_preallocate() {
        log.handle_preallocated(task.run().unwrap());
    }

    while let Some(task) = log.poll_write() {
        log.handle_synced(task.run().unwrap());
    }
    assert_eq!(open_log(state, &disk).unwrap().log.entry(1001).unwrap().data, "the next one");
    assert!(
        open(Arc::new(disk), &identity(), small_settings()).is_err(),
        "a trimmed log needs its checkpoint"
    );
}

/// Returns a log with a truncation after entry 5, and the position of entry 8. Entries 1 to 7 were written to the first
/// segment.
fn log_with_truncation() -> (Harness, EntryId) {
    let mut harness = Harness::new();
    for n in 0..10 {
        harness.append_synced(1, format!("entry {}", n + 1));
    }

    harness.advance_term(2);
    harness.log.append(vec![entry(6, 2, "another entry 6")]).unwrap();
    harness.flush().unwrap();
    for n in 0..4 {
        harness.append_synced(2, format!("another entry {}", n + 7));
    }
    let state = harness.log.entry_id(8).unwrap().unwrap();
    (harness, state)
}

/// A crash during the deletion of segments may leave a segment whose entries a later one hides.
#[test]
fn predecessor_of_a_truncation_may_have_been_trimmed() {
    let (harness, state) = log_with_truncation();
    harness.disk.remove(&segment_file_name(1)).unwrap();

    let log = open_log(state, &harness.disk).unwrap().log;
    assert_eq!((log.first_index(), log.last_entry_id()), (6, harness.log.last_entry_id()));
    assert_eq!(log.entry(6).unwrap().data, "another entry 6");
    assert_eq!((log.term(5), log.term(6)), (Some(1), Some(2)));
}

/// The entries of a segment without a header are unknown, so the truncation may not hide all of them.
#[test]
fn truncation_does_not_hide_a_lost_header_in_the_first_segment() {
    let (harness, state) = log_with_truncation();
    harness.disk.simulate_process_kill();
    harness.disk.overwrite_durably(&segment_file_name(1), 0, &[0; 512]);
    assert_eq!(expect_corruption(open_log(state, &harness.disk)).file, segment_file_name(1));
}

/// `flush` must not block on a full disk, because the sender of a snapshot is waiting for the response.
#[test]
fn flush_returns_false_immediately_on_a_full_disk() {
    let disk = MemoryDisk::new();
    let state = EntryId { index: 1000, term: 7, chained_crc: 5 };
    let mut log = open_log(state, &disk).unwrap().log;
    log.append(vec![entry(1001, 7, "the next one")]).unwrap();
    disk.set_full(true);
    assert!(!log.flush().unwrap());

    disk.set_full(false);
    assert!(log.flush().unwrap());
    assert_eq!(
        disk.list().unwrap().iter().find(|name| name.starts_with("segment-")),
        Some(&segment_file_name(2)),
        "segment 1 is reserved for the cluster's first entry"
    );
}

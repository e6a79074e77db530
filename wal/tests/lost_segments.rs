//! Tests that a log without its newest segments is not mistaken for an older log, and can be restored from other
//! brokers.

use std::sync::Arc;

use sequor_wal::{
    Disk, EntryId, Log, LogRestorer, OpenError, RawLogItem, RepairError, RepairPlan, Vote,
    disk::memory::MemoryDisk, has_log, mark_log_end_lost, open,
};

use crate::harness::{Harness, all_entries, identity, segment_file_name, small_settings};

const VOTE: Vote = Vote { term: 9, voted_for: 2 };
/// Number of segments with entries in [`sample_log`]. Two spare segments follow.
const SEGMENTS: u64 = 5;

fn sample_log() -> Harness {
    let mut harness = Harness::new();
    while harness.disk.list().unwrap().iter().filter(|name| name.starts_with("segment-")).count() < 7 {
        let index = harness.append_synced(1, vec![7; 300]);
        harness.log.set_commit_index(index - 1);
    }
    harness.write_sync_marker();
    harness
}

fn open_log(disk: &MemoryDisk) -> Result<Log, OpenError> {
    Ok(open(Arc::new(disk.clone()), &identity(), small_settings())?.log)
}

fn without_segments_from(harness: &Harness, lost: u64) -> MemoryDisk {
    let disk = harness.disk.durable_copy();
    for id in lost..=SEGMENTS + 2 {
        disk.remove(&segment_file_name(id)).unwrap();
    }
    disk
}

fn open_restorer(disk: &MemoryDisk) -> LogRestorer {
    LogRestorer::open(Arc::new(disk.clone()), &identity(), small_settings()).unwrap()
}

#[test]
fn only_spare_segments_may_be_missing_at_the_end() {
    let harness = sample_log();
    for lost in 1..=SEGMENTS {
        let disk = without_segments_from(&harness, lost);
        for _ in 0..2 {
            let Err(OpenError::EndLost(corruption)) = open_log(&disk) else {
                panic!("segment {lost} is gone")
            };
            assert_eq!(corruption.file, segment_file_name(SEGMENTS));
        }
    }

    let only_spares = harness.disk.durable_copy();
    (1..=SEGMENTS).for_each(|id| only_spares.remove(&segment_file_name(id)).unwrap());
    assert!(matches!(open_log(&only_spares), Err(OpenError::EndLost(_))));
    assert_eq!(
        all_entries(&open_log(&without_segments_from(&harness, SEGMENTS + 1)).unwrap()),
        all_entries(&harness.log)
    );
}

#[test]
fn zeroed_newest_segment_is_not_mistaken_for_a_spare() {
    let harness = sample_log();
    let file = segment_file_name(SEGMENTS);
    for is_last in [false, true] {
        let disk =
            if is_last { without_segments_from(&harness, SEGMENTS + 1) } else { harness.disk.durable_copy() };
        disk.overwrite_durably(&file, 0, &vec![0; harness.file_content(&file).len()]);
        match open_log(&disk) {
            Err(OpenError::EndLost(corruption)) if is_last => assert_eq!(corruption.file, file),
            Err(OpenError::Corrupt(corruption)) if !is_last => assert_eq!(corruption.file, file),
            other => panic!("{other:?}"),
        }

        let plan = RepairPlan::for_segment(
            &disk,
            &identity(),
            |_| EntryId::before_first_entry(&identity().cluster_id),
            &file,
        );
        assert!(matches!(plan, Err(RepairError::UnknownRange { .. })), "{plan:?}");
    }
}

#[test]
fn repair_plan_reports_whether_the_end_of_the_log_is_known() {
    let harness = sample_log();
    for (id, is_end_known) in [(SEGMENTS - 1, true), (SEGMENTS, false)] {
        let disk = harness.disk.durable_copy();
        let file = segment_file_name(id);
        let half = harness.file_content(&file)[..2048].to_vec();
        disk.remove(&file).unwrap();
        disk.replace(&file, &half).unwrap();

        let plan = RepairPlan::for_segment(
            &disk,
            &identity(),
            |_| EntryId::before_first_entry(&identity().cluster_id),
            &file,
        )
        .unwrap();
        assert_eq!(plan.is_log_end_known(), is_end_known, "{file}");
    }
}

#[test]
fn log_is_rejected_until_its_lost_end_is_restored() {
    let harness = sample_log();
    for lost in 1..=SEGMENTS {
        let disk = without_segments_from(&harness, lost);
        mark_log_end_lost(&disk).unwrap();
        let mut last = open_restorer(&disk).last_committed_entry().unwrap();
        while last != harness.log.last_entry_id() {
            // Interrupt the restore with a crash in every round.
            disk.simulate_power_failure(last.index);
            assert!(matches!(open_log(&disk), Err(OpenError::EndLost(_))), "after entry {}", last.index);
            let mut truncated = open_restorer(&disk);
            let entries = harness.log.entries(last.index + 1, harness.log.last_index() + 1, 1000).unwrap();
            last = truncated.append(last, entries).unwrap();
            assert!(truncated.last_entry_id().index >= last.index);
        }

        open_restorer(&disk).finish_with_vote(&identity(), VOTE).unwrap();
        let restored = open_log(&disk).unwrap();
        assert_eq!(
            (all_entries(&restored), restored.vote()),
            (all_entries(&harness.log), VOTE),
            "without segment {lost}"
        );

        let inspection = sequor_wal::inspect(&disk).unwrap();
        let blocks = inspection.iter_blocks_and_entries(0).filter_map(|item| match item.unwrap() {
            RawLogItem::Block(block) => Some(block.entry_count),
            _ => None,
        });
        assert_eq!(blocks.last(), Some(0), "the restored log ends with a sync marker");
    }
}

#[test]
fn restore_replaces_uncommitted_entries() {
    let harness = sample_log();
    let mut other = Harness::new();
    let disk = without_segments_from(&harness, 4);
    let remaining = open_restorer(&disk);
    let committed = remaining.last_committed_entry().unwrap();
    let last = remaining.last_entry_id();
    drop(remaining);
    assert!(committed.index < last.index);

    for index in 1..=committed.index {
        other.append_synced(1, harness.log.entry(index).unwrap().data);
    }
    other.advance_term(3);
    other.append_synced(3, "of a later leader");

    let mut truncated = open_restorer(&disk);
    truncated
        .append(committed, other.log.entries(committed.index + 1, committed.index + 2, 1000).unwrap())
        .unwrap();
    assert_eq!(truncated.last_entry_id(), other.log.last_entry_id());
    assert_eq!(truncated.highest_durable_term(), 3);
}

#[test]
fn unreadable_newest_segments_can_be_deleted() {
    let harness = sample_log();
    let disk = harness.disk.durable_copy();
    LogRestorer::delete_segments_from(&disk, &segment_file_name(4)).unwrap();
    assert_eq!(disk.list().unwrap().last(), Some(&"vote".to_owned()));
    assert!(
        !disk.list().unwrap().contains(&segment_file_name(4))
            && disk.list().unwrap().contains(&segment_file_name(3))
    );
}

#[test]
fn has_log_is_true_after_the_first_open() {
    let disk = MemoryDisk::new();
    assert!(!has_log(&disk).unwrap());
    drop(open_log(&disk).unwrap());
    assert!(has_log(&disk).unwrap());
    assert_eq!(
        open_restorer(&disk).last_committed_entry().unwrap(),
        EntryId::before_first_entry(&identity().cluster_id)
    );
}

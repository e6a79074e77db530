//! Tests that a log without its newest segments is not mistaken for an older log, and can be restored from other
//! brokers.

use std::sync::Arc;

use sequor_wal::{
    Disk, EntryId, Log, LogRestorer, OpenError, RawLogItem, RepairError, RepairPlan, Vote,
    disk::memory::MemoryDisk, has_log, mark_end_lost, open,
};

use crate::harness::{Harness, all_entries, identity, segment, small_settings};

const VOTE: Vote = Vote { term: 9, voted_for: 2 };
/// Number of segments with entries in [`log`]. Two spare segments follow.
const SEGMENTS: u64 = 5;

fn log() -> Harness {
    let mut harness = Harness::new();
    while harness.disk.list().unwrap().iter().filter(|name| name.starts_with("segment-")).count() < 7 {
        let index = harness.put(1, vec![7; 300]);
        harness.log.set_commit(index - 1);
    }
    harness.sync_marker();
    harness
}

fn opened(disk: &MemoryDisk) -> Result<Log, OpenError> {
    Ok(open(Arc::new(disk.clone()), &identity(), small_settings())?.log)
}

fn without_segments_from(harness: &Harness, lost: u64) -> MemoryDisk {
    let disk = harness.disk.durable_copy();
    for id in lost..=SEGMENTS + 2 {
        disk.remove(&segment(id)).unwrap();
    }
    disk
}

fn truncated(disk: &MemoryDisk) -> LogRestorer {
    LogRestorer::open(Arc::new(disk.clone()), &identity(), small_settings()).unwrap()
}

#[test]
fn only_spare_segments_may_be_missing_at_the_end() {
    let harness = log();
    for lost in 1..=SEGMENTS {
        let disk = without_segments_from(&harness, lost);
        for _ in 0..2 {
            let Err(OpenError::EndLost(corruption)) = opened(&disk) else { panic!("segment {lost} is gone") };
            assert_eq!(corruption.file, segment(SEGMENTS));
        }
    }
    let only_spares = harness.disk.durable_copy();
    (1..=SEGMENTS).for_each(|id| only_spares.remove(&segment(id)).unwrap());
    assert!(matches!(opened(&only_spares), Err(OpenError::EndLost(_))));
    assert_eq!(
        all_entries(&opened(&without_segments_from(&harness, SEGMENTS + 1)).unwrap()),
        all_entries(&harness.log)
    );
}

#[test]
fn zeroed_newest_segment_is_not_mistaken_for_a_spare() {
    let (harness, file) = (log(), segment(SEGMENTS));
    for is_last in [false, true] {
        let disk = match is_last {
            true => without_segments_from(&harness, SEGMENTS + 1),
            false => harness.disk.durable_copy(),
        };
        disk.overwrite(&file, 0, &vec![0; harness.image(&file).len()]);
        match opened(&disk) {
            Err(OpenError::EndLost(corruption)) if is_last => assert_eq!(corruption.file, file),
            Err(OpenError::Corrupt(corruption)) if !is_last => assert_eq!(corruption.file, file),
            other => panic!("{other:?}"),
        }
        let plan = RepairPlan::plan(&disk, &identity(), EntryId::start(&identity().cluster), &file);
        assert!(matches!(plan, Err(RepairError::UnknownRange { .. })), "{plan:?}");
    }
}

#[test]
fn repair_plan_reports_whether_the_end_of_the_log_is_known() {
    let harness = log();
    for (id, is_end_known) in [(SEGMENTS - 1, true), (SEGMENTS, false)] {
        let (disk, file) = (harness.disk.durable_copy(), segment(id));
        let half = harness.image(&file)[..2048].to_vec();
        disk.remove(&file).unwrap();
        disk.replace(&file, &half).unwrap();
        let plan = RepairPlan::plan(&disk, &identity(), EntryId::start(&identity().cluster), &file).unwrap();
        assert_eq!(plan.is_end_known(), is_end_known, "{file}");
    }
}

#[test]
fn log_is_rejected_until_its_lost_end_is_restored() {
    let harness = log();
    for lost in 1..=SEGMENTS {
        let disk = without_segments_from(&harness, lost);
        mark_end_lost(&disk).unwrap();
        let mut last = truncated(&disk).committed().unwrap();
        while last != harness.log.last() {
            // Interrupt the restore with a crash in every round.
            disk.crash(last.index);
            assert!(matches!(opened(&disk), Err(OpenError::EndLost(_))), "after entry {}", last.index);
            let mut truncated = truncated(&disk);
            let entries = harness.log.entries(last.index + 1, harness.log.last_index() + 1, 1000).unwrap();
            last = truncated.append(last, entries).unwrap();
            assert!(truncated.last().index >= last.index);
        }
        truncated(&disk).finish(&identity(), VOTE).unwrap();
        let restored = opened(&disk).unwrap();
        assert_eq!(
            (all_entries(&restored), restored.vote()),
            (all_entries(&harness.log), VOTE),
            "without segment {lost}"
        );
        let inspection = sequor_wal::inspect(&disk).unwrap();
        let blocks = inspection.iter_raw(0).filter_map(|item| match item.unwrap() {
            RawLogItem::Block(block) => Some(block.entries),
            _ => None,
        });
        assert_eq!(blocks.last(), Some(0), "the restored log ends with a sync marker");
    }
}

#[test]
fn restore_replaces_uncommitted_entries() {
    let (harness, mut other) = (log(), Harness::new());
    let disk = without_segments_from(&harness, 4);
    let remaining = truncated(&disk);
    let (committed, last) = (remaining.committed().unwrap(), remaining.last());
    drop(remaining);
    assert!(committed.index < last.index);
    for index in 1..=committed.index {
        other.put(1, harness.log.entry(index).unwrap().data);
    }
    other.advance_term(3);
    other.put(3, "of a later leader");
    let mut truncated = truncated(&disk);
    truncated
        .append(committed, other.log.entries(committed.index + 1, committed.index + 2, 1000).unwrap())
        .unwrap();
    assert_eq!(truncated.last(), other.log.last());
    assert_eq!(truncated.latest_term(), 3);
}

#[test]
fn unreadable_newest_segments_can_be_deleted() {
    let harness = log();
    let disk = harness.disk.durable_copy();
    LogRestorer::delete_segments_from(&disk, &segment(4)).unwrap();
    assert_eq!(disk.list().unwrap().last(), Some(&"vote".to_owned()));
    assert!(!disk.list().unwrap().contains(&segment(4)) && disk.list().unwrap().contains(&segment(3)));
}

#[test]
fn has_log_is_true_after_the_first_open() {
    let disk = MemoryDisk::new();
    assert!(!has_log(&disk).unwrap());
    drop(opened(&disk).unwrap());
    assert!(has_log(&disk).unwrap());
    assert_eq!(truncated(&disk).committed().unwrap(), EntryId::start(&identity().cluster));
}

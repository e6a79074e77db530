//! Tests that an inspection finds everything that recovery rejects, not only the first fault, and nothing else.

use std::sync::Arc;

use proptest::prelude::*;
use sequor_wal::{
    BlockKind, BrokerIdentity, Checkpoint, CorruptionDetails, Disk, Entry, FINDINGS_MAX, InspectError,
    InspectionReport, IoPriority, OpenError, RawBlock, RawEntry, RawLogItem, Vote, disk::memory::MemoryDisk,
    initial_chained_crc, inspect, open,
};

use crate::harness::{
    CLUSTER, Harness, all_entries, entry, entry_ids, identity, segment_file_name, small_settings,
};

/// A block with one small entry takes one sector, and the first block follows the segment header.
const SECTOR: u64 = 512;

/// Returns a harness whose directory also has an identity and an initial checkpoint, like a broker's.
fn new_harness() -> Harness {
    let disk = MemoryDisk::new();
    initial_checkpoint().save(&disk, &IoPriority::high()).unwrap();
    BrokerIdentity::create(&disk, &identity()).unwrap();
    Harness::open(disk, small_settings()).unwrap()
}

fn initial_checkpoint() -> Checkpoint {
    Checkpoint { index: 0, term: 0, chained_crc: initial_chained_crc(&CLUSTER), sections: Vec::new() }
}

fn harness_with_entries(entries: u64) -> Harness {
    let mut harness = new_harness();
    for n in 1..=entries {
        harness.append_synced(1, format!("entry {n}"));
    }
    harness
}

/// Inspects a directory, and asserts that the inspection changes nothing.
fn inspect_read_only(disk: &MemoryDisk) -> InspectionReport {
    let before = (file_contents(disk), disk.total_counters());
    let inspection = inspect(disk).unwrap();
    raw_items(&inspection);
    assert_eq!((file_contents(disk), disk.total_counters()), before, "an inspection changes nothing");
    inspection
}

fn file_contents(disk: &MemoryDisk) -> Vec<(String, Vec<u8>)> {
    disk.list().unwrap().into_iter().map(|name| (name.clone(), disk.file_content(&name).unwrap())).collect()
}

fn finding_locations(inspection: &InspectionReport) -> Vec<(String, u64)> {
    inspection
        .findings()
        .first_findings()
        .iter()
        .map(|corruption| (corruption.file.clone(), corruption.offset))
        .collect()
}

fn raw_items(inspection: &InspectionReport) -> Vec<RawLogItem> {
    inspection.iter_blocks_and_entries(0).map(Result::unwrap).collect()
}

fn blocks(inspection: &InspectionReport) -> Vec<RawBlock> {
    let block = |item| if let RawLogItem::Block(block) = item { Some(block) } else { None };
    raw_items(inspection).into_iter().filter_map(block).collect()
}

fn entries(inspection: &InspectionReport) -> Vec<RawEntry> {
    let entry = |item| if let RawLogItem::Entry(entry) = item { Some(entry) } else { None };
    raw_items(inspection).into_iter().filter_map(entry).collect()
}

fn visible_entries(inspection: &InspectionReport) -> Vec<Entry> {
    entries(inspection)
        .into_iter()
        .filter(|entry| !entry.is_hidden_by_truncation)
        .map(|entry| entry.entry)
        .collect()
}

#[test]
fn valid_directory_has_no_findings() {
    let mut harness = harness_with_entries(9);
    harness.log.set_vote(Vote { term: 1, voted_for: 2 });
    harness.log.set_commit_index(8);
    harness.append_synced(1, "the last");
    harness.write_sync_marker();

    let inspection = inspect_read_only(&harness.disk);
    assert!(inspection.findings().is_empty(), "{:?}", inspection.findings());
    assert_eq!(inspection.torn_write(), None);
    assert_eq!(inspection.identity(), Some(&identity()));
    assert_eq!(inspection.vote(), Some(Vote { term: 1, voted_for: 2 }));
    assert_eq!((inspection.last_entry(), inspection.commit_index()), (harness.log.last_entry_id(), 8));
    assert_eq!((inspection.used_segment_count(), inspection.spare_segment_count()), (2, 2));
}

#[test]
fn never_started_directory_has_no_findings() {
    let disk = MemoryDisk::new();
    initial_checkpoint().save(&disk, &IoPriority::high()).unwrap();
    BrokerIdentity::create(&disk, &BrokerIdentity { incarnation: None, ..identity() }).unwrap();
    let inspection = inspect_read_only(&disk);
    assert!(inspection.findings().is_empty());
    assert_eq!(
        (inspection.vote(), inspection.last_entry().index, inspection.used_segment_count()),
        (None, 0, 0)
    );
    assert!(matches!(inspect(&MemoryDisk::new()), Err(InspectError::NoData)));
}

#[test]
fn iterator_yields_every_block_and_entry_with_its_offset() {
    let mut harness = harness_with_entries(2);
    harness.log.set_commit_index(1);
    harness.advance_term(2);
    harness.log.append(vec![entry(3, 2, "three"), entry(4, 2, vec![4; 600])]).unwrap();
    harness.flush().unwrap();
    harness.write_sync_marker();

    let inspection = inspect_read_only(&harness.disk);
    let summary = |block: &RawBlock| {
        (block.file_offset, block.kind, block.entry_count, block.durable_index, block.commit_index)
    };
    assert_eq!(
        blocks(&inspection).iter().map(summary).collect::<Vec<_>>(),
        [
            (SECTOR, BlockKind::First, 1, 0, 0),
            (2 * SECTOR, BlockKind::Follows, 1, 1, 0),
            (3 * SECTOR, BlockKind::Follows, 2, 2, 1),
            (5 * SECTOR, BlockKind::Follows, 0, 4, 1),
        ]
    );

    let image = harness.file_content(&segment_file_name(1));
    for block in blocks(&inspection) {
        let at = usize::try_from(block.file_offset).unwrap();
        assert_eq!(image[at + 60..at + 64], block.crc.to_le_bytes());
        assert_eq!(&*block.file, segment_file_name(1));
        assert!(block.unpadded_bytes <= 2 * SECTOR);
    }

    let all = all_entries(&harness.log);
    assert_eq!(visible_entries(&inspection), all);
    for (raw, position) in entries(&inspection).iter().zip(entry_ids(&all)) {
        assert_eq!((raw.entry.index, raw.chained_crc), (position.index, position.chained_crc));
        let at = usize::try_from(raw.file_offset).unwrap();
        assert_eq!(
            image[at + 8..at + 16],
            position.index.to_le_bytes(),
            "the entry header is at that offset"
        );
    }
}

#[test]
fn iterator_can_start_at_a_later_segment() {
    let harness = harness_with_entries(20);
    let inspection = inspect_read_only(&harness.disk);
    let first = |from| match inspection.iter_blocks_and_entries(from).next() {
        Some(Ok(RawLogItem::Block(block))) => Some(block.prev_entry.index + 1),
        None => None,
        other => panic!("{other:?}"),
    };
    assert_eq!(["0", "7", "8", "20"].map(|from| first(from.parse().unwrap())), [1, 1, 8, 15].map(Some));
    assert_eq!(first(21), None);
}

#[test]
fn truncated_blocks_and_entries_are_marked_hidden() {
    let mut harness = harness_with_entries(5);
    harness.log.append(vec![entry(4, 2, "another 4")]).unwrap();
    harness.flush().unwrap();
    harness.append_synced(2, "another 5");
    let inspection = inspect_read_only(&harness.disk);
    let summary: Vec<_> = entries(&inspection)
        .iter()
        .map(|e| (e.entry.index, e.entry.term, e.is_hidden_by_truncation))
        .collect();

    let expected = [
        (1, 1, false),
        (2, 1, false),
        (3, 1, false),
        (4, 1, true),
        (5, 1, true),
        (4, 2, false),
        (5, 2, false),
    ];
    assert_eq!(summary, expected);
    let hidden: Vec<_> = blocks(&inspection).iter().map(|block| block.is_hidden_by_truncation).collect();
    assert_eq!(hidden, expected.map(|(_, _, hidden)| hidden), "each entry has its own block");
    assert_eq!(visible_entries(&inspection), all_entries(&harness.log));
}

#[test]
fn every_corrupt_block_is_a_finding() {
    let harness = harness_with_entries(30);
    for (id, sector) in [(1, 2), (1, 3), (1, 6), (3, 1), (4, 7)] {
        harness.disk.flip_bit(&segment_file_name(id), sector * SECTOR + 80, 3);
    }
    let inspection = inspect_read_only(&harness.disk);

    // Two adjacent corrupt blocks count as one finding.
    let expected =
        [(1, 2), (1, 6), (3, 1), (4, 7)].map(|(id, sector)| (segment_file_name(id), sector * SECTOR));
    assert_eq!(finding_locations(&inspection), expected, "{:?}", inspection.findings());
    assert_eq!(inspection.findings().total_count(), 4);
    assert_eq!(inspection.last_entry().index, 1, "the last entry before the first finding");
    assert_eq!(inspection.torn_write(), None);
    assert_eq!(entries(&inspection).len(), 25, "all other entries are still listed");
}

#[test]
fn zeroed_block_is_a_finding() {
    let harness = harness_with_entries(20);
    harness.disk.overwrite_durably(&segment_file_name(2), 7 * SECTOR, &[0; 512]);
    harness.disk.overwrite_durably(&segment_file_name(1), 4 * SECTOR, &[0; 512]);
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(
        finding_locations(&inspection),
        [(segment_file_name(1), 4 * SECTOR), (segment_file_name(3), SECTOR)]
    );
    let [first, second] = inspection.findings().first_findings() else { panic!() };
    assert_eq!(first.found, "zeros");
    assert!(second.found.starts_with("Roll after entry 14 "), "{second}");
}

#[test]
fn torn_tail_is_not_a_finding() {
    let mut harness = harness_with_entries(2);
    harness.log.append(vec![entry(3, 1, vec![7; 1000])]).unwrap();
    harness.write_without_sync();
    harness.disk.flip_bit(&segment_file_name(1), 3 * SECTOR + 700, 0);
    let inspection = inspect_read_only(&harness.disk);
    assert!(inspection.findings().is_empty(), "{:?}", inspection.findings());
    let torn = inspection.torn_write().unwrap();
    assert_eq!((torn.file.clone(), torn.offset), (segment_file_name(1), 3 * SECTOR));
    assert_eq!(inspection.last_entry().index, 2);

    let mut harness = harness.restart().unwrap();
    harness.append_synced(2, "another entry 3");
    let inspection = inspect_read_only(&harness.disk);
    assert!(
        inspection.findings().is_empty() && inspection.torn_write().is_none(),
        "the truncation hides the torn tail"
    );
    let faults = |item: &RawLogItem| {
        matches!(item, RawLogItem::Fault(fault)
        if fault.is_hidden_by_truncation && !fault.is_followed_by_valid_block)
    };
    assert_eq!(raw_items(&inspection).iter().filter(|item| faults(item)).count(), 1);
}

#[test]
fn corruption_and_torn_tail_are_reported_separately() {
    let mut harness = harness_with_entries(5);
    harness.log.append(vec![entry(6, 1, vec![7; 700])]).unwrap();
    harness.write_without_sync();
    harness.disk.flip_bit(&segment_file_name(1), 2 * SECTOR + 90, 0);
    harness.disk.flip_bit(&segment_file_name(1), 6 * SECTOR + 600, 0);
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(finding_locations(&inspection), [(segment_file_name(1), 2 * SECTOR)]);
    assert_eq!(inspection.torn_write().unwrap().offset, 6 * SECTOR);
}

#[test]
fn truncation_after_corruption_still_hides_later_faults() {
    let mut harness = harness_with_entries(12);
    harness.advance_term(2);
    harness.log.append(vec![entry(11, 2, "another 11")]).unwrap();
    harness.flush().unwrap();
    harness.disk.flip_bit(&segment_file_name(1), 3 * SECTOR + 90, 0);
    harness.disk.flip_bit(&segment_file_name(2), 5 * SECTOR + 90, 0);
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(finding_locations(&inspection), [(segment_file_name(1), 3 * SECTOR)], "entry 12 is hidden");

    let visible_ids: Vec<_> =
        visible_entries(&inspection).iter().map(|entry| (entry.index, entry.term)).collect();
    assert_eq!(visible_ids.last(), Some(&(11, 2)));
    assert!(!visible_ids.contains(&(11, 1)) && !visible_ids.contains(&(12, 1)));
}

#[test]
fn missing_segment_is_one_finding_and_later_segments_are_checked() {
    let harness = harness_with_entries(30);
    harness.disk.remove(&segment_file_name(2)).unwrap();
    harness.disk.flip_bit(&segment_file_name(4), 3 * SECTOR + 90, 0);
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(
        finding_locations(&inspection),
        [(segment_file_name(2), 0), (segment_file_name(4), 3 * SECTOR)]
    );
    assert_eq!(inspection.findings().first_findings()[0].found, "no file");
    assert_eq!(inspection.last_entry().index, 7);
}

#[test]
fn segment_of_another_cluster_or_format_is_a_finding() {
    let harness = harness_with_entries(20);
    let other = BrokerIdentity { cluster_id: [9; 16], ..identity() };
    let disk = MemoryDisk::new();
    let mut log = open(Arc::new(disk.clone()), &other, small_settings()).unwrap().log;
    while let Some(task) = log.poll_preallocate() {
        log.handle_preallocated(task.run().unwrap());
    }

    harness.disk.overwrite_durably(
        &segment_file_name(2),
        0,
        &disk.file_content(&segment_file_name(2)).unwrap(),
    );
    harness.set_segment_format(&segment_file_name(3), 7);
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(finding_locations(&inspection), [(segment_file_name(2), 32), (segment_file_name(3), 4)]);
    assert!(inspection.findings().first_findings()[0].found.contains("another cluster"));
    assert_eq!(inspection.findings().first_findings()[1].found, "format 7");
}

#[test]
fn stale_vote_file_is_a_finding() {
    let mut harness = harness_with_entries(1);
    let older = harness.file_content("vote");
    harness.append_synced(3, "of a term that it does not know");
    harness.disk.replace("vote", &older).unwrap();
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!((finding_locations(&inspection), inspection.vote()), (vec![("vote".into(), 0)], None));
}

#[test]
fn every_invalid_copy_of_the_vote_is_a_finding() {
    let mut harness = harness_with_entries(1);
    harness.log.set_vote(Vote { term: 3, voted_for: 2 });
    harness.flush().unwrap();
    harness.disk.flip_bit("vote", 4096 + 17, 0);
    harness.disk.flip_bit("vote", 2 * 4096 + 17, 0);

    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(finding_locations(&inspection), [("vote".into(), 4096), ("vote".into(), 8192)]);
    assert_eq!(
        inspection.vote(),
        Some(Vote { term: 3, voted_for: 2 }),
        "each generation still has a valid copy"
    );

    harness.disk.flip_bit("vote", 3 * 4096 + 17, 0);
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!((finding_locations(&inspection), inspection.vote()), (vec![("vote".into(), 4096)], None));
    harness.disk.remove("vote").unwrap();
    assert_eq!(inspect_read_only(&harness.disk).findings().first_findings()[0].found, "no file");
}

#[test]
fn log_is_checked_even_if_metadata_files_are_corrupt() {
    let harness = harness_with_entries(3);
    harness.disk.flip_bit("identity", 20, 0);
    harness.disk.flip_bit("checkpoint-00000000000000000000", 30, 0);
    harness.disk.flip_bit(&segment_file_name(1), 2 * SECTOR + 90, 0);
    let inspection = inspect_read_only(&harness.disk);
    let files: Vec<_> = finding_locations(&inspection).into_iter().map(|(file, _)| file).collect();
    assert_eq!(files, ["identity", "checkpoint-00000000000000000000", &segment_file_name(1)]);
    assert!(inspection.identity().is_none());

    harness.disk.remove("identity").unwrap();
    harness.disk.remove("checkpoint-00000000000000000000").unwrap();
    let found_texts: Vec<_> = inspect_read_only(&harness.disk)
        .findings()
        .first_findings()
        .iter()
        .map(|f| f.found.clone())
        .collect();
    assert_eq!(found_texts[..2], ["no file", "no file"]);
}

#[test]
fn checkpoint_that_does_not_match_the_log_is_a_finding() {
    let harness = harness_with_entries(3);
    let at = harness.log.entry_id(2).unwrap().unwrap();
    let checkpoint =
        Checkpoint { index: 2, term: at.term, chained_crc: at.chained_crc, sections: Vec::new() };
    checkpoint.save(&harness.disk, &IoPriority::high()).unwrap();
    assert!(inspect_read_only(&harness.disk).findings().is_empty());

    Checkpoint { chained_crc: at.chained_crc ^ 1, ..checkpoint }
        .save(&harness.disk, &IoPriority::high())
        .unwrap();
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(finding_locations(&inspection), [("checkpoint-00000000000000000002".into(), 0)]);
}

#[test]
fn findings_beyond_the_limit_are_counted() {
    let harness = harness_with_entries(7 * 2 * FINDINGS_MAX as u64);
    let segments = 2 * FINDINGS_MAX as u64;
    for id in 1..=segments {
        harness.disk.flip_bit(&segment_file_name(id), 2 * SECTOR + 90, 0);
        harness.disk.flip_bit(&segment_file_name(id), 5 * SECTOR + 90, 0);
    }
    let inspection = inspect_read_only(&harness.disk);
    assert_eq!(inspection.findings().first_findings().len(), FINDINGS_MAX);
    assert_eq!(inspection.findings().total_count(), 2 * segments);
}

/// An operation on the log before its directory is inspected.
#[derive(Clone, Debug)]
enum Step {
    Put(u16),
    Commit,
    Truncate(u8),
    Vote,
    SyncMarker,
    WriteOnly(u16),
    Restart,
}

/// A fault that is injected into the segment files.
#[derive(Clone, Debug)]
enum DiskFault {
    Flip(prop::sample::Index, prop::sample::Index, u8),
    Sector(prop::sample::Index, prop::sample::Index),
    Remove(prop::sample::Index),
}

fn arbitrary_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..1400_u16).prop_map(Step::Put),
        2 => Just(Step::Commit),
        3 => (1..6_u8).prop_map(Step::Truncate),
        1 => Just(Step::Vote),
        2 => Just(Step::SyncMarker),
        1 => (0..1400_u16).prop_map(Step::WriteOnly),
        1 => Just(Step::Restart),
    ]
}

fn disk_fault() -> impl Strategy<Value = DiskFault> {
    let index = any::<prop::sample::Index>;
    prop_oneof![
        6 => (index(), index(), 0..8_u8).prop_map(|(file, byte, bit)| DiskFault::Flip(file, byte, bit)),
        3 => (index(), index()).prop_map(|(file, sector)| DiskFault::Sector(file, sector)),
        1 => index().prop_map(DiskFault::Remove),
    ]
}

fn run_steps(mut harness: Harness, steps: &[Step]) -> Harness {
    for (term, step) in (1..).zip(steps) {
        let next = harness.log.last_index() + 1;
        match step {
            Step::Put(bytes) => drop(harness.append_synced(term, vec![term as u8; usize::from(*bytes)])),
            Step::Commit => harness.log.set_commit_index(next - 1),
            Step::Truncate(back) => {
                let index = next.saturating_sub(u64::from(*back)).max(harness.log.commit_index() + 1);
                harness.advance_term(term);
                harness.log.append(vec![entry(index, term, "instead")]).unwrap();
                harness.flush().unwrap();
            }
            Step::Vote => {
                harness.log.set_vote(Vote { term, voted_for: 1 });
                harness.flush().unwrap();
            }
            Step::SyncMarker => harness.write_sync_marker(),
            Step::WriteOnly(bytes) => {
                harness.advance_term(term);
                harness.log.append(vec![entry(next, term, vec![9; usize::from(*bytes)])]).unwrap();
                harness.preallocate_spares().unwrap();
                harness.write_without_sync();
                harness.disk.simulate_power_failure(term);
                harness = Harness::open(harness.disk, small_settings()).unwrap();
            }
            Step::Restart => harness = harness.restart().unwrap(),
        }
    }
    harness
}

fn apply_fault(disk: &MemoryDisk, fault: &DiskFault) {
    let names: Vec<_> =
        disk.list().unwrap().into_iter().filter(|name| name.starts_with("segment-")).collect();
    if names.is_empty() {
        return;
    }

    let used = |name: &str| {
        let image = disk.file_content(name).unwrap();
        image.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1
    };
    match fault {
        DiskFault::Flip(file, byte, bit) => {
            let name = file.get(&names);
            disk.flip_bit(name, byte.index(used(name)) as u64, *bit);
        }
        DiskFault::Sector(file, sector) => {
            let name = file.get(&names);
            let sector = sector.index(used(name).div_ceil(512)) as u64;
            let left = disk.file_content(name).unwrap().len() as u64 - sector * SECTOR;
            disk.overwrite_durably(name, sector * SECTOR, &vec![0; left.min(SECTOR) as usize]);
        }
        DiskFault::Remove(file) => disk.remove(file.get(&names).as_str()).unwrap(),
    }
}

/// Copies all files to a new disk.
fn copy_disk(disk: &MemoryDisk) -> MemoryDisk {
    let copy = MemoryDisk::new();
    for (name, image) in file_contents(disk) {
        copy.replace(&name, &image).unwrap();
    }
    copy
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// For any operations and faults: recovery fails exactly when there are findings, its error is one of them, and a
    /// recovered log equals the visible entries of the inspection.
    #[test]
    fn inspection_and_recovery_agree(
        steps in prop::collection::vec(arbitrary_step(), 0..40),
        faults in prop::collection::vec(disk_fault(), 0..4),
    ) {
        let harness = run_steps(new_harness(), &steps);
        faults.iter().for_each(|fault| apply_fault(&harness.disk, fault));
        let inspection = inspect_read_only(&harness.disk);
        match open(Arc::new(copy_disk(&harness.disk)), &identity(), small_settings()) {
            Ok(opened) => {
                prop_assert!(inspection.findings().is_empty(), "{:?}", inspection.findings());
                prop_assert_eq!(inspection.last_entry(), opened.log.last_entry_id());
                prop_assert_eq!(inspection.commit_index(), opened.commit_index);
                prop_assert_eq!(visible_entries(&inspection), all_entries(&opened.log));
            }
            Err(OpenError::Corrupt(corruption) | OpenError::EndLost(corruption)) => {
                let found: &[CorruptionDetails] = inspection.findings().first_findings();
                prop_assert!(found.contains(&corruption), "{} is not among {:?}", corruption, found);
            }
            Err(OpenError::WrongFormat { file, .. } | OpenError::WrongCluster { file } | OpenError::WrongIncarnation { file }) => {
                prop_assert!(finding_locations(&inspection).iter().any(|(found, _)| *found == file));
            }
            Err(error) => prop_assert!(false, "{}", error),
        }
    }
}

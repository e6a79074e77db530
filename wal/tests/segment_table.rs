//! Tests of recovery with a segment table, which reads only the later segments. The crash tests (`crash.rs`) use
//! segment tables too.

use std::sync::Arc;

use sequor_wal::{
    Checkpoint, Disk, EntryId, IoPriority, OpenError, ReadError, RecoveredLog, SegmentTable,
    disk::memory::MemoryDisk, open_with_segment_table,
};

use crate::{
    harness,
    harness::{Harness, all_entries, entry, entry_ids, identity, segment_file_name, small_settings},
};

/// Returns a log of 30 committed entries, seven per segment.
fn long_log() -> Harness {
    let mut harness = Harness::new();
    for n in 0..30 {
        harness.append_synced(1 + n / 10, format!("entry {}", n + 1));
    }
    harness.log.set_commit_index(30);
    harness
}

/// Returns the table after a round trip through a checkpoint.
fn round_trip_through_checkpoint(table: &SegmentTable) -> SegmentTable {
    let disk = MemoryDisk::new();
    let EntryId { index, term, chained_crc } = table.last_entry();
    Checkpoint { index, term, chained_crc, sections: vec![table.to_section()] }
        .save(&disk, &IoPriority::high())
        .unwrap();
    SegmentTable::from_checkpoint(&Checkpoint::load_latest(&disk).unwrap().unwrap()).expect("a table")
}

/// Opens the log, and also returns the number of segments that were read.
fn open_counting_reads(
    table: &SegmentTable,
    trimmed_to: EntryId,
    disk: &MemoryDisk,
) -> Result<(RecoveredLog, u64), OpenError> {
    disk.simulate_process_kill();
    let mut read = 0;
    let disk = Arc::new(disk.clone());
    open_with_segment_table(Some(table), trimmed_to, disk, &identity(), small_settings(), |_, _| read += 1)
        .map(|opened| (opened, read))
}

fn initial_entry_id() -> EntryId {
    EntryId::before_first_entry(&harness::CLUSTER)
}

#[test]
fn recovery_with_a_table_reads_only_later_segments() {
    let harness = long_log();
    let original = all_entries(&harness.log);
    let table = round_trip_through_checkpoint(&harness.log.segment_table(30));
    assert_eq!(table.last_entry(), entry_ids(&original)[27], "four full segments");

    let (RecoveredLog { log, commit_index, .. }, read) =
        open_counting_reads(&table, initial_entry_id(), &harness.disk).unwrap();
    assert_eq!((commit_index, read), (28, 3), "the last one with entries, and two spares");
    assert_eq!((log.first_index(), log.last_entry_id()), (1, harness.log.last_entry_id()));
    assert_eq!(all_entries(&log), original);
    let terms = |log: &sequor_wal::Log| (0..=31).map(|index| log.term(index)).collect::<Vec<_>>();
    assert_eq!(terms(&log), terms(&harness.log));
    assert_eq!(round_trip_through_checkpoint(&log.segment_table(30)), table);
}

#[test]
fn table_excludes_uncommitted_entries() {
    let harness = long_log();
    assert_eq!(harness.log.segment_table(20).last_entry().index, 14);
    assert_eq!(harness.log.segment_table(21).last_entry().index, 21);

    let mut harness = Harness::new();
    for n in 0..30 {
        harness.append_synced(1, format!("entry {}", n + 1));
    }
    harness.log.set_commit_index(10);
    let table = harness.log.segment_table(u64::MAX);
    assert_eq!(table.last_entry().index, 7);

    // A leader of a later term truncates the log in the second segment.
    harness.advance_term(2);
    harness.log.append(vec![entry(11, 2, "another entry 11")]).unwrap();
    harness.flush().unwrap();
    let original = all_entries(&harness.log);
    assert_eq!(original.len(), 11);

    let (found, _) =
        open_counting_reads(&round_trip_through_checkpoint(&table), initial_entry_id(), &harness.disk)
            .unwrap();
    let mut harness = Harness::from_recovered(harness.disk, found);
    assert_eq!(all_entries(&harness.log), original);

    // Hidden segments now sit between the second segment and the next visible one.
    append_committed(&mut harness, 30);
    let table = round_trip_through_checkpoint(&harness.log.segment_table(u64::MAX));
    let original = all_entries(&harness.log);
    let (RecoveredLog { log, .. }, read) =
        open_counting_reads(&table, initial_entry_id(), &harness.disk).unwrap();
    assert_eq!((all_entries(&log), read), (original, 3));
}

fn append_committed(harness: &mut Harness, entries: u64) {
    for _ in 0..entries {
        let index = harness.append_synced(2, "one more");
        harness.log.set_commit_index(index);
    }
}

#[test]
fn table_stays_valid_after_the_log_is_trimmed() {
    let harness = long_log();
    let original = all_entries(&harness.log);
    let table = round_trip_through_checkpoint(&harness.log.segment_table(30));
    harness.disk.remove(&segment_file_name(1)).unwrap();
    harness.disk.remove(&segment_file_name(2)).unwrap();

    let checkpoint = entry_ids(&original)[19];
    let (RecoveredLog { log, .. }, read) = open_counting_reads(&table, checkpoint, &harness.disk).unwrap();
    assert_eq!((log.first_index(), log.last_entry_id(), read), (15, harness.log.last_entry_id(), 3));
    assert_eq!(log.entries(15, 31, u64::MAX).unwrap(), original[14..]);
    assert_eq!((log.term(14), log.term(13), log.term(15)), (Some(2), None, Some(2)));
    assert_eq!(log.entry_id(14).unwrap(), Some(entry_ids(&original)[13]));

    // The table of the trimmed log is shorter, and works too.
    let table = round_trip_through_checkpoint(&log.segment_table(30));
    assert_eq!(open_counting_reads(&table, checkpoint, &harness.disk).unwrap().1, 3);
    assert!(
        open_counting_reads(&table, initial_entry_id(), &harness.disk).is_err(),
        "the first entries are missing"
    );
}

#[test]
fn mismatched_table_falls_back_to_a_full_scan() {
    let harness = long_log();
    let original = all_entries(&harness.log);
    let table = harness.log.segment_table(30);
    let reads_all = |table: &SegmentTable, disk: &MemoryDisk| {
        let (RecoveredLog { log, .. }, read) = open_counting_reads(table, initial_entry_id(), disk).unwrap();
        assert_eq!((all_entries(&log), read), (original.clone(), 7));
    };
    // The table of another log, whose segments have the same ids.
    let mut other = Harness::new();
    for _ in 0..30 {
        let index = other.append_synced(1, "another 9");
        other.log.set_commit_index(index);
    }
    let (RecoveredLog { log, .. }, _) =
        open_counting_reads(&other.log.segment_table(30), initial_entry_id(), &harness.disk).unwrap();
    assert_eq!(all_entries(&log), original);
    // A table of a log that has moved to another disk.
    let moved = sequor_wal::BrokerIdentity { incarnation: Some([7; 16]), ..identity() };
    let disk = Arc::new(MemoryDisk::new());
    let empty =
        open_with_segment_table(Some(&table), initial_entry_id(), disk, &moved, small_settings(), |_, _| {})
            .unwrap();
    assert_eq!(empty.log.last_index(), 0);
    reads_all(&empty.log.segment_table(0), &harness.disk);

    // A fault in a segment of the table is reported just as without a table.
    harness.disk.remove(&segment_file_name(3)).unwrap();
    match open_counting_reads(&table, initial_entry_id(), &harness.disk) {
        Err(OpenError::Corrupt(corruption)) => assert_eq!(corruption.file, segment_file_name(3)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn corruption_in_a_skipped_segment_is_detected_on_read() {
    let harness = long_log();
    let table = round_trip_through_checkpoint(&harness.log.segment_table(30));
    harness.disk.flip_bit(&segment_file_name(2), 512 + 64 + 28 + 3, 1);
    let (RecoveredLog { log, .. }, read) =
        open_counting_reads(&table, initial_entry_id(), &harness.disk).unwrap();
    assert_eq!(read, 3);
    assert!(
        matches!(log.entry(8), Err(ReadError::Corrupt(corruption)) if corruption.file == segment_file_name(2))
    );
    assert!(log.entry(7).is_ok() && log.entry(9).is_ok());
}

#[test]
fn malformed_table_is_rejected_without_a_panic() {
    let content = long_log().log.segment_table(30).to_section().content();
    let read = |content: &[u8]| {
        let section = sequor_wal::FileSection::new(SegmentTable::SECTION, content.to_vec());
        SegmentTable::from_checkpoint(&Checkpoint {
            index: 0,
            term: 0,
            chained_crc: 0,
            sections: vec![section],
        })
    };
    assert!(read(&content).is_some());
    assert!((0..content.len()).all(|length| read(&content[..length]).is_none()));

    // In practice, the checkpoint file's checksum detects bit flips. This loop only checks that they cause no panic.
    for bit in 0..content.len() * 8 {
        let mut corrupted = content.to_vec();
        corrupted[bit / 8] ^= 1 << (bit % 8);
        drop(read(&corrupted));
    }
}

//! Tests that the scrub finds every corruption in the segments of its table, without false positives.

use std::sync::Arc;

use sequor_wal::{CorruptionDetails, Disk, EntryId, LogSettings, Scrubber, SegmentTable};

use crate::harness::{Harness, entry, segment_file_name, small_settings};

/// Returns a log of four full segments and a partial fifth. Each block has one entry, and one entry fills most of a
/// segment.
fn long_log() -> Harness {
    let mut harness = Harness::new();
    for n in 0..30 {
        let data = if n == 8 { vec![7; 2500] } else { format!("entry {}", n + 1).into() };
        let index = harness.append_synced(1 + n / 10, data);
        harness.log.set_commit_index(index);
    }
    harness
}

fn scrub(harness: &Harness, table: SegmentTable) -> Result<u64, CorruptionDetails> {
    let mut scrub = Scrubber::new(Arc::new(harness.disk.clone()), table);
    let mut chunks = 0;
    while scrub.scrub_next_chunk()?.is_some() {
        chunks += 1;
    }
    Ok(chunks)
}

#[test]
fn scrub_detects_bit_flips_in_blocks() {
    let harness = long_log();
    let table = harness.log.segment_table(30);
    assert!(table.last_entry().index > 20);
    assert_eq!(scrub(&harness, table.clone()).unwrap(), 4);

    let intact = harness.file_content(&segment_file_name(2));
    let mut found = 0;
    for at in (512..intact.len()).step_by(13) {
        harness.disk.flip_bit(&segment_file_name(2), at as u64, 3);
        match scrub(&harness, table.clone()) {
            Err(corruption) => {
                assert_eq!(corruption.file, segment_file_name(2));
                assert!(corruption.offset <= at as u64);
                found += 1;
            }
            // The padding between blocks is not verified.
            Ok(_) => assert_eq!(intact[at], 0),
        }
        harness.disk.flip_bit(&segment_file_name(2), at as u64, 3);
    }
    assert!(found > 100, "{found}");
}

#[test]
fn scrub_detects_a_misplaced_block_and_a_missing_segment() {
    let harness = long_log();
    let table = harness.log.segment_table(30);
    let second = harness.file_content(&segment_file_name(2));
    harness.disk.overwrite_durably(&segment_file_name(3), 512, &second[512..1024]);
    assert_eq!(scrub(&harness, table.clone()).unwrap_err().file, segment_file_name(3));
    harness.disk.remove(&segment_file_name(2)).unwrap();
    assert_eq!(scrub(&harness, table).unwrap_err().file, segment_file_name(2));
}

#[test]
fn scrub_skips_truncated_entries_and_trimmed_segments() {
    let mut harness = Harness::new();
    for n in 0..10 {
        harness.append_synced(1, format!("entry {}", n + 1));
    }
    harness.log.set_commit_index(9);
    harness.advance_term(2);
    harness.log.append(vec![entry(10, 2, "another entry 10")]).unwrap();
    harness.flush().unwrap();
    for _ in 0..20 {
        let index = harness.append_synced(2, "one more");
        harness.log.set_commit_index(index);
    }
    let table = harness.log.segment_table(u64::MAX);
    // The hidden entry 10 is in the third block of the second segment.
    harness.disk.flip_bit(&segment_file_name(2), 3 * 512 + 70, 0);
    scrub(&harness, table.clone()).unwrap();
    harness.disk.flip_bit(&segment_file_name(2), 2 * 512 + 70, 0);
    assert_eq!(scrub(&harness, table.clone()).unwrap_err().file, segment_file_name(2));

    let position = |index| harness.log.entry_id(index).unwrap().unwrap();
    let EntryId { index, .. } = position(20);
    harness.log.drop_segments_before(index).unwrap().run().unwrap();
    scrub(&harness, table).unwrap();
}

#[test]
fn a_log_scrubs_all_its_entries() {
    let mut harness = Harness::open(
        sequor_wal::disk::memory::MemoryDisk::new(),
        LogSettings { segment_bytes: 64 << 10, ..small_settings() },
    )
    .unwrap();
    let scrub = |harness: &Harness| {
        let mut scrub = harness.log.scrubber();
        while scrub.scrub_next_chunk()?.is_some() {}
        Ok::<_, CorruptionDetails>(())
    };
    scrub(&harness).unwrap();
    (0..100).for_each(|n| _ = harness.append_synced(1, vec![n; 1000]));
    scrub(&harness).unwrap();

    // A segment has 42 blocks.
    let found = (0..100).filter(|block| {
        let file = segment_file_name(1 + block / 42);
        let at = 512 + block % 42 * 1536 + 200;
        harness.disk.flip_bit(&file, at, 1);
        let found = scrub(&harness).is_err_and(|corruption| corruption.file == file);
        harness.disk.flip_bit(&file, at, 1);
        found
    });
    assert_eq!(found.count(), 100);

    harness.disk.make_unreadable(&segment_file_name(2), 4096..8192);
    assert_eq!(scrub(&harness).unwrap_err().file, segment_file_name(2));
}

/// A block with a large entry does not end where the next block starts.
#[test]
fn block_larger_than_a_chunk_is_verified_completely() {
    let settings = LogSettings { segment_bytes: 8 << 20, block_bytes_max: 4 << 20, ..small_settings() };
    let mut harness = Harness::open(sequor_wal::disk::memory::MemoryDisk::new(), settings).unwrap();
    for n in 0..8 {
        let index = harness.append_synced(1, vec![n; 1_500_001]);
        harness.log.set_commit_index(index);
    }
    let table = harness.log.segment_table(u64::MAX);
    assert!(table.last_entry().index > 4);

    scrub(&harness, table.clone()).unwrap();
    harness.disk.flip_bit(&segment_file_name(1), 4_000_000, 3);
    assert_eq!(scrub(&harness, table).unwrap_err().file, segment_file_name(1));
}

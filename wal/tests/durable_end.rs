//! Tests that recovery distinguishes damage at the end of the log from a torn write.

use std::{ops::Range, sync::Arc};

use sequor_wal::{
    Disk as _, LogSettings, OpenError, RecoveredLog, RecoveredVote, disk::memory::MemoryDisk, inspect, open,
};

use crate::harness::{Harness, entry, identity, known_vote, segment_file_name, small_settings};

const FILE: &str = "durable-end";
/// The page of the first segment that has the entries 8 to 12.
const LAST_PAGE: Range<u64> = 4096..8192;

/// Returns a log of twelve entries, each in its own sector, whose durable end was last recorded at `recorded`.
fn log_recorded_up_to(recorded: u64) -> Harness {
    let settings = LogSettings { segment_bytes: 64 << 10, ..small_settings() };
    let mut harness = Harness::open(MemoryDisk::new(), settings).unwrap();
    for _ in 0..12 {
        if harness.append_synced(1, "acknowledged") == recorded {
            harness.record_durable_end();
        }
    }
    harness
}

fn recover(harness: &Harness) -> Result<RecoveredLog, OpenError> {
    harness.disk.simulate_process_kill();
    open(Arc::new(harness.disk.clone()), &identity(), harness.settings.clone())
}

fn fill_last_page(harness: &Harness, byte: u8) {
    harness.disk.overwrite_durably(&segment_file_name(1), LAST_PAGE.start, &[byte; 4096]);
}

#[test]
fn zeroed_or_garbled_last_page_is_a_lost_end() {
    for (recorded, byte) in [(8, 0), (8, 0x5A), (12, 0), (12, 0x5A)] {
        let mut harness = log_recorded_up_to(recorded);
        harness.write_sync_marker();
        fill_last_page(&harness, byte);

        assert!(inspect(&harness.disk).unwrap().lost_log_end_finding().is_some());
        let OpenError::EndLost(corruption) = harness.restart_err() else { panic!("another error") };
        assert_eq!(corruption.expected, format!("entries up to {recorded}, which were synced"));
        assert_eq!(corruption.offset, LAST_PAGE.start);
    }
}

#[test]
fn damage_after_the_recorded_end_is_reported_as_a_torn_write() {
    let harness = log_recorded_up_to(7);
    fill_last_page(&harness, 0x5A);
    let recovered = recover(&harness).unwrap();
    assert_eq!(recovered.log.last_index(), 7);
    assert_eq!(recovered.torn_write.unwrap().offset, LAST_PAGE.start);
}

#[test]
fn read_error_after_the_recorded_end_is_no_torn_write() {
    let harness = log_recorded_up_to(7);
    harness.disk.make_unreadable(&segment_file_name(1), LAST_PAGE);
    let OpenError::Corrupt(corruption) = harness.restart_err() else { panic!("another error") };
    assert_eq!(corruption.found, "a read error at byte 4096");
}

#[test]
fn read_error_in_the_unused_rest_loses_no_entry() {
    let harness = log_recorded_up_to(12);
    harness.disk.make_unreadable(&segment_file_name(1), 16_384..20_480);
    let mut harness = harness.restart().unwrap();
    harness.append_synced(1, "next");
    assert_eq!(harness.restart().unwrap().log.last_index(), 13);
}

#[test]
fn record_omits_entries_whose_sync_has_not_returned() {
    let mut harness = log_recorded_up_to(7);
    harness.log.append(vec![entry(13, 1, "in flight")]).unwrap();
    let _task = harness.write_without_sync();
    harness.record_durable_end();
    assert_eq!(inspect(&harness.disk).unwrap().durable_end().unwrap().index, 12);
}

#[test]
fn truncation_below_the_recorded_end_is_no_loss() {
    let mut harness = log_recorded_up_to(12);
    harness.advance_term(2);
    harness.log.append(vec![entry(3, 2, "instead")]).unwrap();
    harness.flush().unwrap();
    assert_eq!(harness.restart().unwrap().log.last_index(), 3);
}

#[test]
fn either_copy_is_sufficient_and_the_other_is_rewritten() {
    for page in [0..4096, 4096..8192] {
        let harness = log_recorded_up_to(12);
        harness.disk.make_unreadable(FILE, page.clone());
        harness.disk.make_unreadable("vote", page);
        assert_eq!(inspect(&harness.disk).unwrap().durable_end().unwrap().index, 12);
        assert_eq!(known_vote(&recover(&harness).unwrap().vote).term, 1);

        let mut harness = harness.restart().unwrap();
        harness.record_durable_end();
        for name in [FILE, "vote"] {
            assert!(harness.disk.read(name).is_ok(), "{name} is still unreadable");
        }
    }
}

#[test]
fn broker_without_a_valid_copy_must_not_vote() {
    let losses: [fn(&MemoryDisk); 3] = [
        |disk| disk.remove(FILE).unwrap(),
        |disk| disk.overwrite_durably(FILE, 0, &[0; 8192]),
        |disk| disk.make_unreadable(FILE, 0..8192),
    ];
    for lose in losses {
        let harness = log_recorded_up_to(12);
        lose(&harness.disk);
        for _restart in 0..2 {
            assert!(matches!(recover(&harness).unwrap().vote, RecoveredVote::Corrupt(_)));
        }
    }
}

//! Tests of recovery, one for each condition that it can find on disk.

use std::sync::Arc;

use sequor_wal::{
    BrokerIdentity, CorruptionDetails, Disk, EntryId, LogSettings, OpenError, ReadError, RecoveredLog,
    RecoveredVote, Vote, disk::memory::MemoryDisk, open, open_trimmed,
};

use crate::harness::{
    CLUSTER, Harness, INCARNATION, all_entries, entry, identity, segment_file_name, small_settings,
};

/// A block with one small entry takes one sector, and the first block follows the segment header.
const SECTOR: u64 = 512;

fn harness_with_entries(entries: u64) -> Harness {
    let mut harness = Harness::new();
    for n in 0..entries {
        harness.append_synced(1, format!("entry {}", n + 1));
    }
    harness
}

fn expect_corruption(error: OpenError) -> CorruptionDetails {
    match error {
        OpenError::Corrupt(corruption) | OpenError::EndLost(corruption) => corruption,
        other => panic!("expected corruption, got: {other}"),
    }
}

#[test]
fn an_empty_directory_is_an_empty_log() {
    let harness = Harness::new();
    assert_eq!((harness.log.first_index(), harness.log.last_index(), harness.commit_index), (1, 0, 0));
    assert_eq!((harness.log.term(0), harness.log.term(1)), (Some(0), None));
    assert!(matches!(harness.log.entry(1), Err(ReadError::OutOfRange { index: 1, first: 1, last: 0 })));
}

#[test]
fn open_reports_progress_for_each_segment() {
    let harness = harness_with_entries(2);
    let disk = harness.disk.clone();
    let files = disk.list().unwrap().iter().filter(|name| name.starts_with("segment-")).count() as u64;
    drop(harness);

    let mut progress = Vec::new();
    let start = EntryId::before_first_entry(&CLUSTER);
    open_trimmed(start, Arc::new(disk), &identity(), small_settings(), |read, all| {
        progress.push((read, all));
    })
    .unwrap();
    assert!(files > 0);
    assert_eq!(progress, (0..files).map(|read| (read, files)).collect::<Vec<_>>());
}

#[test]
fn clean_log_continues_in_the_same_segment() {
    let mut harness = harness_with_entries(2).restart().unwrap();
    harness.append_synced(1, "entry 3");
    assert_eq!(&harness.file_content(&segment_file_name(1))[3 * 512..][..4], b"sqBK");
    let harness = harness.restart().unwrap();
    assert_eq!(all_entries(&harness.log).last().unwrap().data, "entry 3");
}

#[test]
fn torn_tail_is_truncated_by_the_next_segment() {
    let mut harness = harness_with_entries(2);
    harness.log.append(vec![entry(3, 1, vec![7; 1000])]).unwrap();
    harness.write_without_sync();
    harness.disk.flip_bit(&segment_file_name(1), 3 * SECTOR + 700, 0);

    let mut harness = harness.restart().unwrap();
    assert_eq!(harness.log.last_index(), 2);
    harness.append_synced(2, "another entry 3");
    harness.write_sync_marker();
    assert_eq!(
        &harness.file_content(&segment_file_name(2))[512..][..6],
        b"sqBK\x01\x03",
        "the first block of the next segment is a truncation"
    );

    let harness = harness.restart().unwrap();
    assert_eq!(all_entries(&harness.log)[2].data, "another entry 3");
}

#[test]
fn bit_flip_in_a_durable_block_is_rejected_with_its_location() {
    let harness = harness_with_entries(3);
    harness.disk.flip_bit(&segment_file_name(1), 2 * SECTOR + 95, 4);
    let before = harness.file_content(&segment_file_name(1));
    let disk = harness.disk.clone();
    let error = harness.restart_err();
    assert!(error.to_string().contains("segment-00000000000000000001 is corrupt at byte 1024: expected "));

    let CorruptionDetails { file, offset, expected, found } = expect_corruption(error);
    assert_eq!((file, offset), (segment_file_name(1), 2 * SECTOR));
    assert!(expected.starts_with("a block with first index 2 and checksum 0x"), "{expected}");
    assert!(found.starts_with("checksum 0x"), "{found}");
    assert_eq!(disk.file_content(&segment_file_name(1)), Some(before), "nothing was changed");
}

#[test]
fn every_bit_flip_in_a_durable_block_is_rejected() {
    let harness = harness_with_entries(2);
    let bytes = 64 + 28 + "entry 1".len() as u64;
    for bit in 0..bytes * 8 {
        harness.disk.flip_bit(&segment_file_name(1), SECTOR + bit / 8, (bit % 8) as u8);
        let opened = open(Arc::new(harness.disk.clone()), &identity(), small_settings());
        assert_eq!(expect_corruption(opened.unwrap_err()).offset, SECTOR, "bit {bit}");
        harness.disk.flip_bit(&segment_file_name(1), SECTOR + bit / 8, (bit % 8) as u8);
    }
}

#[test]
fn sync_marker_makes_corruption_of_the_last_block_detectable() {
    let without = harness_with_entries(2);
    without.disk.flip_bit(&segment_file_name(1), 2 * SECTOR + 70, 0);
    assert_eq!(
        without.restart().unwrap().log.last_index(),
        1,
        "without a sync marker it could have been torn"
    );

    let mut with = harness_with_entries(2);
    with.write_sync_marker();
    with.disk.flip_bit(&segment_file_name(1), 2 * SECTOR + 70, 0);
    assert_eq!(expect_corruption(with.restart_err()).offset, 2 * SECTOR);
}

#[test]
fn corrupt_sync_marker_loses_no_entries() {
    let mut harness = harness_with_entries(2);
    harness.write_sync_marker();
    harness.disk.flip_bit(&segment_file_name(1), 3 * SECTOR + 5, 1);
    assert_eq!(harness.restart().unwrap().log.last_index(), 2);
}

#[test]
fn lost_write_is_detected() {
    let harness = harness_with_entries(3);
    harness.disk.overwrite_durably(&segment_file_name(1), 2 * SECTOR, &[0; 512]);
    let CorruptionDetails { offset, found, .. } = expect_corruption(harness.restart_err());
    assert_eq!((offset, found.as_str()), (2 * SECTOR, "zeros"));
}

#[test]
fn misdirected_write_is_detected() {
    let harness = harness_with_entries(3);
    let stray = harness.file_content(&segment_file_name(1))[512..1024].to_vec();
    harness.disk.overwrite_durably(&segment_file_name(1), 2 * SECTOR, &stray);
    assert_eq!(expect_corruption(harness.restart_err()).offset, 2 * SECTOR);
}

#[test]
fn roll_to_a_new_segment_proves_the_previous_one_durable() {
    let harness = harness_with_entries(8);
    assert_eq!(harness.file_content(&segment_file_name(2))[512 + 5], 2, "the eighth block rolled");
    harness.disk.flip_bit(&segment_file_name(1), 7 * SECTOR + 80, 2);
    let CorruptionDetails { file, offset, .. } = expect_corruption(harness.restart_err());
    assert_eq!((file, offset), (segment_file_name(1), 7 * SECTOR));
}

#[test]
fn missing_segment_is_detected_at_any_position() {
    for lost in 1..=3 {
        let harness = harness_with_entries(20);
        assert!(harness.segment_names().len() > 3, "segment 3 is in use, and spares follow");
        harness.disk.remove(&segment_file_name(lost)).unwrap();
        let CorruptionDetails { file, found, .. } = expect_corruption(harness.restart_err());
        assert_eq!((file, found.as_str()), (segment_file_name(lost), "no file"));
    }
}

#[test]
fn stale_copy_of_a_segment_is_detected_as_a_gap() {
    let harness = harness_with_entries(5);
    let older = harness.file_content(&segment_file_name(1));
    let mut harness = harness;
    for _ in 0..5 {
        harness.append_synced(1, "more");
    }
    harness.disk.overwrite_durably(&segment_file_name(1), 0, &older);
    assert!(expect_corruption(harness.restart_err()).found.starts_with("Roll after entry 7 "));
}

#[test]
fn corruption_in_truncated_entries_is_ignored() {
    let mut harness = harness_with_entries(5);
    harness.log.append(vec![entry(3, 2, "another 3")]).unwrap();
    harness.flush().unwrap();
    harness.disk.flip_bit(&segment_file_name(1), 3 * SECTOR + 90, 0);
    harness.disk.flip_bit(&segment_file_name(1), 4 * SECTOR + 90, 0);
    let harness = harness.restart().unwrap();
    assert_eq!(all_entries(&harness.log).last().unwrap(), &entry(3, 2, "another 3"));
}

#[test]
fn corruption_before_a_truncation_is_detected() {
    let mut harness = harness_with_entries(5);
    harness.log.append(vec![entry(4, 2, "another 4")]).unwrap();
    harness.flush().unwrap();
    harness.disk.flip_bit(&segment_file_name(1), 3 * SECTOR + 90, 0);
    assert_eq!(expect_corruption(harness.restart_err()).offset, 3 * SECTOR);
}

#[test]
fn second_truncation_hides_the_entries_of_the_first() {
    let mut harness = harness_with_entries(5);
    for (index, term) in [(4, 2), (3, 3)] {
        harness.log.append(vec![entry(index, term, format!("of term {term}"))]).unwrap();
        harness.flush().unwrap();
    }
    harness.disk.flip_bit(&segment_file_name(2), SECTOR + 90, 0);
    let harness = harness.restart().unwrap();
    assert_eq!(all_entries(&harness.log).last().unwrap(), &entry(3, 3, "of term 3"));
}

#[test]
fn segment_with_only_a_torn_first_block_is_deleted() {
    let mut harness = harness_with_entries(7);
    harness.log.append(vec![entry(8, 1, "rolls")]).unwrap();
    harness.write_without_sync();
    harness.disk.flip_bit(&segment_file_name(2), SECTOR + 64, 0);

    let mut harness = harness.restart().unwrap();
    assert_eq!(harness.log.last_index(), 7);
    assert_eq!(
        harness.segment_names(),
        [segment_file_name(1)],
        "later segments are deleted too, so that ids stay contiguous"
    );

    harness.preallocate_spares().unwrap();
    harness.append_synced(1, "again");
    let harness = harness.restart().unwrap();
    assert_eq!(all_entries(&harness.log).last().unwrap(), &entry(8, 1, "again"));
}

#[test]
fn a_spare_without_a_header_is_deleted() {
    let harness = harness_with_entries(1);
    harness.disk.create(&segment_file_name(4), 100).unwrap();
    let harness = harness.restart().unwrap();
    assert_eq!(harness.segment_names(), [segment_file_name(1), segment_file_name(2), segment_file_name(3)]);
}

#[test]
fn zeroed_segment_is_detected() {
    for lost in 1..=3 {
        let harness = harness_with_entries(20);
        let bytes = harness.disk.file_content(&segment_file_name(lost)).unwrap().len();
        harness.disk.overwrite_durably(&segment_file_name(lost), 0, &vec![0; bytes]);
        let CorruptionDetails { file, found, .. } = expect_corruption(harness.restart_err());
        assert_eq!((file, found.as_str()), (segment_file_name(lost), "zeros"));
    }
}

#[test]
fn a_spare_whose_header_was_not_synced_is_synced_before_it_is_used() {
    for seed in 0..32 {
        let mut harness = Harness::new();
        harness.disk.fail_nth_sync(3);
        assert!(
            harness.preallocate_spares().is_err(),
            "the third sync is the header's, after the file and the directory"
        );
        let mut harness = harness.restart().unwrap();
        assert_eq!(harness.segment_names(), [segment_file_name(1)]);

        harness.log.append(vec![entry(1, 1, "first")]).unwrap();
        harness.write_without_sync();
        harness.disk.simulate_power_failure(seed);
        Harness::open(harness.disk, small_settings()).unwrap();
    }
}

#[test]
fn deleted_segment_does_not_reappear_after_a_later_crash() {
    for (nth, seed) in (1..4).flat_map(|nth| (0..8).map(move |seed| (nth, seed))) {
        let mut harness = harness_with_entries(7);
        harness.log.append(vec![entry(8, 1, "rolls")]).unwrap();
        harness.write_without_sync();
        harness.disk.flip_bit(&segment_file_name(2), SECTOR + 64, 0);
        harness.disk.simulate_process_kill();
        harness.disk.fail_nth_sync(nth);
        assert!(Harness::open(harness.disk.clone(), small_settings()).is_err());

        harness.disk.simulate_process_kill();
        let mut harness = Harness::open(harness.disk, small_settings()).unwrap();
        harness.preallocate_spares().unwrap();
        harness.log.append(vec![entry(8, 1, "rolls again")]).unwrap();
        while let Some(task) = harness.log.poll_write() {
            harness.log.handle_synced(task.run().unwrap());
        }
        harness.disk.simulate_power_failure(seed);
        let harness = Harness::open(harness.disk, small_settings()).unwrap();
        assert_eq!(harness.log.last_index(), 8, "sync {nth} failed, seed {seed}");
    }
}

#[test]
fn spares_are_recreated_when_the_segment_size_changes() {
    let harness = harness_with_entries(1);
    let settings = LogSettings { segment_bytes: 8192, ..small_settings() };
    harness.disk.simulate_process_kill();
    let mut harness = Harness::open(harness.disk, settings).unwrap();
    assert_eq!(harness.segment_names(), [segment_file_name(1)]);

    harness.preallocate_spares().unwrap();
    assert_eq!(
        harness.segment_names(),
        [segment_file_name(1), segment_file_name(2), segment_file_name(3)],
        "the ids have no gap"
    );

    for n in 0..30 {
        harness.append_synced(1, format!("{n}"));
    }
    assert_eq!(harness.restart().unwrap().log.last_index(), 31);
}

#[test]
fn corrupt_segment_header_is_rejected() {
    for bit in [0, 33, 47, 80, 300, 540] {
        let harness = harness_with_entries(1);
        harness.disk.flip_bit(&segment_file_name(1), bit / 8, (bit % 8) as u8);
        assert_eq!(expect_corruption(harness.restart_err()).offset, 0, "bit {bit}");
    }
}

#[test]
fn segments_of_another_cluster_incarnation_or_format_are_rejected() {
    let opened = |disk: &MemoryDisk, identity: &BrokerIdentity| {
        open(Arc::new(disk.clone()), identity, small_settings()).unwrap_err()
    };
    let harness = harness_with_entries(1);
    let other = BrokerIdentity { cluster_id: [1; 16], ..identity() };
    assert!(
        matches!(opened(&harness.disk, &other), OpenError::WrongCluster { file } if file == segment_file_name(1))
    );

    let other = BrokerIdentity { incarnation: Some([1; 16]), ..identity() };
    assert!(
        matches!(opened(&harness.disk, &other), OpenError::WrongIncarnation { file } if file == segment_file_name(1))
    );
    let other = BrokerIdentity { incarnation: None, ..identity() };
    assert!(matches!(opened(&harness.disk, &other), OpenError::NoIncarnation { broker: 1 }));

    harness.set_segment_format(&segment_file_name(1), 9);
    assert!(matches!(
        opened(&harness.disk, &identity()),
        OpenError::WrongFormat { found: 9, supported: 1, .. }
    ));
}

#[test]
fn invalid_settings_are_rejected() {
    for settings in [
        LogSettings { alignment: 500, ..small_settings() },
        LogSettings { alignment: 256, ..small_settings() },
        LogSettings { segment_bytes: 4000, ..small_settings() },
        LogSettings { segment_bytes: 512, ..small_settings() },
        LogSettings { segment_bytes: 2 << 30, ..small_settings() },
        LogSettings { spare_segment_count: 0, ..small_settings() },
    ] {
        let opened = open(Arc::new(MemoryDisk::new()), &identity(), settings.clone());
        assert!(matches!(opened, Err(OpenError::Settings { .. })), "{settings:?}");
    }
}

#[test]
fn block_embedded_in_a_payload_is_not_mistaken_for_a_block() {
    // Embed a valid block at a sector boundary in the data of an entry, then tear that entry's own block.
    let mut harness = harness_with_entries(1);
    let genuine = harness.file_content(&segment_file_name(1))[512..1024].to_vec();
    let mut data = vec![0; 512 - 64 - 28];
    data.extend_from_slice(&genuine);
    harness.log.append(vec![entry(2, 1, data)]).unwrap();
    harness.write_without_sync();
    harness.disk.flip_bit(&segment_file_name(1), 2 * SECTOR + 65, 0);
    assert_eq!(&harness.file_content(&segment_file_name(1))[3 * 512..4 * 512], &genuine[..]);
    assert_eq!(harness.restart().unwrap().log.last_index(), 1, "no valid block follows the torn block");
}

#[test]
fn entries_recovered_after_a_kill_survive_a_power_failure() {
    for seed in 0..32 {
        let mut harness = harness_with_entries(2);
        harness.log.append(vec![entry(3, 1, vec![1; 1200])]).unwrap();
        harness.write_without_sync();
        let harness = harness.restart().unwrap();
        assert_eq!(harness.log.last_index(), 3);
        harness.disk.simulate_power_failure(seed);
        assert_eq!(Harness::open(harness.disk, small_settings()).unwrap().log.last_index(), 3, "seed {seed}");
    }
}

#[test]
fn commit_index_is_recovered_from_the_blocks() {
    let mut harness = harness_with_entries(3);
    harness.log.set_commit_index(2);
    assert_eq!(harness.commit_index, 0);
    harness.append_synced(1, "carries the commit");
    assert_eq!(harness.restart().unwrap().commit_index, 2);
}

#[test]
fn corruption_while_the_log_is_open_is_never_served() {
    let harness = harness_with_entries(3);
    harness.disk.flip_bit(&segment_file_name(1), 2 * SECTOR + 64 + 28, 0);
    assert_eq!(harness.log.entry(1).unwrap().data, "entry 1");
    let Err(ReadError::Corrupt(CorruptionDetails { file, offset, expected, .. })) = harness.log.entry(2)
    else {
        panic!()
    };
    assert_eq!((file, offset), (segment_file_name(1), 2 * SECTOR + 64));
    assert!(expected.starts_with("entry 2 with chain 0x"), "{expected}");
    assert!(harness.log.entry_id(2).is_err());
    assert!(harness.log.entries(1, 4, u64::MAX).is_err());
}

mod vote {
    use super::*;

    const PAGE: u64 = 4096;
    const VOTE: Vote = Vote { term: 7, voted_for: 2 };

    fn harness_with_vote() -> Harness {
        let mut harness = harness_with_entries(1);
        harness.log.set_vote(Vote { term: 6, voted_for: 0 });
        harness.flush().unwrap();
        harness.log.set_vote(VOTE);
        harness.flush().unwrap();
        harness
    }

    fn reopen_log(harness: &Harness) -> RecoveredLog {
        harness.disk.simulate_process_kill();
        open(Arc::new(harness.disk.clone()), &identity(), small_settings()).unwrap()
    }

    #[test]
    fn vote_survives_a_restart() {
        let opened = reopen_log(&harness_with_vote());
        assert_eq!(opened.vote, RecoveredVote::Known(VOTE));
        assert_eq!(opened.log.vote(), VOTE);
    }

    #[test]
    fn zeroed_page_is_repaired_on_recovery() {
        for page in 0..4 {
            let harness = harness_with_vote();
            harness.disk.overwrite_durably("vote", page * PAGE, &[0; 512]);
            assert_eq!(reopen_log(&harness).vote, RecoveredVote::Known(VOTE));
            harness.disk.overwrite_durably("vote", (page + 2) % 4 * PAGE, &[0; 512]);
            assert_eq!(reopen_log(&harness).vote, RecoveredVote::Known(VOTE), "page {page} was rewritten");
        }
    }

    #[test]
    fn two_invalid_copies_of_one_generation_are_corruption() {
        for (a, b) in [(0, 2), (1, 3)] {
            let harness = harness_with_vote();
            harness.disk.flip_bit("vote", a * PAGE + 17, 0);
            harness.disk.flip_bit("vote", b * PAGE + 17, 0);
            let opened = reopen_log(&harness);
            let RecoveredVote::Corrupt(CorruptionDetails { file, offset, .. }) = opened.vote else {
                panic!()
            };
            assert_eq!((file.as_str(), offset), ("vote", a * PAGE));
            assert_eq!(opened.log.last_index(), 1, "the log itself is intact");
        }
    }

    #[test]
    #[should_panic(expected = "must not vote")]
    fn broker_with_a_corrupt_vote_file_cannot_vote() {
        let harness = harness_with_vote();
        harness.disk.overwrite_durably("vote", 0, &[0; 4 * 4096]);
        reopen_log(&harness).log.set_vote(Vote { term: 9, voted_for: 1 });
    }

    #[test]
    fn missing_vote_file_is_corruption_once_segments_exist() {
        let harness = harness_with_vote();
        harness.disk.remove("vote").unwrap();
        assert!(matches!(reopen_log(&harness).vote, RecoveredVote::Corrupt(_)));
    }

    #[test]
    fn stale_vote_file_is_corruption_if_an_entry_has_a_later_term() {
        let mut harness = harness_with_vote();
        let older = harness.file_content("vote");
        harness.log.set_vote(Vote { term: 8, voted_for: 0 });
        harness.append_synced(8, "of the term that the older copy does not know");
        harness.disk.replace("vote", &older).unwrap();

        for _ in 0..2 {
            let opened = reopen_log(&harness);
            let RecoveredVote::Corrupt(CorruptionDetails { file, offset, expected, found }) = opened.vote
            else {
                panic!()
            };
            assert_eq!((file.as_str(), offset, found.as_str()), ("vote", 0, "one of term 7"));
            assert_eq!(expected, "a vote of term 8 or later, because entry 2 has that term");
            assert_eq!(harness.file_content("vote"), older, "nothing was changed");
            harness.disk.simulate_power_failure(1);
        }
    }

    #[test]
    fn truncated_entry_still_reveals_a_stale_vote_file() {
        let mut harness = harness_with_vote();
        let older = harness.file_content("vote");
        harness.log.set_vote(Vote { term: 8, voted_for: 0 });
        harness.append_synced(8, "to be hidden");
        harness.log.append(vec![entry(2, 1, "an entry of a lower term in its place")]).unwrap();
        harness.flush().unwrap();
        harness.disk.replace("vote", &older).unwrap();
        assert!(matches!(reopen_log(&harness).vote, RecoveredVote::Corrupt(_)));
    }

    /// The only evidence of the lost vote is a segment that recovery deletes.
    #[test]
    fn lost_vote_stays_lost_after_the_last_segment_is_deleted() {
        let disk = MemoryDisk::new();
        disk.create(&segment_file_name(1), 4096).unwrap();
        for _ in 0..2 {
            let opened = open(Arc::new(disk.clone()), &identity(), small_settings()).unwrap();
            assert!(matches!(opened.vote, RecoveredVote::Corrupt(_)), "{:?}", opened.vote);
            assert_eq!(disk.list().unwrap(), ["vote"], "a segment without a header is removed");
            disk.simulate_power_failure(1);
        }
    }

    #[test]
    fn vote_file_of_another_incarnation_is_corruption() {
        let disk = MemoryDisk::new();
        open(Arc::new(disk.clone()), &identity(), small_settings()).unwrap();
        let other = BrokerIdentity { incarnation: Some([INCARNATION[0]; 16]), ..identity() };
        assert!(matches!(
            open(Arc::new(disk), &other, small_settings()).unwrap().vote,
            RecoveredVote::Corrupt(_)
        ));
    }
}

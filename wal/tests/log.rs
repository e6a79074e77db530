//! Tests of an open log: write tasks, watermarks, generations and spare segments.

use sequor_wal::{EntryId, LogSettings, Vote, deserialize_entries, disk::memory::MemoryDisk};

use crate::harness::{CLUSTER, Harness, all_entries, entry, entry_ids, segment_file_name, small_settings};

#[test]
fn one_write_is_in_flight_and_the_next_batches_all_staged_entries() {
    let mut harness = Harness::new();
    harness.preallocate_spares().unwrap();
    harness.log.append(vec![entry(1, 1, "a")]).unwrap();
    let first = harness.log.poll_write().unwrap();
    harness.log.append(vec![entry(2, 1, "b")]).unwrap();
    harness.log.append(vec![entry(3, 1, "c")]).unwrap();
    assert!(harness.log.poll_write().is_none());
    assert_eq!((first.task_id(), first.index_range(), first.block_bytes()), (1, Some((1, 1)), 512));

    harness.log.handle_synced(first.run().unwrap());
    assert_eq!((harness.log.durable_index(), harness.log.last_index()), (1, 3));
    let second = harness.log.poll_write().unwrap();
    assert_eq!(second.index_range(), Some((2, 3)));
    harness.log.handle_synced(second.run().unwrap());
    assert!(harness.log.poll_write().is_none());
}

#[test]
fn write_task_costs_one_write_and_one_sync() {
    let mut harness = Harness::new();
    harness.append_synced(1, "first");
    let before = harness.disk.file_counters(&segment_file_name(1));
    harness.log.append((2..6).map(|index| entry(index, 1, "some")).collect()).unwrap();
    harness.flush().unwrap();
    let after = harness.disk.file_counters(&segment_file_name(1));
    assert_eq!((after.write_count - before.write_count, after.sync_count - before.sync_count), (1, 1));

    let counters = harness.log.counters();
    assert_eq!(
        (
            counters.synced_block_count,
            counters.segment_sync_count,
            counters.vote_sync_count,
            counters.synced_block_bytes
        ),
        (2, 2, 1, 1024)
    );
}

#[test]
fn advancing_the_commit_index_causes_no_write() {
    let mut harness = Harness::new();
    harness.append_synced(1, "first");
    harness.log.set_commit_index(1);
    assert!(harness.log.poll_write().is_none());
}

#[test]
fn the_vote_is_synced_before_the_block_is_written() {
    let mut harness = Harness::new();
    harness.preallocate_spares().unwrap();
    harness.log.set_vote(Vote { term: 1, voted_for: 1 });
    harness.log.append(vec![entry(1, 1, "noop")]).unwrap();
    let task = harness.log.poll_write().unwrap();
    harness.disk.fail_nth_sync(1);
    assert!(task.run().is_err());
    assert_eq!(&harness.file_content(&segment_file_name(1))[512..516], [0; 4], "the block was not written");
}

#[test]
fn entries_wait_for_a_spare_and_votes_do_not() {
    let mut harness = Harness::new();
    harness.log.append(vec![entry(1, 1, "waits")]).unwrap();
    assert!(harness.log.poll_write().is_none());

    harness.log.set_vote(Vote { term: 1, voted_for: 3 });
    let task = harness.log.poll_write().unwrap();
    assert!(task.has_vote() && task.index_range().is_none());

    harness.log.handle_synced(task.run().unwrap());
    assert_eq!(
        (harness.log.write_generation(), harness.log.durable_generation()),
        (2, 0),
        "the entries came first"
    );
    harness.flush().unwrap();
    assert_eq!(harness.log.durable_generation(), 2);
}

#[test]
fn spares_are_preallocated_one_at_a_time_up_to_the_configured_number() {
    let mut harness = Harness::new();
    let task = harness.log.poll_preallocate().unwrap();
    assert!(harness.log.poll_preallocate().is_none());
    harness.log.handle_preallocated(task.run().unwrap());
    let task = harness.log.poll_preallocate().unwrap();
    harness.log.handle_preallocated(task.run().unwrap());
    assert!(harness.log.poll_preallocate().is_none());
    harness.append_synced(1, "takes one");
    assert_eq!(harness.segment_names(), [segment_file_name(1), segment_file_name(2), segment_file_name(3)]);
}

#[test]
fn disk_full_state_ends_when_all_spares_are_ready() {
    let mut harness = Harness::new();
    harness.preallocate_spares().unwrap();
    harness.disk.set_full(true);
    harness.append_synced_without_spares(1, "the first spare becomes the active segment");
    let try_again = |harness: &mut Harness| {
        let result = harness.log.poll_preallocate().expect("a spare is missing").run().unwrap();
        harness.log.handle_preallocated(result);
    };
    assert!(harness.log.exhausted_resource().is_none(), "no preallocation has failed yet");

    try_again(&mut harness);
    assert!(harness.log.exhausted_resource().is_some());
    harness.append_synced_without_spares(1, "there is a reserve");
    try_again(&mut harness);
    assert!(harness.log.exhausted_resource().is_some());
    assert_eq!(
        harness.segment_names(),
        [segment_file_name(1), segment_file_name(2)],
        "the failed preallocation left no file"
    );

    harness.disk.set_full(false);
    try_again(&mut harness);
    assert!(harness.log.exhausted_resource().is_none());
    let mut harness = harness.restart().unwrap();
    assert_eq!(harness.log.last_index(), 2);
    harness.append_synced(1, "and it goes on");
}

#[test]
fn without_a_segment_votes_are_written_and_entries_wait() {
    let mut harness = Harness::new();
    harness.disk.set_full(true);
    let result = harness.log.poll_preallocate().unwrap().run().unwrap();
    harness.log.handle_preallocated(result);
    harness.log.append(vec![entry(1, 1, "waits")]).unwrap();
    assert!(harness.log.poll_write().is_none());

    harness.log.set_vote(Vote { term: 1, voted_for: 2 });
    let task = harness.log.poll_write().expect("a vote needs no segment");
    assert!(task.has_vote() && task.index_range().is_none());
    harness.log.handle_synced(task.run().unwrap());
    assert_eq!(harness.log.durable_index(), 0);

    harness.disk.set_full(false);
    harness.flush().unwrap();
    assert_eq!(harness.log.durable_index(), 1);
}

#[test]
fn entries_truncated_in_flight_are_hidden_by_the_next_block() {
    let mut harness = Harness::new();
    harness.preallocate_spares().unwrap();
    harness.log.append((1..=3).map(|index| entry(index, 1, "old")).collect()).unwrap();
    let task = harness.write_without_sync();
    harness.log.append(vec![entry(2, 2, "new")]).unwrap();
    harness.log.handle_synced(task.sync().unwrap());
    assert_eq!((harness.log.durable_index(), harness.log.last_index()), (1, 2));
    assert_eq!(harness.log.durable_generation(), 0, "the replacement entries are not durable yet");

    harness.flush().unwrap();
    assert_eq!((harness.log.durable_index(), harness.log.durable_generation()), (2, 2));
    assert_eq!(all_entries(&harness.restart().unwrap().log), [entry(1, 1, "old"), entry(2, 2, "new")]);
}

#[test]
fn unwritten_entries_are_replaced_without_a_new_segment() {
    let mut harness = Harness::new();
    harness.append_synced(1, "one");
    harness.log.append(vec![entry(2, 1, "old"), entry(3, 1, "old")]).unwrap();
    harness.log.append(vec![entry(2, 2, "new")]).unwrap();
    harness.flush().unwrap();
    assert_eq!(&harness.file_content(&segment_file_name(2))[512..516], [0; 4]);
    assert_eq!(harness.restart().unwrap().log.term(2), Some(2));
}

#[test]
#[should_panic(expected = "at or below commit")]
fn truncating_committed_entries_panics() {
    let mut harness = Harness::new();
    harness.append_synced(1, "one");
    harness.log.set_commit_index(1);
    let _panics = harness.log.append(vec![entry(1, 2, "other")]);
}

#[test]
#[should_panic(expected = "contiguous")]
fn appending_with_a_gap_panics() {
    let _panics = Harness::new().log.append(vec![entry(2, 1, "second")]);
}

#[test]
#[should_panic(expected = "contradicts")]
fn a_vote_cannot_be_changed_within_its_term() {
    let mut harness = Harness::new();
    harness.log.set_vote(Vote { term: 1, voted_for: 1 });
    harness.log.set_vote(Vote { term: 1, voted_for: 2 });
}

#[test]
fn setting_the_same_vote_again_is_a_no_op() {
    let mut harness = Harness::new();
    harness.log.set_vote(Vote { term: 1, voted_for: 1 });
    harness.flush().unwrap();
    let generation = harness.log.write_generation();
    harness.log.set_vote(Vote { term: 1, voted_for: 1 });
    assert_eq!(harness.log.write_generation(), generation);
    assert!(harness.log.poll_write().is_none());
}

#[test]
fn sync_marker_is_written_once_and_only_when_needed() {
    let mut harness = Harness::new();
    harness.write_sync_marker();
    assert_eq!(harness.log.counters().synced_block_count, 0, "nothing to prove");

    harness.append_synced(1, "one");
    harness.write_sync_marker();
    harness.write_sync_marker();
    assert_eq!(harness.log.counters().synced_block_count, 2);

    harness.append_synced(1, "two");
    assert_eq!(harness.log.counters().synced_block_count, 3);
    let mut harness = harness.restart().unwrap();
    harness.write_sync_marker();
    assert_eq!(
        harness.log.counters().synced_block_count,
        1,
        "the last block before the restart needs a marker"
    );
}

#[test]
fn a_sync_marker_waits_until_nothing_else_is_staged() {
    let mut harness = Harness::new();
    harness.append_synced(1, "one");
    harness.log.request_sync_marker();
    harness.log.append(vec![entry(2, 1, "two")]).unwrap();
    harness.flush().unwrap();
    assert_eq!(harness.log.counters().synced_block_count, 3);
    harness.disk.flip_bit(&segment_file_name(1), 2 * 512 + 70, 0);
    harness.restart_err();
}

#[test]
fn only_a_single_entry_may_exceed_the_block_size_limit() {
    let mut harness = Harness::new();
    let largest = small_settings().entry_data_bytes_max();
    harness
        .log
        .append(vec![entry(1, 1, "small"), entry(2, 1, vec![1; largest]), entry(3, 1, "small")])
        .unwrap();
    harness.flush().unwrap();
    assert_eq!(harness.log.counters().synced_block_count, 3);
    assert_eq!(harness.segment_names().len(), 5, "three in use, two spare");
    assert_eq!(harness.restart().unwrap().log.entry(2).unwrap().data, vec![1; largest]);
}

#[test]
fn entries_respects_the_byte_limit_but_returns_at_least_one() {
    let mut harness = Harness::new();
    for _ in 0..4 {
        harness.append_synced(1, vec![0; 72]);
    }
    harness.log.append(vec![entry(5, 1, vec![0; 72])]).unwrap();

    let count = |from, to, bytes| harness.log.entries(from, to, bytes).unwrap().len();
    assert_eq!(count(1, 6, 300), 3);
    assert_eq!(count(1, 6, 0), 1);
    assert_eq!(count(4, 6, 1000), 2, "across the durable watermark");
    assert_eq!(count(3, 3, 1000), 0);
    assert!(harness.log.entries(4, 7, 1000).is_err());
}

#[test]
fn entries_can_be_read_in_any_order() {
    let settings = LogSettings { segment_bytes: 64 << 10, block_bytes_max: 20_000, ..small_settings() };
    let mut harness = Harness::open(MemoryDisk::new(), settings).unwrap();
    let mut last = 0;
    for batch in 1..60 {
        let entries: Vec<_> = (1..=batch % 17 + 1).map(|n| entry(last + n, 1, vec![n as u8; 300])).collect();
        last += entries.len() as u64;
        harness.log.append(entries).unwrap();
        harness.flush().unwrap();
    }

    let readers = (1..=last).chain((1..=last).rev()).chain((1..=last).map(|n| n * 7919 % last + 1));
    for index in readers {
        assert_eq!(harness.log.entry(index).unwrap().index, index);
    }

    // Interleave many sequential readers at different positions.
    for index in 1..=last / 12 {
        for reader in 0..12 {
            let at = reader * (last / 12) + index;
            assert_eq!(harness.log.entry(at).unwrap().index, at);
        }
    }
}

#[test]
fn extract_task_is_unaffected_by_later_appends_and_trims() {
    let mut harness = Harness::new();
    (1_u8..=12).for_each(|number| _ = harness.append_synced(1, vec![number; 900]));
    harness.log.set_commit_index(12);
    let entries = all_entries(&harness.log);
    let before = |index: u64| entry_ids(&entries)[usize::try_from(index).unwrap() - 1];

    // Cases: from the first entry, a middle range, a size-limited range across segments, and an empty range.
    let tasks = [(1, 3, 9000), (5, 6, 9000), (2, 13, 5000), (13, 13, 9000)];
    let tasks =
        tasks.map(|(from, to, bytes_max)| (from, harness.log.serialize_entries_task(from, to, bytes_max)));
    harness.log.append(vec![entry(13, 1, "not durable yet")]).unwrap();
    let delete_task = harness.log.drop_segments_before(9).expect("there are several segments");
    assert!(delete_task.run().unwrap() > 0);

    for ((from, task), next) in tasks.into_iter().zip([3, 6, 7, 13]) {
        let (last, reached, extract) = task.run().unwrap();
        assert_eq!(last, if from == 1 { EntryId::before_first_entry(&CLUSTER) } else { before(from - 1) });
        let range = usize::try_from(from).unwrap() - 1..usize::try_from(next).unwrap() - 1;
        assert_eq!((reached, deserialize_entries(last, &extract).unwrap()), (next, entries[range].to_vec()));
    }
}

#[test]
fn segment_that_exceeds_a_lowered_size_is_closed_and_reported_with_its_real_size() {
    let small = small_settings();
    let large = LogSettings { segment_bytes: 8 * small.segment_bytes, ..small };
    let mut harness = Harness::open(MemoryDisk::new(), large).unwrap();
    (0..10).for_each(|_| _ = harness.append_synced(1, vec![1; 900]));
    harness.write_sync_marker();
    let mut harness = Harness::open(harness.disk.durable_copy(), small.clone()).unwrap();
    harness.append_synced(1, "next");
    let used_bytes = 3 * 4096;
    assert_eq!(Vec::from_iter(harness.log.closed_segment_ends_and_sizes()), [(11, used_bytes)]);
    assert_eq!(harness.log.total_segment_bytes(), used_bytes + small.segment_bytes);
}

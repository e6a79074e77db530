//! Tests that corrupt segments are rebuilt from another replica, for any corruption and across any crash.

use std::{io, sync::Arc};

use sequor_wal::{
    CorruptionDetails, Disk, Entry, EntryId, Log, LogEnd, LogSettings, MissingEntryRange, OpenError,
    RecoveredLog, RepairError, RepairPlan, RepairSource, SequentialReader, disk::memory::MemoryDisk,
    open_trimmed, read_gap_entries,
};

use crate::{
    harness,
    harness::{Harness, all_entries, entry, identity, segment_file_name, small_settings},
};

/// Another broker with the same log. Counts the entries that it serves.
struct Peer {
    log: Log,
    served_entries: u64,
}

impl RepairSource for Peer {
    fn entries(&mut self, gap: MissingEntryRange) -> io::Result<Vec<Entry>> {
        let first = gap.prev_entry.index + 1;
        // Serve only a few entries per call.
        let to = (first + 3).min(gap.last_entry.index + 1);
        let entries = self.log.entries(first, to, u64::MAX).map_err(io::Error::other)?;
        self.served_entries += entries.len() as u64;
        Ok(entries)
    }
}

/// Returns a log of five segments. A later leader has replaced some entries, and the hidden entries fill a whole
/// segment.
fn five_segment_log() -> Harness {
    let mut harness = Harness::new();
    for n in 0..20 {
        harness.append_synced(1, format!("entry {}", n + 1));
    }
    harness.log.set_commit_index(10);
    harness.advance_term(2);
    harness.log.append(vec![entry(12, 2, "another entry 12")]).unwrap();
    harness.flush().unwrap();

    for n in 0..20 {
        let index = harness.append_synced(2 + n / 10, vec![n as u8; 100 + 30 * n as usize]);
        harness.log.set_commit_index(index);
    }
    harness.write_sync_marker();
    harness
}

fn peer(harness: &Harness) -> Peer {
    Peer { log: Harness::open(harness.disk.durable_copy(), small_settings()).unwrap().log, served_entries: 0 }
}

fn open_log(disk: &MemoryDisk) -> Result<Log, CorruptionDetails> {
    open_log_after(initial_entry_id(), disk)
}

fn open_log_after(state: EntryId, disk: &MemoryDisk) -> Result<Log, CorruptionDetails> {
    match open_trimmed(state, Arc::new(disk.clone()), &identity(), small_settings(), |_, _| {}) {
        Ok(RecoveredLog { log, .. }) => Ok(log),
        Err(OpenError::Corrupt(corruption)) => Err(corruption),
        Err(other) => panic!("{other:?}"),
    }
}

fn initial_entry_id() -> EntryId {
    EntryId::before_first_entry(&harness::CLUSTER)
}

/// Repairs each segment that recovery rejects, until the log opens.
fn repair_all(disk: &MemoryDisk, source: &mut dyn RepairSource) -> Result<Log, RepairError> {
    repair_all_after(initial_entry_id(), disk, source)
}

fn repair_all_after(
    state: EntryId,
    disk: &MemoryDisk,
    source: &mut dyn RepairSource,
) -> Result<Log, RepairError> {
    for _ in 0..10 {
        match open_log_after(state, disk) {
            Ok(log) => return Ok(log),
            Err(corruption) => {
                RepairPlan::for_segment(disk, &identity(), |_| state, &corruption.file)?
                    .execute(disk, source)?;
            }
        }
    }
    panic!("the log is still corrupt: {:?}", open_log(disk));
}

#[test]
fn loss_of_any_sector_is_repaired() {
    let harness = five_segment_log();
    // The old entries must be repaired even if there is a later checkpoint.
    for state in [initial_entry_id(), harness.log.entry_id(25).unwrap().unwrap()] {
        check_repair_of_each_sector(&harness, state);
    }
}

fn check_repair_of_each_sector(harness: &Harness, state: EntryId) {
    let original = all_entries(&harness.log);
    let mut peer = peer(harness);
    let intact = harness.disk.durable_copy();
    let mut repaired = 0;
    for name in harness.segment_names() {
        let image = harness.file_content(&name);
        for at in (0..image.len()).step_by(512).filter(|at| image[*at..*at + 512] != [0; 512]) {
            for lose in [true, false] {
                let disk = intact.durable_copy();
                if lose {
                    disk.overwrite_durably(&name, at as u64, &[0; 512]);
                } else {
                    disk.flip_bit(&name, at as u64 + 100, 2);
                }

                if let Ok(log) = open_log_after(state, &disk) {
                    // The fault hit only hidden entries or padding.
                    assert_eq!(
                        all_entries(&log),
                        original,
                        "byte {at} of {name}, {lose}, after {}",
                        state.index
                    );
                    continue;
                }

                peer.served_entries = 0;
                let log = repair_all_after(state, &disk, &mut peer)
                    .unwrap_or_else(|error| panic!("byte {at} of {name}, {lose}: {error}"));
                assert_eq!(all_entries(&log), original, "byte {at} of {name}");

                // Losing a truncation block also loses its predecessor's position, so more entries must be fetched.
                assert!(
                    peer.served_entries <= if at == 512 { 12 } else { 1 },
                    "{}, byte {at} of {name}",
                    peer.served_entries
                );
                repaired += 1;
            }
        }
    }
    assert!(repaired > 50, "{repaired}");
}

#[test]
fn zeroed_range_across_two_segments_is_repaired_and_not_taken_for_a_trim() {
    let harness = five_segment_log();
    let names = harness.segment_names();
    let checkpoint = harness.log.last_entry_id();
    for pair in names[..4].windows(2) {
        let length = harness.file_content(&pair[0]).len();
        for start in (0..length).step_by(512) {
            for bytes_of_next in [0, 512, 1024] {
                let case = format!("from byte {start} of {} to byte {bytes_of_next} of the next", pair[0]);
                let disk = harness.disk.durable_copy();
                disk.overwrite_durably(&pair[0], start as u64, &vec![0; length - start]);
                disk.overwrite_durably(&pair[1], 0, &vec![0; bytes_of_next]);
                let log = repair_all_after(checkpoint, &disk, &mut peer(&harness)).expect(&case);
                assert!(all_entries(&log) == all_entries(&harness.log), "{case}");
            }
        }
    }
}

#[test]
fn first_segment_of_a_trimmed_log_keeps_its_start_if_the_next_one_reports_the_damage() {
    let mut harness = Harness::new();
    for _ in 0..60 {
        let index = harness.append_synced(1, "entry");
        harness.log.set_commit_index(index);
    }
    let table = harness.log.segment_table(60);
    let start_of = |file: &str| table.entry_before_segment(file).unwrap();
    let [trimmed, first, second] = [1, 2, 3].map(segment_file_name);
    let disk = harness.disk.durable_copy();
    disk.remove(&trimmed).unwrap();
    disk.overwrite_durably(&first, 512, &[0; 512]);
    disk.overwrite_durably(&first, 2048, &vec![0; harness.file_content(&first).len() - 2048]);

    let plan = RepairPlan::for_segment(&disk, &identity(), start_of, &second).unwrap();
    plan.execute(&disk, &mut peer(&harness)).unwrap();
    let log = open_log_after(harness.log.last_entry_id(), &disk).unwrap();
    assert_eq!(log.first_index(), start_of(&first).index + 1);
}

#[test]
fn flipped_bit_in_any_byte_of_a_header_is_repaired() {
    let harness = five_segment_log();
    let original = all_entries(&harness.log);
    let mut peer = peer(&harness);
    for name in harness.segment_names() {
        let image = harness.file_content(&name);
        let sectors = (512..image.len()).step_by(512).filter(|at| image[*at..*at + 512] != [0; 512]);
        for at in sectors.flat_map(|sector| sector..sector + 96) {
            let disk = harness.disk.durable_copy();
            disk.flip_bit(&name, at as u64, 0);
            let log =
                repair_all(&disk, &mut peer).unwrap_or_else(|error| panic!("byte {at} of {name}: {error}"));
            assert_eq!(all_entries(&log), original, "byte {at} of {name}");
        }
    }
}

#[test]
fn later_block_at_the_start_of_a_segment_is_not_taken_for_its_first() {
    let mut harness = Harness::new();
    for _ in 0..30 {
        let index = harness.append_synced(1, "one sector");
        harness.log.set_commit_index(index);
    }

    let disk = harness.disk.durable_copy();
    disk.overwrite_durably(
        &segment_file_name(2),
        512,
        &harness.file_content(&segment_file_name(2))[1536..2048],
    );
    let plan =
        RepairPlan::for_segment(&disk, &identity(), |_| initial_entry_id(), &segment_file_name(2)).unwrap();
    plan.execute(&disk, &mut peer(&harness)).unwrap();
    assert_eq!(all_entries(&open_log(&disk).unwrap()), all_entries(&harness.log));
}

#[test]
fn loss_of_whole_segments_is_repaired() {
    let harness = five_segment_log();
    let original = all_entries(&harness.log);
    let mut peer = peer(&harness);
    for lost in [[1, 1], [2, 2], [4, 4], [5, 6], [1, 3]] {
        let disk = harness.disk.durable_copy();
        for id in lost {
            drop(disk.remove(&segment_file_name(id)));
        }
        let log = repair_all(&disk, &mut peer).unwrap_or_else(|error| panic!("{lost:?}: {error}"));
        assert_eq!(all_entries(&log), original, "{lost:?}");
    }
}

/// Other brokers whose logs may be corrupt too.
struct PeerDisks<'a>(&'a [MemoryDisk]);

impl RepairSource for PeerDisks<'_> {
    fn entries(&mut self, gap: MissingEntryRange) -> io::Result<Vec<Entry>> {
        let found = self.0.iter().map(|disk| read_gap_entries(disk, gap, 2000).unwrap());
        found.max_by_key(Vec::len).ok_or(io::ErrorKind::NotFound.into())
    }
}

#[test]
fn replicas_corrupt_in_different_places_repair_each_other() {
    let mut harness = Harness::new();
    for n in 0..30 {
        let index = harness.append_synced(1 + n / 10, vec![n as u8; 100]);
        harness.log.set_commit_index(index);
    }

    harness.write_sync_marker();
    let original = all_entries(&harness.log);
    let disks = [(); 3].map(|()| harness.disk.durable_copy());
    let used = u64::try_from(harness.segment_names().len()).unwrap() - 3;
    for id in 1..=used {
        for (n, disk) in disks.iter().enumerate() {
            disk.overwrite_durably(&segment_file_name(id), 512 * (1 + 2 * n as u64), &[0; 512]);
        }
    }

    for repaired in &disks {
        assert!(open_log(repaired).is_err());
        let image = repaired.durable_copy();
        let others = disks.each_ref().map(MemoryDisk::durable_copy);
        assert_eq!(all_entries(&repair_all(&image, &mut PeerDisks(&others)).unwrap()), original);
    }

    // Destroy the last valid copy of one entry.
    disks.iter().for_each(|disk| disk.overwrite_durably(&segment_file_name(1), 512 * 2, &[0; 512]));
    let error = repair_all(&disks[0], &mut PeerDisks(&disks)).unwrap_err();
    assert!(matches!(error, RepairError::Source { index: 2, .. }), "{error}");
}

#[test]
fn repaired_log_accepts_appends() {
    let harness = five_segment_log();
    let mut peer = peer(&harness);
    let last = harness.segment_names().len() as u64 - 2;
    for id in [1, last - 1, last] {
        let disk = harness.disk.durable_copy();
        disk.flip_bit(&segment_file_name(id), 512 + 70, 1);
        repair_all(&disk, &mut peer).unwrap();
        let mut repaired = Harness::open(disk, small_settings()).unwrap();
        for _ in 0..10 {
            repaired.append_synced(9, "one more");
        }
        let original = all_entries(&repaired.log);
        assert_eq!(all_entries(&repaired.restart().unwrap().log), original);
    }
}

/// Returns a deterministic pseudo-random number below `below`.
fn next_random(state: &mut u64, below: usize) -> usize {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    usize::try_from(*state >> 33).unwrap() % below
}

/// Corruption of a repaired segment must never be mistaken for a torn write.
#[test]
fn repaired_segment_can_be_corrupted_and_repaired_again() {
    let harness = five_segment_log();
    let original = all_entries(&harness.log);
    let mut peer = peer(&harness);
    let disk = harness.disk.durable_copy();
    let mut random = 1;
    let mut repairs = 0;
    for round in 0..500 {
        let used = disk.list().unwrap().into_iter().filter(|name| name.starts_with("segment-"));
        let written = used.flat_map(|name| {
            let image = disk.file_content(&name).unwrap();
            let bytes = (512..image.len()).filter(|at| image[*at] != 0).collect::<Vec<_>>();
            bytes.into_iter().map(move |at| (name.clone(), at as u64))
        });
        let written: Vec<_> = written.collect();
        let (name, at) = &written[next_random(&mut random, written.len())];
        disk.flip_bit(name, *at, u8::try_from(next_random(&mut random, 8)).unwrap());
        repairs += u32::from(open_log(&disk).is_err());

        let mut log = repair_all(&disk, &mut peer)
            .unwrap_or_else(|error| panic!("round {round}, byte {at} of {name}: {error}"));
        assert_eq!(all_entries(&log), original, "round {round}, byte {at} of {name}");
        assert!(log.commit_index() + 1 >= log.last_index(), "round {round}: {}", log.commit_index());

        // Request a sync marker, as a broker does soon after it starts.
        log.request_sync_marker();
        assert!(log.flush().unwrap());
    }
    assert!(repairs > 300, "{repairs}");
}

#[test]
fn crash_during_repair_leaves_the_old_or_the_new_segment() {
    let harness = five_segment_log();
    let original = all_entries(&harness.log);
    let mut peer = peer(&harness);
    harness.disk.flip_bit(&segment_file_name(2), 512 + 70, 1);

    let corrupted = harness.disk.durable_copy();
    let plan = |disk: &MemoryDisk| {
        RepairPlan::for_segment(disk, &identity(), |_| initial_entry_id(), &segment_file_name(2))
    };
    let before = corrupted.total_counters();
    plan(&corrupted).unwrap().execute(&corrupted, &mut peer).unwrap();
    let after = corrupted.total_counters();
    let faults = (after.write_count - before.write_count) + (after.sync_count - before.sync_count);
    assert!(faults > 5);

    for n in 1..=faults {
        for seed in 0..6 {
            let disk = harness.disk.durable_copy();
            if n <= after.write_count - before.write_count {
                disk.fail_nth_write(n);
            } else {
                disk.fail_nth_sync(n - (after.write_count - before.write_count));
            }

            let result = plan(&disk).unwrap().execute(&disk, &mut peer);
            assert!(matches!(result, Err(RepairError::Write(_))), "{result:?}");
            disk.simulate_power_failure(seed);
            if let Ok(log) = open_log(&disk) {
                assert_eq!(all_entries(&log), original);
            }
            assert_eq!(all_entries(&repair_all(&disk, &mut peer).unwrap()), original);
            disk.simulate_power_failure(seed);
            assert_eq!(all_entries(&open_log(&disk).unwrap()), original, "the repair is durable");
        }
    }
}

/// The repair must also work if the caller's checkpoint is later than the corrupt segment.
#[test]
fn first_block_is_repaired_even_with_a_later_checkpoint() {
    let harness = five_segment_log();
    let original = all_entries(&harness.log);
    let mut peer = peer(&harness);
    let state = harness.log.entry_id(25).unwrap().unwrap();
    for id in [1, 2] {
        let disk = harness.disk.durable_copy();
        disk.overwrite_durably(&segment_file_name(id), 512, &[0; 512]);
        RepairPlan::for_segment(&disk, &identity(), |_| state, &segment_file_name(id))
            .unwrap()
            .execute(&disk, &mut peer)
            .unwrap();
        assert_eq!(all_entries(&open_log(&disk).unwrap()), original);
    }
}

#[test]
fn plan_reports_the_positions_around_each_gap() {
    let harness = five_segment_log();
    let positions = harness::entry_ids(&all_entries(&harness.log));
    let at = |index: usize| positions[index - 1];

    // Each entry has its own sector, and the first sector holds the segment header.
    harness.disk.flip_bit(&segment_file_name(1), 3 * 512 + 95, 1);
    harness.disk.overwrite_durably(&segment_file_name(1), 5 * 512, &[0; 1024]);
    let repair =
        RepairPlan::for_segment(&harness.disk, &identity(), |_| initial_entry_id(), &segment_file_name(1))
            .unwrap();
    let gaps: Vec<MissingEntryRange> = repair.missing_ranges().collect();
    assert_eq!(
        gaps,
        [
            MissingEntryRange { prev_entry: at(2), last_entry: at(3) },
            MissingEntryRange { prev_entry: at(4), last_entry: at(6) }
        ]
    );
}

#[test]
fn repair_rejects_wrong_entries_and_failing_sources() {
    struct WrongSource;

    impl RepairSource for WrongSource {
        fn entries(&mut self, gap: MissingEntryRange) -> io::Result<Vec<Entry>> {
            Ok(vec![entry(gap.prev_entry.index + 1, gap.last_entry.term, "not what was there")])
        }
    }

    struct UnreachableSource;

    impl RepairSource for UnreachableSource {
        fn entries(&mut self, _: MissingEntryRange) -> io::Result<Vec<Entry>> {
            Err(io::ErrorKind::TimedOut.into())
        }
    }

    let harness = five_segment_log();
    harness.disk.flip_bit(&segment_file_name(2), 512 + 95, 1);
    let corrupted = harness.file_content(&segment_file_name(2));
    let error = repair_all(&harness.disk, &mut WrongSource).unwrap_err();
    assert!(matches!(error, RepairError::EntryMismatch { first: 8, last: 8, .. }), "{error}");

    let error = repair_all(&harness.disk, &mut UnreachableSource).unwrap_err();
    assert!(matches!(error, RepairError::Source { index: 8, .. }), "{error}");
    assert_eq!(harness.file_content(&segment_file_name(2)), corrupted);
    let error =
        RepairPlan::for_segment(&harness.disk, &identity(), |_| initial_entry_id(), "vote").unwrap_err();
    assert!(matches!(error, RepairError::NotASegment { .. }), "{error}");
}

/// A broker that received a truncated entry could never complete its repair, because no replica has the entries after
/// it.
#[test]
fn repair_source_never_serves_truncated_entries() {
    let mut harness = Harness::new();
    (1..=6).for_each(|n| _ = harness.append_synced(1, format!("entry {n}")));
    harness.advance_term(2);
    harness.log.append(vec![entry(5, 2, "another entry 5")]).unwrap();
    harness.flush().unwrap();
    harness.append_synced(2, "another entry 6");

    let mut gap = MissingEntryRange {
        prev_entry: harness.log.entry_id(1).unwrap().unwrap(),
        last_entry: harness.log.last_entry_id(),
    };
    let mut copied = Vec::new();
    while gap.prev_entry != gap.last_entry {
        let found = read_gap_entries(&harness.disk, gap, usize::MAX).unwrap();
        assert!(!found.is_empty(), "nothing follows entry {}", gap.prev_entry.index);
        gap.prev_entry = found.iter().fold(gap.prev_entry, EntryId::successor);
        copied.extend(found);
    }
    assert_eq!(copied, all_entries(&harness.log)[1..]);
}

const LONG_SEGMENT_BYTES: u64 = 64 << 10;

/// Returns a committed log of twenty segments, with four entries in each.
fn long_log() -> Harness {
    let settings = LogSettings { segment_bytes: LONG_SEGMENT_BYTES, ..small_settings() };
    let mut harness = Harness::open(MemoryDisk::new(), settings).unwrap();
    for n in 1..=80 {
        let index = harness.append_synced(1, vec![n; 15_200]);
        harness.log.set_commit_index(index);
    }
    harness.write_sync_marker();
    harness
}

#[test]
fn sequential_reader_reads_the_log_once() {
    let harness = long_log();
    let before = harness.disk.bytes_copied_by_reads();
    let mut reader = SequentialReader::new(&harness.disk, initial_entry_id()).unwrap();
    let entries: Vec<Entry> = (0..80).flat_map(|_| reader.read_next_entries(&harness.disk, 80, 1)).collect();
    let read = harness.disk.bytes_copied_by_reads() - before;
    assert_eq!(entries, all_entries(&harness.log));
    assert!(read <= 80 * 15_200 * 11 / 10, "{read} bytes");
}

#[test]
fn repair_of_one_entry_reads_no_other_segment() {
    let harness = long_log();
    let disk = harness.disk.durable_copy();
    disk.flip_bit(&segment_file_name(3), 20_000, 0);
    let before = disk.bytes_copied_by_reads() + harness.disk.bytes_copied_by_reads();
    let plan =
        RepairPlan::for_segment(&disk, &identity(), |_| initial_entry_id(), &segment_file_name(3)).unwrap();
    let entries = read_gap_entries(&harness.disk, plan.missing_ranges().next().unwrap(), usize::MAX).unwrap();
    assert_eq!(plan.execute(&disk, &mut entries.into_iter()).unwrap(), 1);

    // The corrupt segment, its copy, the new file, the vote files, and a few first blocks.
    let read = disk.bytes_copied_by_reads() + harness.disk.bytes_copied_by_reads() - before;
    assert!(read <= 4 * LONG_SEGMENT_BYTES + 3 * (16 << 10), "{read} bytes");
}

#[test]
fn repair_can_trim_the_log_at_any_entry_after_the_corrupt_one() {
    let harness = long_log();
    for (id, corrupt_index) in [(1, 2), (3, 10)] {
        for index in (corrupt_index..corrupt_index + 8).chain([80]) {
            let disk = harness.disk.durable_copy();
            disk.flip_bit(&segment_file_name(id), 20_000, 0);
            let mut plan =
                RepairPlan::for_segment(&disk, &identity(), |_| initial_entry_id(), &segment_file_name(id))
                    .unwrap();
            plan.skip_entries_through(harness.log.entry_id(index).unwrap().unwrap());
            plan.execute(&disk, &mut Vec::new().into_iter()).unwrap();
            let log = open_log_after(harness.log.last_entry_id(), &disk).unwrap();
            let rest = |log: &Log| log.entries(index + 1, 81, u64::MAX).unwrap();
            assert_eq!(rest(&log), rest(&harness.log), "trimmed to {index}");
        }
    }
}

#[test]
fn log_end_includes_corrupt_entries_and_is_unknown_without_the_newest_segment() {
    let disk = long_log().disk.durable_copy();
    let end = || LogEnd::read(&disk, identity().incarnation.unwrap()).unwrap().map(|end| end.index);
    disk.flip_bit(&segment_file_name(20), 60_000, 0);
    assert_eq!(end(), Some(80));
    disk.remove(&segment_file_name(20)).unwrap();
    assert_eq!(end(), None);
}

#[test]
fn any_unreadable_sector_of_a_closed_or_spare_segment_is_repaired() {
    let harness = five_segment_log();
    let newest = segment_file_name(sequor_wal::inspect(&harness.disk).unwrap().newest_segment_id());
    let mut peer = peer(&harness);
    for name in harness.segment_names().into_iter().filter(|name| *name != newest) {
        for at in (0..4096).step_by(512) {
            let disk = harness.disk.durable_copy();
            disk.make_unreadable(&name, at..at + 512);
            let log = repair_all(&disk, &mut peer).unwrap();
            assert_eq!(all_entries(&log), all_entries(&harness.log), "byte {at} of {name}");
        }
    }
}

//! A fuzz target that writes a real log, corrupts it with realistic disk faults, and recovers it. The checker knows
//! every state that the log ever had.
//!
//! ```text
//! input   | steps u8 | step … | mutation … |
//! step      2 bytes   an operation on the log; each step is synced, and the state after each sync is recorded
//! mutation  4 bytes   | kind u8 | file u8 | a u8 | b u8 |
//! ```
//!
//! The checker verifies:
//!
//! 1. Recovery either fails or returns exactly a state that the log once had. It never returns an entry that was not
//!    written, nor an entry without all entries before it.
//! 2. If the last written block is intact, recovery either fails or returns the last state. A later block proves that
//!    earlier blocks were durable, so they must never be truncated.
//! 3. Without any mutation, recovery returns the last state, and an inspection finds nothing.
//! 4. The recovered vote is one that was cast, or is reported as corrupt.
//!
//! No mutation lets the input choose the written bytes, because the fuzzer would use that to forge checksums.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{
    data_directory::{RecoveredState, check_recovery, durable_entries, file_contents, run_pending_io_tasks},
    sample_identity, small_segment_settings,
};
use crate::{
    BrokerIdentity, Checkpoint, Disk, Entry, EntryKind, FileSection, Index, IoPriority, Log, RawLogItem,
    Term, Vote, disk::memory::MemoryDisk, format::segment, inspect, open,
};

const SECTOR_BYTES: usize = 512;
const STEPS_MAX: usize = 24;
const MUTATIONS_MAX: usize = 12;

type FileImages = BTreeMap<String, Vec<u8>>;

/// A log, and all states that it ever had.
struct LogHistory {
    disk: MemoryDisk,
    /// The entries after each sync, in the order of the syncs.
    entries_after_each_sync: Vec<Vec<Entry>>,
    votes: Vec<Vote>,
    /// The files after each sync.
    files_after_each_sync: Vec<FileImages>,
}

/// The location of the last written block.
struct LastBlock {
    file: String,
    start_position: usize,
    end_position: usize,
}

/// Writes a log, corrupts it as the input specifies, and checks the result of recovery.
pub fn mutations(data: &[u8]) {
    let (steps, mutations) = split_script_and_mutations(data);
    let history = write_scripted_log(steps);
    let last = history.files_after_each_sync.last().expect("the initial state was recorded");
    let last_block = last_block(&history.disk);

    let mut files = last.clone();
    for mutation in mutations.chunks_exact(4).take(MUTATIONS_MAX) {
        corrupt_one_file(
            &mut files,
            &history.files_after_each_sync,
            [mutation[0], mutation[1], mutation[2], mutation[3]],
        );
    }

    let disk = MemoryDisk::new();
    for (name, content) in &files {
        disk.replace(name, content).expect("this disk does not fail");
    }

    let untouched = files == *last;
    if untouched {
        let inspection = inspect(&disk).expect("there is a log");
        assert!(inspection.findings().is_empty(), "nothing was corrupted: {:?}", inspection.findings());
    }

    let recovered = check_recovery(&disk, &sample_identity());
    check_recovery_against_history(
        &history,
        untouched,
        last_block.is_some_and(|last_block| last_block.is_intact(&files, last)),
        recovered,
    );
}

fn split_script_and_mutations(data: &[u8]) -> (&[u8], &[u8]) {
    let Some((steps, rest)) = data.split_first() else { return (&[], &[]) };
    rest.split_at((usize::from(*steps) % (STEPS_MAX + 1) * 2).min(rest.len()))
}

fn check_recovery_against_history(
    history: &LogHistory,
    untouched: bool,
    proven: bool,
    recovered: Option<RecoveredState>,
) {
    let last = history.entries_after_each_sync.last().expect("the initial state was recorded");
    let Some(recovered) = recovered else {
        assert!(!untouched, "an unmodified log must open");
        return;
    };

    assert!(
        history.entries_after_each_sync.contains(&recovered.entries),
        "a state that the log never had: {:?}",
        recovered.entries
    );
    assert!(
        !(proven || untouched) || recovered.entries == *last,
        "the last block is intact, but entries before it were lost"
    );

    if let Some(vote) = recovered.vote {
        assert!(history.votes.contains(&vote), "a vote that was never cast: {vote:?}");
    }
    if untouched {
        assert_eq!(recovered.vote.as_ref(), history.votes.last());
    }
}

/// Writes a log by executing `script`.
fn write_scripted_log(script: &[u8]) -> LogHistory {
    let disk = MemoryDisk::new();
    BrokerIdentity::create(&disk, &sample_identity()).expect("the disk is empty");
    let section = FileSection::new(1, Bytes::from_static(b"genesis"));
    let chained_crc = crate::initial_chained_crc(&sample_identity().cluster_id);
    let initial_checkpoint = Checkpoint { index: 0, term: 0, chained_crc, sections: vec![section] };
    initial_checkpoint.save(&disk, &IoPriority::high()).expect("this disk does not fail");

    let mut log = open(Arc::new(disk.clone()), &sample_identity(), small_segment_settings())
        .expect("the disk is empty")
        .log;
    let mut history = LogHistory {
        disk,
        entries_after_each_sync: vec![Vec::new()],
        votes: vec![Vote::default()],
        files_after_each_sync: Vec::new(),
    };
    run_pending_io_tasks(&mut log, |_| ());
    history.record_synced_state(&log);

    let mut term = 1;
    for step in script.chunks_exact(2) {
        run_script_step(&mut log, &mut term, step[0], step[1]);
        run_pending_io_tasks(&mut log, |log| history.record_synced_state(log));
    }
    history.record_synced_state(&log);
    history
}

fn run_script_step(log: &mut Log, term: &mut Term, kind: u8, argument: u8) {
    let count = u64::from(argument & 3) + 1;
    let bytes = usize::from(argument >> 2) * 16;
    match kind % 8 {
        0..=2 => append(log, log.last_index(), count, bytes, *term),
        3 => {
            *term += 1;
            let keep = log.last_index().saturating_sub(u64::from(kind >> 3) % 8).max(log.commit_index());
            append(log, keep, count, bytes / 4, *term);
        }
        4 => {
            *term += 1;
            log.set_vote(Vote { term: *term, voted_for: count });
        }
        5 => log.set_commit_index(log.last_index()),
        6 => log.request_sync_marker(),
        _ => append(log, log.last_index(), 1, 0, *term),
    }
}

fn append(log: &mut Log, keep: Index, count: u64, bytes: usize, term: Term) {
    let entry = |index: Index| Entry {
        index,
        term,
        kind: EntryKind::Normal,
        data: vec![(index * 7 + term) as u8; bytes].into(),
    };

    if log.vote().term < term {
        log.set_vote(Vote { term, voted_for: 0 });
    }
    log.append((keep + 1..=keep + count).map(entry).collect()).expect("this disk does not fail");
}

impl LogHistory {
    fn record_synced_state(&mut self, log: &Log) {
        self.entries_after_each_sync.push(durable_entries(log));
        self.votes.push(log.vote());
        self.files_after_each_sync.push(file_contents(&self.disk));
    }
}

/// Returns the location of the last written block, if there is one.
fn last_block(disk: &MemoryDisk) -> Option<LastBlock> {
    let inspection = inspect(disk).expect("there is a log");
    let mut last = None;
    for item in inspection.iter_blocks_and_entries(0) {
        if let Ok(RawLogItem::Block(block)) = item {
            let from = usize::try_from(block.file_offset).expect("the segment is in memory");
            let to = from + usize::try_from(block.unpadded_bytes).expect("the segment is in memory");
            last = Some(LastBlock { file: block.file.to_string(), start_position: from, end_position: to });
        }
    }
    last
}

impl LastBlock {
    /// Returns whether the block and the header of its segment are unchanged.
    fn is_intact(&self, files: &FileImages, written: &FileImages) -> bool {
        let (Some(now), Some(then)) = (files.get(&self.file), written.get(&self.file)) else { return false };
        let parts = [0..segment::HEADER_BYTES, self.start_position..self.end_position];
        now.len() == then.len() && parts.into_iter().all(|part| now[part.clone()] == then[part])
    }
}

/// Corrupts one file, simulating a disk fault or an operator's mistake.
fn corrupt_one_file(files: &mut FileImages, snapshots: &[FileImages], [kind, which, a, b]: [u8; 4]) {
    let names: Vec<String> = files.keys().cloned().collect();
    let pick = |which: u8| names[usize::from(which) % names.len()].clone();
    if names.is_empty() {
        return;
    }

    let name = pick(which);
    let snapshot = &snapshots[usize::from(b) % snapshots.len()];
    let other = pick(b);
    let from = files[&other].clone();
    let file = files.get_mut(&name).expect("it was just listed");
    let sector = |file: &[u8], number: u8| {
        let sectors = file.len().div_ceil(SECTOR_BYTES).max(1);
        let at = usize::from(number) % sectors * SECTOR_BYTES;
        at..(at + SECTOR_BYTES).min(file.len())
    };

    match kind % 12 {
        0 if !file.is_empty() => {
            let at = (usize::from(a) << 8 | usize::from(b)) % file.len();
            file[at] ^= 1 << (kind >> 4 & 7);
        }
        1 => {
            let range = sector(file, a);
            file[range].fill(0);
        }
        2 => {
            let range = sector(file, a);
            let mut noise = u64::from(b);
            for byte in &mut file[range] {
                noise = noise.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
                *byte = (noise >> 56) as u8;
            }
        }
        // A misdirected write: a sector from another file or offset.
        3 | 4 => {
            let content = from[sector(&from, kind >> 4)].to_vec();
            let range = sector(file, a);
            if range.len() == content.len() {
                file[range].copy_from_slice(&content);
            }
        }
        // A stale sector: a write that never reached the disk.
        5 => {
            let range = sector(file, a);
            if let Some(old) = snapshot.get(&name).and_then(|old| old.get(range.clone())) {
                file[range].copy_from_slice(old);
            }
        }
        6 => file.truncate(usize::from(a) * 64 + usize::from(b)),
        7 => file.resize(file.len() + usize::from(a) * 8, b),
        8 => drop(files.remove(&name)),
        9 => *file = from,
        10 => match snapshot.get(&name) {
            Some(old) => *file = old.clone(),
            None => drop(files.remove(&name)),
        },
        11 => {
            let next = names.iter().filter_map(|name| segment::parse_file_name(name)).max().unwrap_or(0) + 1;
            files.insert(segment::file_name(next), from);
        }
        _ => {}
    }
}

//! A fuzz target that builds a whole data directory from the input. Recovery must either reject it or open a consistent
//! log.
//!
//! ```text
//! input   file …
//! file    | kind u8 | length u8 | content length u16 | content … |      little endian; the rest of the file is zeros
//!
//! kind    bit 7: fix checksums     bit 6: one byte shorter     bits 0 to 3: which file
//!         0 to 5  segments 1 to 6      6  vote, as the votes of its pages      7  identity
//!         8, 9    checkpoints 0, 1     10 the segment with the highest id      11 to 15  another name
//! length  of a segment, in sectors of 512 bytes (modulo 17)
//! ```

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{fix_checksums, sample_identity, small_segment_settings};
use crate::{
    BrokerIdentity, CorruptionFindings, Disk, Entry, EntryId, EntryKind, Index, InspectionReport, Log,
    OpenError, RawLogItem, RecoveredVote, Vote,
    disk::memory::MemoryDisk,
    format::{durable_end::DurableEndFile, segment},
    inspect, open,
};

const SECTOR_BYTES: usize = 512;
const SECTORS_MAX: usize = 16;
const FILE_HEADER_BYTES: usize = 4;
const FIX_CHECKSUMS_FLAG: u8 = 1 << 7;
const DROP_LAST_BYTE_FLAG: u8 = 1 << 6;
const VOTE_BYTES: usize = 48;
const PAGE_BYTES: usize = 4096;

/// The state that recovery returned.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RecoveredState {
    pub(super) entries: Vec<Entry>,
    /// The recovered vote. `None` if the vote file is corrupt.
    pub(super) vote: Option<Vote>,
    pub(super) commit_index: Index,
}

/// Builds a data directory from the input, and checks that recovery either rejects it or opens a consistent log.
pub fn directory(data: &[u8]) {
    let disk = MemoryDisk::new();
    let mut rest = data;
    while let Some((head, after)) = rest.split_first_chunk::<FILE_HEADER_BYTES>() {
        let [what, sectors, ..] = *head;
        let length = usize::from(u16::from_le_bytes([head[2], head[3]])).min(after.len());
        let (content, after) = after.split_at(length);
        let (name, content) = decode_file(what, usize::from(sectors) % (SECTORS_MAX + 1), content);
        disk.replace(&name, &content).expect("this disk does not fail");
        rest = after;
    }

    let identity = BrokerIdentity::load(&disk).ok().filter(|identity| identity.incarnation.is_some());
    let identity = identity.unwrap_or_else(self::sample_identity);
    if let Some(incarnation) = identity.incarnation {
        DurableEndFile::create(&disk, incarnation).expect("this disk does not fail");
    }
    check_recovery(&disk, &identity);
}

fn decode_file(what: u8, sectors: usize, content: &[u8]) -> (String, Vec<u8>) {
    let number = what & 0xF;
    let mut bytes = content.to_vec();
    let id = match number {
        0..=5 => u64::from(number) + 1,
        _ => u64::MAX,
    };

    match number {
        0..=5 | 10 => bytes.resize(sectors * SECTOR_BYTES, 0),
        6 => {
            bytes = vec![0; 4 * PAGE_BYTES];
            for (page, copy) in content.chunks(VOTE_BYTES).take(4).enumerate() {
                bytes[page * PAGE_BYTES..][..copy.len()].copy_from_slice(copy);
            }
        }
        _ => {}
    }

    if what & DROP_LAST_BYTE_FLAG != 0 {
        bytes.pop();
    }

    if what & FIX_CHECKSUMS_FLAG != 0 {
        match number {
            0..=5 | 10 => fix_checksums::fix_segment(&mut bytes, id),
            7..=9 => fix_checksums::fix_sections(&mut bytes),
            _ => {}
        }
    }

    let name = match number {
        0..=5 | 10 => segment::file_name(id),
        6 => "vote".into(),
        7 => "identity".into(),
        8 | 9 => format!("checkpoint-{:020}", number - 8),
        _ => "segment-1".into(),
    };
    (name, bytes)
}

/// Encodes a segment in the input format, under the name of segment `id` (1 to 6).
pub(super) fn encode_segment(id: u64, content: &[u8]) -> Vec<u8> {
    let used = content.len() - content.iter().rev().take_while(|byte| **byte == 0).count();
    encode_file(id as u8 - 1, (content.len() / SECTOR_BYTES) as u8, &content[..used])
}

/// Encodes a file in the input format.
pub(super) fn encode_file(what: u8, sectors: u8, content: &[u8]) -> Vec<u8> {
    let mut file = vec![what, sectors];
    file.extend_from_slice(&(content.len() as u16).to_le_bytes());
    file.extend_from_slice(content);
    file
}

/// Runs recovery on a directory. If it succeeds, the log must be consistent and durable, must match the inspection, and
/// must accept new entries. If it fails, it must have changed nothing, and the inspection must have found the cause.
pub(super) fn check_recovery(disk: &MemoryDisk, identity: &BrokerIdentity) -> Option<RecoveredState> {
    let before = file_contents(disk);
    let inspection = inspect(disk).ok();
    let inspected = inspection.as_ref().map(visible_entries);
    assert_eq!(file_contents(disk), before, "an inspection changes nothing");

    let opened = match open(Arc::new(disk.clone()), identity, small_segment_settings()) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(!matches!(error, OpenError::Sync(_)), "this disk does not fail");
            assert_eq!(file_contents(disk), before, "a failed recovery changes nothing: {error}");
            let found = inspection.as_ref().map(InspectionReport::findings);
            assert!(
                found.is_none_or(|found| !found.is_empty()),
                "the inspection has no findings, but recovery failed: {error}"
            );
            return None;
        }
    };

    let recovered = RecoveredState {
        entries: durable_entries(&opened.log),
        vote: known_vote(&opened.vote),
        commit_index: opened.commit_index,
    };
    let last = assert_consistent_log(&opened.log, &recovered.entries, identity);
    assert!(recovered.commit_index <= last.index && opened.log.commit_index() == recovered.commit_index);

    if let (Some(inspection), Some(inspected)) = (&inspection, inspected) {
        assert_inspection_matches(inspection, &recovered, last, inspected, identity);
    }
    drop(opened);
    disk.simulate_power_failure(1);
    let again = reopen(disk, identity);
    assert_eq!(again.1, recovered, "the recovered state is durable");
    check_appends_survive_crash(disk, identity, again);
    Some(recovered)
}

fn reopen(disk: &MemoryDisk, identity: &BrokerIdentity) -> (Log, RecoveredState) {
    let opened = open(Arc::new(disk.clone()), identity, small_segment_settings());
    let opened = opened.unwrap_or_else(|error| panic!("the log opened before, but not again: {error}"));
    let recovered = RecoveredState {
        entries: durable_entries(&opened.log),
        vote: known_vote(&opened.vote),
        commit_index: opened.commit_index,
    };
    (opened.log, recovered)
}

/// Writes two entries and a vote, simulates a power failure, and checks that they survive.
fn check_appends_survive_crash(
    disk: &MemoryDisk,
    identity: &BrokerIdentity,
    (mut log, mut recovered): (Log, RecoveredState),
) {
    let last = log.last_entry_id();
    if let Some(vote) = &mut recovered.vote
        && vote.term < u64::MAX
    {
        *vote = Vote { term: vote.term + 1, voted_for: 1 };
        log.set_vote(*vote);
    }

    let entry = |index, data: &'static [u8]| Entry {
        index,
        term: last.term,
        kind: EntryKind::Normal,
        data: Bytes::from_static(data),
    };

    let entries = vec![entry(last.index + 1, b"one more"), entry(last.index + 2, b"")];
    recovered.entries.extend(entries.clone());
    log.append(entries).expect("this disk does not fail");
    run_pending_io_tasks(&mut log, |_| ());
    log.request_sync_marker();
    run_pending_io_tasks(&mut log, |_| ());
    drop(log);
    disk.simulate_power_failure(2);
    let (_log, found) = reopen(disk, identity);
    assert_eq!((found.entries, found.vote), (recovered.entries, recovered.vote), "synced data is recovered");
}

/// Runs all pending preallocation and write tasks, and calls `each` after every write task.
pub(super) fn run_pending_io_tasks(log: &mut Log, mut each: impl FnMut(&Log)) {
    const EXPECT_MESSAGE: &str = "this disk does not fail";
    loop {
        while let Some(task) = log.poll_preallocate() {
            log.handle_preallocated(task.run().expect(EXPECT_MESSAGE));
        }
        let Some(task) = log.poll_write() else { return };
        log.handle_synced(task.run().expect(EXPECT_MESSAGE));
        each(log);
    }
}

/// Returns all durable entries.
pub(super) fn durable_entries(log: &Log) -> Vec<Entry> {
    log.entries(1, log.durable_index() + 1, u64::MAX).expect("recovered entries are readable")
}

fn known_vote(state: &RecoveredVote) -> Option<Vote> {
    match state {
        RecoveredVote::Known(vote) => Some(*vote),
        RecoveredVote::Corrupt(_) => None,
    }
}

/// Returns the content of every file of a directory.
pub(super) fn file_contents(disk: &MemoryDisk) -> BTreeMap<String, Vec<u8>> {
    let names = disk.list().expect("this disk does not fail");
    names.into_iter().filter_map(|name| Some((name.clone(), disk.file_content(&name)?))).collect()
}

/// Checks that the indexes, terms, positions and chained checksums of the entries are consistent. Returns the last
/// position.
fn assert_consistent_log(log: &Log, entries: &[Entry], identity: &BrokerIdentity) -> EntryId {
    let mut last = EntryId::before_first_entry(&identity.cluster_id);
    for entry in entries {
        assert_eq!(entry.index, last.index + 1, "indexes are contiguous from 1");
        assert!(entry.term >= last.term, "terms never decrease");
        last = last.successor(entry);
        assert_eq!(log.entry_id(entry.index).expect("it was just read"), Some(last));
        assert_eq!(log.term(entry.index), Some(entry.term));
    }

    assert_eq!((log.last_entry_id(), log.durable_index()), (last, last.index));
    last
}

/// Checks that the inspection of a directory agrees with the recovered state.
fn assert_inspection_matches(
    inspection: &InspectionReport,
    recovered: &RecoveredState,
    last: EntryId,
    inspected: Vec<(Entry, u32)>,
    identity: &BrokerIdentity,
) {
    // Without an identity, the inspection may have taken the owner from another file.
    if inspection.identity() != Some(identity) {
        return;
    }

    assert_eq!((inspection.last_entry(), inspection.commit_index()), (last, recovered.commit_index));
    assert!(
        !has_segment_findings(inspection.findings()),
        "an opened log has valid segments: {:?}",
        inspection.findings()
    );
    let (inspected, chains): (Vec<Entry>, Vec<u32>) = inspected.into_iter().unzip();
    assert_eq!(inspected, recovered.entries, "the inspection yields the visible entries");
    assert_eq!(chains.last().copied().unwrap_or(last.chained_crc), last.chained_crc);

    if inspection.vote().is_some() && inspection.durable_end().is_some() {
        assert_eq!(inspection.vote(), recovered.vote);
    }
}

fn has_segment_findings(findings: &CorruptionFindings) -> bool {
    findings.first_findings().iter().any(|corruption| segment::parse_file_name(&corruption.file).is_some())
}

/// Returns the entries of the inspected log that are not hidden.
fn visible_entries(inspection: &InspectionReport) -> Vec<(Entry, u32)> {
    let mut entries = Vec::new();
    for item in inspection.iter_blocks_and_entries(0).flatten() {
        if let RawLogItem::Entry(inspected) = item
            && !inspected.is_hidden_by_truncation
        {
            entries.push((inspected.entry, inspected.chained_crc));
        }
    }
    entries
}

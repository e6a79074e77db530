//! Crash recovery: opens the log so that every visible entry is verified and durable.
//!
//! 1. Recovery reads every segment in ascending id order, from disk and not from the page cache (`segment_scan.rs`). It
//!    finds the blocks in each segment (`format/segment.rs`) and replays them into the visible log (`replay.rs`), as an
//!    inspection does (`integrity/inspection.rs`). If the caller has a segment table from a checkpoint
//!    (`format/segment_table.rs`), recovery only opens the segments in the table and reads the later ones.
//! 2. Replay has one of three results: the log is intact, its tail is torn and will be truncated, or durable bytes are
//!    corrupt. On corruption, recovery fails without changing anything. It also fails if the vote file records a newer
//!    segment than any that exists (`detect_lost_segments.rs`), or if the log ends before its recorded durable end
//!    (`format/durable_end.rs`).
//! 3. Recovery deletes leftovers: spare segments that a crash left unfinished, and segments that hold only a torn first
//!    block. Segment ids are contiguous from 1, so that a lost file is detected. Recovery therefore also deletes all
//!    segments above a leftover, highest id first. These can only be spare segments.
//! 4. After a process crash, the bytes just read may exist only in the page cache. Recovery therefore syncs the segment
//!    of the last block, and rewrites and syncs the vote. Only then does it return, and the caller treats everything as
//!    durable.
//!
//! Recovery does not erase a torn tail. The next block starts a new segment and hides the tail. Until then, every start
//! finds the torn tail again.

pub(crate) mod detect_lost_segments;
pub(crate) mod log_end;
pub(crate) mod replay;
pub(crate) mod restore_lost_segments;
pub(crate) mod segment_scan;
pub mod snapshot_install;

use std::{collections::VecDeque, io, sync::Arc};

use detect_lost_segments::{check_newest_segment_exists, has_log_files};
use replay::RecoveryPlan;
use segment_scan::{SegmentOwner, SegmentScanner, segment_names_and_ids};
use sequor_injected_bugs::inject_bug;

use crate::{
    BrokerIdentity, CorruptionDetails, Disk, EntryId, Index, Log, LogSettings, RecoveredVote, SegmentTable,
    SyncError, Vote,
    disk::SECTOR_BYTES_MAX,
    error::{OpenError, io_error},
    format::{
        durable_end::{DurableEndFile, DurableEndTracker},
        segment,
        vote_file::{self, VoteFile, VoteRecord, VoteTracker},
    },
    log::preallocate::SpareSegmentPool,
};

/// Number of segments that recovery prefetches.
const PREFETCH_SEGMENTS: usize = 4;

/// The result of recovery: the opened log, the vote and the commit index.
#[derive(Debug)]
pub struct RecoveredLog {
    /// The log. All its entries are durable.
    pub log: Log,
    /// The recovered vote. If it is known, it has been rewritten and is durable.
    pub vote: RecoveredVote,
    /// Highest commit index found. Never above the last index.
    pub commit_index: Index,
    /// The invalid bytes after the last block, which recovery has taken for a torn write. The caller should log them.
    pub torn_write: Option<CorruptionDetails>,
}

/// Recovers and opens the log of a data directory. Reads every segment once, and returns when all visible entries are
/// durable.
///
/// # Errors
/// - [`OpenError::Corrupt`] or [`OpenError::EndLost`] if durable data is corrupt or missing.
/// - [`OpenError::WrongCluster`], [`OpenError::WrongIncarnation`] or [`OpenError::WrongFormat`] if a segment was
///   written by another cluster, broker or version.
/// - [`OpenError::NoIncarnation`] or [`OpenError::Settings`] if `identity` has no incarnation or `settings` is invalid.
/// - [`OpenError::Io`] or [`OpenError::Sync`] if the disk fails.
///
/// The directory is unchanged, unless a write or a sync failed.
pub fn open(
    disk: Arc<dyn Disk>,
    identity: &BrokerIdentity,
    settings: LogSettings,
) -> Result<RecoveredLog, OpenError> {
    open_trimmed(EntryId::before_first_entry(&identity.cluster_id), disk, identity, settings, |_, _| {})
}

/// Like [`open`], for a log that may have been trimmed. The caller has the state after the entry `trimmed_to`, so the
/// oldest segments may be missing if they hold only entries up to `trimmed_to`. If there are no segments, the log
/// starts after `trimmed_to`.
///
/// Recovering a large log takes minutes. Before each segment, recovery calls `on_progress` with the number of segments
/// read so far and the total number.
///
/// # Errors
/// Fails as [`open`] does. Also fails if the log holds a different entry at the index of `trimmed_to`, or ends before
/// it.
pub fn open_trimmed(
    trimmed_to: EntryId,
    disk: Arc<dyn Disk>,
    identity: &BrokerIdentity,
    settings: LogSettings,
    on_progress: impl FnMut(u64, u64),
) -> Result<RecoveredLog, OpenError> {
    open_with_segment_table(None, trimmed_to, disk, identity, settings, on_progress)
}

/// Like [`open_trimmed`], but uses the segment table of an earlier checkpoint to read only the segments that the table
/// does not cover. Falls back to reading all segments if the table does not match the files.
///
/// # Errors
/// Fails in the same cases as [`open_trimmed`].
pub fn open_with_segment_table(
    table: Option<&SegmentTable>,
    trimmed_to: EntryId,
    disk: Arc<dyn Disk>,
    identity: &BrokerIdentity,
    settings: LogSettings,
    on_progress: impl FnMut(u64, u64),
) -> Result<RecoveredLog, OpenError> {
    recover(LogEndCheck::Required, table, trimmed_to, disk, identity, settings, on_progress)
}

/// Whether recovery requires the newest part of the log to exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogEndCheck {
    /// The newest part of the log must exist.
    Required,
    /// The check is skipped, because the newest part of the log and the vote are known to be lost.
    Skipped,
}

pub(crate) fn recover(
    end_check: LogEndCheck,
    table: Option<&SegmentTable>,
    trimmed_to: EntryId,
    disk: Arc<dyn Disk>,
    identity: &BrokerIdentity,
    settings: LogSettings,
    mut on_progress: impl FnMut(u64, u64),
) -> Result<RecoveredLog, OpenError> {
    let incarnation = identity.incarnation.ok_or(OpenError::NoIncarnation { broker: identity.broker_id })?;
    if let Some(reason) = settings.validation_error() {
        return Err(OpenError::Settings { reason });
    }
    let names = disk.list().map_err(|source| io_error("list", "the data directory", source))?;
    let in_use = if end_check == LogEndCheck::Required {
        check_newest_segment_exists(&*disk, &names, incarnation)?
    } else {
        0
    };
    let owner = SegmentOwner { cluster_id: identity.cluster_id, incarnation };
    let from_table = table.and_then(|table| table.open_segments(owner, trimmed_to, &*disk, &names).ok());
    let mut read = |scanner| scan_remaining_segments(scanner, &*disk, &names, &mut on_progress);
    let (mut scanner, plan) = match from_table.map(&mut read) {
        Some(Ok(read)) => read,
        Some(Err(OpenError::Corrupt(corruption))) if corruption.offset > u64::from(SECTOR_BYTES_MAX) => {
            return Err(corruption.into());
        }
        // If the table does not match, or a fault may be in the first block of a segment and thus in its link to the
        // earlier ones, only a full scan can identify the problem.
        Some(Err(_)) | None => read(SegmentScanner::new(owner, trimmed_to))?,
    };
    scanner.check_no_segment_zeroed(in_use)?;
    let mut end_file = DurableEndFile::load(&*disk, incarnation)?;
    if let (LogEndCheck::Required, Ok(file)) = (end_check, &end_file) {
        scanner.replay.check_reaches(file.loaded_end)?;
    }
    if !has_log_files(&names) {
        Vote::default().create_vote_file(&*disk, incarnation)?;
        end_file = DurableEndFile::load(&*disk, incarnation)?;
    }
    let vote = load_vote(&*disk, incarnation, scanner.replay.highest_term_entry)?
        .and_then(|vote| end_file.as_ref().map(|_| vote).map_err(Clone::clone));

    // From here on, recovery modifies the disk. It first rewrites the vote file, which must not record a segment as the
    // newest if recovery is about to delete that segment.
    let end = scanner.replay.end();
    let (vote, state) = match vote {
        Ok((mut file, vote)) => {
            let record = VoteRecord { vote, newest_segment_id: end.segment_id };
            rewrite_vote_file(&mut file, record)?;
            (Some((file, record)), RecoveredVote::Known(vote))
        }
        Err(corruption) => (None, RecoveredVote::Corrupt(corruption)),
    };
    if !names.iter().any(|name| name == vote_file::NAME) && vote.is_none() {
        vote_file::mark_vote_file_lost(&*disk)
            .map_err(|source| SyncError::new("create", vote_file::NAME, source))?;
    }
    let next_segment = remove_unusable_segments(&*disk, &scanner, &plan, &settings, trimmed_to)?;
    let spares = scanner.spare_segments_before(next_segment);
    let used = scanner.replay.active_segment.as_ref().map(|active| &active.handle);
    let unsynced = used.into_iter().chain(spares.iter().map(|spare| &spare.handle));
    for handle in unsynced {
        inject_bug!(TrustUnsynced, continue);
        handle.sync().map_err(|source| SyncError::new("sync", handle.name(), source))?;
    }

    // A crash may have interrupted the release. A broker that has lost its vote leaves its segments as they are.
    for closed in scanner.replay.closed_segments.iter().filter(|_| vote.is_some()) {
        closed.release_unused_rest();
    }

    let torn_write = scanner.replay.torn_write().cloned();
    let commit_index = scanner.replay.commit_index.max(trimmed_to.index);
    scanner.replay.commit_index = commit_index;
    let spares = SpareSegmentPool::new(disk, (identity.cluster_id, incarnation), spares, next_segment);
    let log = Log::new(
        settings,
        incarnation,
        scanner.replay,
        plan.truncation_pending,
        spares,
        VoteTracker::new(vote),
        DurableEndTracker::new(end_file.ok(), end),
    );
    Ok(RecoveredLog { log, vote: state, commit_index, torn_write })
}

/// Deletes unfinished and torn segments and all segments above them (step 3 of recovery). Returns the next segment id.
fn remove_unusable_segments(
    disk: &dyn Disk,
    scanner: &SegmentScanner,
    plan: &RecoveryPlan,
    settings: &LogSettings,
    trimmed_to: EntryId,
) -> Result<u64, SyncError> {
    let next_segment =
        scanner.first_unusable_segment(&plan.segments_to_remove, settings).unwrap_or(scanner.next_segment_id);
    // Segment 1 always starts with the first entry of the cluster, so a trimmed log must not reuse that id.
    let next_segment = next_segment.max(if trimmed_to.index > 0 { 2 } else { 1 });
    for segment in (next_segment..scanner.next_segment_id).rev() {
        let name = segment::file_name(segment);
        disk.remove(&name).map_err(|source| SyncError::new("remove", &name, source))?;
    }
    Ok(next_segment)
}

/// Reads all segments that the scanner has not seen yet.
fn scan_remaining_segments(
    mut scanner: SegmentScanner,
    disk: &dyn Disk,
    names: &[String],
    on_progress: &mut impl FnMut(u64, u64),
) -> Result<(SegmentScanner, RecoveryPlan), OpenError> {
    let first = scanner.next_segment_id;
    let unread = || segment_names_and_ids(names).filter(|(_, segment)| *segment >= first);
    let all = unread().count() as u64;
    let mut ahead = VecDeque::with_capacity(PREFETCH_SEGMENTS);
    let mut rest = unread().peekable();
    for read in 0..all {
        on_progress(read, all);
        // Concurrent reads increase the disk's throughput.
        while let Some((name, segment)) = rest.next_if(|_| ahead.len() < PREFETCH_SEGMENTS) {
            let handle = disk.open(name).map_err(|source| io_error("open", name, source))?;
            handle.prefetch(0, handle.bytes());
            ahead.push_back((segment, handle));
        }
        let (segment, handle) = ahead.pop_front().expect("as many segments as were counted");
        scanner.advance_and_check_no_gap(segment)?;
        scanner.check_previous_has_header()?;
        scanner.scan_open_segment(handle, segment)?;
    }

    let plan = scanner.replay.recovery_plan()?;
    scanner.replay.check_log_start()?;
    Ok((scanner, plan))
}

/// Loads the vote. `latest` is the last entry of the highest term; the vote's term must not be lower.
fn load_vote(
    disk: &dyn Disk,
    incarnation: [u8; 16],
    latest: EntryId,
) -> Result<Result<(VoteFile, Vote), CorruptionDetails>, OpenError> {
    let handle = match disk.open(vote_file::NAME) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Err(vote_file::missing_file_corruption()));
        }
        opened => opened.map_err(|source| io_error("open", vote_file::NAME, source))?,
    };
    let found =
        VoteFile::load(handle, incarnation).map_err(|source| io_error("read", vote_file::NAME, source))?;
    Ok(found.and_then(|(file, VoteRecord { vote, .. })| {
        vote_file::check_vote_not_stale(vote, latest).map(|()| (file, vote))
    }))
}

/// Writes and syncs the vote as the next two generations, so that all four copies are valid and durable.
fn rewrite_vote_file(file: &mut VoteFile, record: VoteRecord) -> Result<(), SyncError> {
    inject_bug!(TrustUnsynced, return Ok(()));
    for _ in 0..2 {
        let update = file.prepare_write(record);
        update.write().map_err(|source| SyncError::new("write", vote_file::NAME, source))?;
        update.sync().map_err(|source| SyncError::new("sync", vote_file::NAME, source))?;
    }
    Ok(())
}

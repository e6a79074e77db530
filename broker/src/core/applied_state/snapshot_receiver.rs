//! Writes the log of an incoming snapshot to the staging area, and resumes an interrupted transfer from there.
//!
//! All entries of a snapshot are committed, so any broker can supply them. The chained checksum in the checkpoint
//! verifies them at the end.

use std::{error::Error, io, sync::Arc};

use sequor_protocol::SnapshotProgress;
use sequor_wal::{
    BrokerIdentity, Checkpoint, CheckpointError, Disk, Entry, EntryId, IoPriority, Log, LogSettings,
    MissingEntryRange, OpenError, OsResource, SegmentTable, SyncError, Vote, entry_before_first_segment,
    open_trimmed, sections_file::MultiSectionFileError, snapshot_install,
};

use super::snapshot::{Snapshot, SnapshotInstallStep, incarnation};

/// Number of received bytes that stay in the page cache.
const PAGE_CACHE_BYTES: u64 = 16 << 20;

/// Receives the entries of a new log, and commits the installation after the last one.
#[derive(Debug)]
pub struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    /// The new log. All its entries are durable between two calls.
    log: Box<Log>,
    /// The last entry to receive, which is the last one that the checkpoint includes.
    last_expected_entry: EntryId,
    received_bytes: u64,
}

impl SnapshotReceiver {
    /// Stages the checkpoint of `snapshot`, whose last entry is `last`. The staging area must be empty.
    pub(super) fn start(
        snapshot: &Snapshot,
        last: EntryId,
        disk: &Arc<dyn Disk>,
        identity: &BrokerIdentity,
        settings: LogSettings,
    ) -> Result<SnapshotInstallStep, SyncError> {
        let incoming = snapshot_install::staging_area(disk);
        let range = MissingEntryRange { prev_entry: snapshot.prev_entry, last_entry: last };
        let staged = Checkpoint::write_raw(&*incoming, snapshot.last_index, &snapshot.checkpoint_data)
            // Recovery of the staged log requires a vote file with the term of its entries. It is never installed.
            .and_then(|()| {
                Vote { term: last.term, voted_for: 0 }.create_vote_file(&*incoming, incarnation(identity))
            });
        match staged {
            Ok(()) => Self::open(range, disk, identity, settings),
            Err(error) if is_resource_exhausted(&error.source) => {
                abort_install(disk, SnapshotInstallStep::DiskFull)
            }
            Err(error) => Err(error),
        }
    }

    /// Resumes the transfer of a broker that has discarded its log. Reads and verifies the staged entries.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if a write fails. If no valid entries are staged, the result is
    /// [`SnapshotInstallStep::Unusable`].
    pub fn resume(
        disk: &Arc<dyn Disk>,
        identity: &BrokerIdentity,
        settings: LogSettings,
    ) -> Result<SnapshotInstallStep, SyncError> {
        let incoming = snapshot_install::staging_area(disk);
        let last =
            Checkpoint::load_latest(&*incoming).ok().flatten().map(|checkpoint| checkpoint.last_entry());
        match entry_before_first_segment(&*incoming).ok().flatten().zip(last) {
            Some((prev_entry, last_entry)) => {
                Self::open(MissingEntryRange { prev_entry, last_entry }, disk, identity, settings)
            }
            None => reject_snapshot(disk, "no part of a snapshot is stored".into()),
        }
    }

    fn open(
        range: MissingEntryRange,
        disk: &Arc<dyn Disk>,
        identity: &BrokerIdentity,
        mut settings: LogSettings,
    ) -> Result<SnapshotInstallStep, SyncError> {
        settings.spare_segment_count = 1;
        let incoming = snapshot_install::staging_area(disk);
        let mut log = match open_trimmed(range.prev_entry, incoming, identity, settings, |_, _| {}) {
            Ok(opened) => Box::new(opened.log),
            Err(OpenError::Sync(error)) => return Err(error),
            Err(error) => return reject_snapshot(disk, error.to_string()),
        };
        log.set_page_cache_limit(Some(PAGE_CACHE_BYTES));

        let received_bytes = log.segment_size_lower_bounds().map(|(_, bytes)| bytes).sum();
        // The log may be complete already, for example because the checkpoint needs no entries.
        Self { disk: Arc::clone(disk), log, last_expected_entry: range.last_entry, received_bytes }
            .append(Vec::new())
    }

    /// Returns the entries that are still to be received.
    #[must_use]
    pub fn missing_entries(&self) -> MissingEntryRange {
        MissingEntryRange { prev_entry: self.log.last_entry_id(), last_entry: self.last_expected_entry }
    }

    /// Returns how much of the snapshot's log is stored.
    #[must_use]
    pub fn progress(&self) -> SnapshotProgress {
        let before = self.log.first_index() - 1;
        let percent = 100 * (self.log.last_index() - before) / (self.last_expected_entry.index - before);
        SnapshotProgress { received_bytes: self.received_bytes, percent: percent as u8, is_disk_full: false }
    }

    /// Appends the next entries to the new log. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns a [`SyncError`] if a disk operation fails. Invalid entries are reported as
    /// [`SnapshotInstallStep::Unusable`], and the received part is then deleted.
    pub fn append(mut self, entries: Vec<Entry>) -> Result<SnapshotInstallStep, SyncError> {
        let EntryId { mut index, mut term, .. } = self.log.last_entry_id();
        for entry in &entries {
            if entry.index != index + 1 || entry.term < term {
                return reject_snapshot(
                    &self.disk,
                    format!("entry {} does not follow entry {index}", entry.index),
                );
            }
            index = entry.index;
            term = entry.term;
            self.received_bytes += entry.encoded_bytes() as u64;
        }

        self.log.append(entries).map_err(|error| disk_error("read", error))?;
        let is_complete = index >= self.last_expected_entry.index;
        if is_complete && self.log.last_entry_id() != self.last_expected_entry {
            return reject_snapshot(
                &self.disk,
                format!("the log and the checkpoint differ at entry {index}"),
            );
        }

        // The checkpoint names the last entry, so all entries up to it are committed. Record that in the log and, at
        // the end, add a sync marker. Otherwise corruption there could be mistaken for a torn write.
        self.log.set_commit_index(index);
        if is_complete {
            self.log.request_sync_marker();
        }
        if !self.log.flush()? {
            return abort_install(&self.disk, SnapshotInstallStep::DiskFull);
        }
        if is_complete { self.commit_install() } else { Ok(SnapshotInstallStep::Receive(self)) }
    }

    /// Commits the installation. The checkpoint gets the table of the new segments, so that startup need not read them.
    fn commit_install(self) -> Result<SnapshotInstallStep, SyncError> {
        let incoming = self.log.disk();
        let index = self.last_expected_entry.index;
        let Ok(Some(checkpoint)) = Checkpoint::load(&*incoming, index) else {
            return reject_snapshot(&self.disk, "the received checkpoint cannot be read back".into());
        };

        match save_with_segment_table(checkpoint, &self.log.segment_table(index), &*incoming) {
            Ok(()) => snapshot_install::commit_install(&*self.disk).map(|()| SnapshotInstallStep::Done),
            Err(CheckpointError::File(MultiSectionFileError::Io { source, .. }))
                if is_resource_exhausted(&source) =>
            {
                abort_install(&self.disk, SnapshotInstallStep::DiskFull)
            }
            Err(error) => Err(disk_error("write a checkpoint of", error)),
        }
    }
}

/// Saves another broker's checkpoint with the table of this broker's segments.
pub(super) fn save_with_segment_table(
    mut checkpoint: Checkpoint,
    table: &SegmentTable,
    disk: &dyn Disk,
) -> Result<(), CheckpointError> {
    if checkpoint.index > 0 {
        checkpoint.sections.retain(|section| section.id != SegmentTable::SECTION);
        checkpoint.sections.push(table.to_section());
    }
    checkpoint.save(disk, &IoPriority::high())
}

/// Wraps the error of an operation on the log's files.
pub(super) fn disk_error(operation: &'static str, error: impl Error + Send + Sync + 'static) -> SyncError {
    SyncError { operation, file: "the log".into(), source: io::Error::other(error) }
}

fn is_resource_exhausted(error: &io::Error) -> bool {
    OsResource::from_error(error).is_some()
}

fn reject_snapshot(disk: &Arc<dyn Disk>, reason: String) -> Result<SnapshotInstallStep, SyncError> {
    abort_install(disk, SnapshotInstallStep::Unusable(reason))
}

/// Deletes the staged files, and returns `result`.
fn abort_install(
    disk: &Arc<dyn Disk>,
    result: SnapshotInstallStep,
) -> Result<SnapshotInstallStep, SyncError> {
    snapshot_install::discard_staged_files(disk).map(|()| result)
}

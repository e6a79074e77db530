//! Restores a log that has lost its newest segments, with entries from other brokers.

use std::{io, sync::Arc};

use crate::{
    BrokerIdentity, Checkpoint, Disk, Entry, EntryId, IoPriority, Log, LogSettings, ReadError, SegmentTable,
    SyncError, Term, Vote, entry_before_first_segment,
    error::{OpenError, io_error},
    recovery::{LogEndCheck, recover, segment_scan::segment_names_and_ids},
};

/// A log that has lost its newest part, opened so that it can be restored.
///
/// [`LogRestorer::append`] appends entries from other brokers. That can take a long time and can be interrupted, and a
/// partly restored log must not look complete. The caller therefore first calls
/// [`mark_log_end_lost`](crate::mark_log_end_lost), which replaces the vote with a marker. Recovery rejects the log
/// until [`LogRestorer::finish_with_vote`] replaces that marker.
#[derive(Debug)]
pub struct LogRestorer {
    log: Log,
}

impl LogRestorer {
    /// Opens the remaining log and reads all of it. If the log has been trimmed, it starts at the first entry that
    /// still exists, regardless of any checkpoint.
    ///
    /// # Errors
    /// Fails as [`open`](crate::open) does, except that the newest segments may be missing.
    pub fn open(
        disk: Arc<dyn Disk>,
        identity: &BrokerIdentity,
        settings: LogSettings,
    ) -> Result<Self, OpenError> {
        Self::open_after(EntryId::before_first_entry(&identity.cluster_id), disk, identity, settings)
    }

    /// Like [`Self::open`], but a log without entries starts after the entry `start`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::open`].
    pub fn open_after(
        start: EntryId,
        disk: Arc<dyn Disk>,
        identity: &BrokerIdentity,
        settings: LogSettings,
    ) -> Result<Self, OpenError> {
        let trimmed_to = entry_before_first_segment(&*disk)
            .map_err(|source| io_error("read", "the log", source))?
            .unwrap_or(start);
        let opened = recover(LogEndCheck::Skipped, None, trimmed_to, disk, identity, settings, |_, _| {})?;
        Ok(Self { log: opened.log })
    }

    /// Deletes the unreadable segment `file` and all later segments.
    ///
    /// # Errors
    /// Returns [`SyncError`] if the directory cannot be listed or a file cannot be deleted.
    pub fn delete_segments_from(disk: &dyn Disk, file: &str) -> Result<(), SyncError> {
        let names = disk.list().map_err(|source| SyncError::new("list", "the data directory", source))?;
        let later: Vec<&str> =
            segment_names_and_ids(&names).map(|(name, _)| name).filter(|name| *name >= file).collect();
        // Delete the newest first, so that a crash leaves no gap.
        for name in later.into_iter().rev() {
            disk.remove(name).map_err(|source| SyncError::new("remove", name, source))?;
        }
        Ok(())
    }

    /// Returns the id of the last remaining entry.
    #[must_use]
    pub fn last_entry_id(&self) -> EntryId {
        self.log.last_entry_id()
    }

    /// Returns the highest term of all remaining entries, including truncated ones.
    #[must_use]
    pub fn highest_durable_term(&self) -> Term {
        self.log.highest_durable_term()
    }

    /// Returns the id of the last entry that is known to be committed. That entry is the same on every broker.
    ///
    /// # Errors
    /// Returns [`ReadError`] if the entry is corrupt or cannot be read.
    pub fn last_committed_entry(&self) -> Result<EntryId, ReadError> {
        let first = self.log.first_index() - 1;
        let committed = self.log.entry_id(self.log.commit_index().max(first))?;
        Ok(committed.expect("a log holds its committed entry, or starts right after it"))
    }

    /// Appends and syncs `entries`, which directly follow the entry `before`. Existing entries are replaced from the
    /// first conflict on. Returns the id of the last of `entries`.
    ///
    /// # Errors
    /// Returns [`SyncError`] if a read, write or sync fails, or if the disk is full.
    ///
    /// # Panics
    /// Panics if the entries would leave a gap in the log.
    pub fn append(&mut self, before: EntryId, entries: Vec<Entry>) -> Result<EntryId, SyncError> {
        let mut last = before;
        let mut new = entries.into_iter().peekable();
        while let Some(entry) = new.peek() {
            let next = last.successor(entry);
            if self.log.entry_id(next.index).map_err(|error| to_sync_error("read", error))? != Some(next) {
                break;
            }
            last = next;
            new.next();
        }

        let new: Vec<Entry> = new.collect();
        last = new.iter().fold(last, EntryId::successor);
        self.log.append(new).map_err(|error| to_sync_error("read", error))?;
        self.flush()?;
        Ok(last)
    }

    fn flush(&mut self) -> Result<(), SyncError> {
        if self.log.flush()? {
            Ok(())
        } else {
            Err(SyncError::new("extend", "the log", io::ErrorKind::StorageFull.into()))
        }
    }

    /// Completes the restore by writing a new vote file with `vote`, so that the broker can open the log again.
    ///
    /// # Errors
    /// Returns [`SyncError`] if the log, a checkpoint or the vote file cannot be written.
    pub fn finish_with_vote(mut self, identity: &BrokerIdentity, vote: Vote) -> Result<(), SyncError> {
        // Without a sync marker, corruption of the last block could be mistaken for a torn write.
        self.log.request_sync_marker();
        self.flush()?;
        let disk = self.log.disk();

        // The segment tables in the checkpoints describe the lost segments, not the new ones, so drop them.
        for index in Checkpoint::list_indexes(&*disk).map_err(|error| to_sync_error("list", error))? {
            let Ok(Some(mut checkpoint)) = Checkpoint::load(&*disk, index) else { continue };
            let sections = checkpoint.sections.len();
            checkpoint.sections.retain(|section| section.id != SegmentTable::SECTION);
            if checkpoint.sections.len() < sections {
                checkpoint
                    .save(&*disk, &IoPriority::high())
                    .map_err(|error| to_sync_error("write", error))?;
            }
        }
        vote.create_vote_file(&*disk, identity.incarnation.expect("the log was opened with this incarnation"))
    }
}

fn to_sync_error(
    operation: &'static str,
    error: impl std::error::Error + Send + Sync + 'static,
) -> SyncError {
    SyncError::new(operation, "the log", io::Error::other(error))
}

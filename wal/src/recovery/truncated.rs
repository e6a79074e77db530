//! A truncated log: what is left of a log that has lost its newest part, and how it becomes whole again.
//!
//! Entries of other brokers make the log whole again ([`TruncatedLog::take`]). That can take long, and can be
//! interrupted. A half-mended log must not look whole. So `lose_end` (`end.rs`) first writes a mark in the place of the
//! vote, and recovery refuses the log as long as the mark is there. [`TruncatedLog::finish`] ends that.

use std::io;
use std::sync::Arc;

use crate::error::{OpenError, io_error};
use crate::recovery::{Trust, open_trusting};
use crate::integrity::repair::first_block;
use crate::recovery::survey::segments_of;
use crate::{
    Checkpoint, Disk, Entry, Haste, Identity, Log, Position, ReadError, Settings, SyncError, Table, Term,
    Vote,
};

/// See the file's header.
#[derive(Debug)]
pub struct TruncatedLog {
    log: Log,
}

impl TruncatedLog {
    /// Opens what is left. Reads all of it. If the log of the cluster's first entries is gone, so is the caller's right
    /// to begin anywhere else: the truncated log begins with the first entry that is there.
    ///
    /// # Errors
    /// As [`open`](crate::open), but for the lost end.
    pub fn open(disk: Arc<dyn Disk>, identity: &Identity, settings: Settings) -> Result<Self, OpenError> {
        let names = disk.list().map_err(|source| io_error("list", "the data directory", source))?;
        let start = Position::start(&identity.cluster);
        let gone = match segments_of(&names).next() {
            Some((name, id)) if id > 1 => first_block(&*disk, name, id)?.map_or(start, |(_, before)| before),
            _ => start,
        };
        let opened = open_trusting(Trust::TruncatedLog, None, gone, disk, identity, settings, |_, _| {})?;
        Ok(Self { log: opened.log })
    }

    /// Removes a segment of which nothing can be read, and all later ones.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn shorten(disk: &dyn Disk, file: &str) -> Result<(), SyncError> {
        let names = disk.list().map_err(|source| SyncError::new("list", "the data directory", source))?;
        let later: Vec<&str> =
            segments_of(&names).map(|(name, _)| name).filter(|name| *name >= file).collect();
        // The newest first, so that no gap is left after a crash.
        for name in later.into_iter().rev() {
            disk.remove(name).map_err(|source| SyncError::new("remove", name, source))?;
        }
        Ok(())
    }

    /// The last entry that is left.
    #[must_use]
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// The highest term of all entries that are left, also of those that no longer count.
    #[must_use]
    pub fn latest_term(&self) -> Term {
        self.log.latest_term()
    }

    /// The last entry that is known to be committed. Every broker has the same one.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn committed(&self) -> Result<Position, ReadError> {
        let first = self.log.first_index() - 1;
        let committed = self.log.position(self.log.commit().max(first))?;
        Ok(committed.expect("a log holds what is committed, or begins after it"))
    }

    /// Appends entries that follow the entry `before`, and syncs them. They replace all that the truncated log holds
    /// from the first difference on. Returns the last one.
    ///
    /// # Errors
    /// The disk failed, or has no room.
    ///
    /// # Panics
    /// If the entries leave a gap.
    pub fn take(&mut self, before: Position, entries: Vec<Entry>) -> Result<Position, SyncError> {
        let mut last = before;
        let mut new = entries.into_iter().peekable();
        while let Some(entry) = new.peek() {
            let next = last.then(entry);
            if self.log.position(next.index).map_err(|error| failed("read", error))? != Some(next) {
                break;
            }
            last = next;
            new.next();
        }
        let new: Vec<Entry> = new.collect();
        last = new.iter().fold(last, Position::then);
        self.log.append(new).map_err(|error| failed("read", error))?;
        self.write_out()?;
        Ok(last)
    }

    fn write_out(&mut self) -> Result<(), SyncError> {
        match self.log.write_out()? {
            true => Ok(()),
            false => Err(SyncError::new("lengthen", "the log", io::ErrorKind::StorageFull.into())),
        }
    }

    /// Lets the broker open this log again, with a new vote.
    ///
    /// # Errors
    /// The error of the disk.
    pub fn finish(mut self, identity: &Identity, vote: Vote) -> Result<(), SyncError> {
        // Otherwise damage of the last block could pass for a write that a crash tore.
        self.log.request_sync_marker();
        self.write_out()?;
        let disk = self.log.disk();
        // The blocks of the new segments lie elsewhere than those of the lost ones, which the checkpoints know.
        for index in Checkpoint::list(&*disk).map_err(|error| failed("list", error))? {
            let Ok(Some(mut checkpoint)) = Checkpoint::load(&*disk, index) else { continue };
            let sections = checkpoint.sections.len();
            checkpoint.sections.retain(|section| section.id != Table::SECTION);
            if checkpoint.sections.len() < sections {
                checkpoint.save(&*disk, &Haste::at_once()).map_err(|error| failed("write", error))?;
            }
        }
        vote.create(&*disk, identity.incarnation.expect("the truncated log was opened with it"))
    }
}

fn failed(operation: &'static str, error: impl std::error::Error + Send + Sync + 'static) -> SyncError {
    SyncError::new(operation, "the log", io::Error::other(error))
}

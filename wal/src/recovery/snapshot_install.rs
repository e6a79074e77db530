//! Snapshot installation: atomically replaces this broker's checkpoints and log with those received from another
//! broker.
//!
//! The broker first deletes its own log, so that it needs no space for two ([`discard_log`]). The marker file
//! `discarded` records where that log ended. While the marker exists, the broker must not vote or acknowledge entries.
//!
//! The broker stages the received files in its data directory, with the prefix `incoming-`. Once all of them are
//! synced, [`commit_install`] writes the marker file `install`. This is the commit point, after which
//! [`finish_pending_install`] completes the installation and deletes both markers:
//!
//! ```text
//!                                  install = "remove"      install = "rename"
//!   receive  ──► commit ──► finish: ── remove the old ──► ── rename the new ──► remove `install`
//!                segments and checkpoints                   incoming-X ─► X
//! ```
//!
//! Each step is idempotent, so it can be repeated after a crash. The initial checkpoint, the identity and the vote are
//! kept, because they belong to the broker and not to its log. In the vote file, only the newest segment id is cleared.
//! The record of the durable end is replaced along with the log.

use std::{io, sync::Arc};

use sequor_injected_bugs::inject_bug;

use crate::{
    Disk, FileSection, IoPriority, LogEnd, SyncError,
    disk::virtual_subdirectory::VirtualSubdirectory,
    format::{
        checkpoint,
        entry::u64_at,
        sections_file::{MultiSectionFile, MultiSectionFileError},
        segment::parse_file_name,
        vote_file,
    },
    mark_log_end_lost,
};

const PREFIX: &str = "incoming-";
const MARKER: &str = "install";
/// A sections file with one section: the index and the term of the discarded log's last entry, as `u64`.
const DISCARDED: &str = "discarded";
const DISCARDED_SECTION: u32 = 1;
const REMOVE: &[u8] = b"remove";
const RENAME: &[u8] = b"rename";

/// Returns the staging area for the files of an incoming snapshot.
#[must_use]
pub fn staging_area(disk: &Arc<dyn Disk>) -> Arc<dyn Disk> {
    Arc::new(VirtualSubdirectory::new(Arc::clone(disk), PREFIX))
}

/// Durably records that the log ended at `end`, and then deletes its segments. The vote stays, and so do the
/// checkpoints, which list the members. The caller may only commit a snapshot that supersedes `end`.
///
/// # Errors
/// Returns [`SyncError`] if the marker cannot be written, the directory cannot be listed or a file cannot be deleted.
pub fn discard_log(disk: &dyn Disk, end: LogEnd) -> Result<(), SyncError> {
    let content = [end.index, end.term].map(u64::to_le_bytes).concat();
    let marker = MultiSectionFile { sections: vec![FileSection::new(DISCARDED_SECTION, content)] };
    let saved = marker.save(disk, DISCARDED, &IoPriority::high());
    saved.map_err(|error| SyncError::new("write", DISCARDED, io::Error::other(error)))?;
    for name in list_files(disk)?.iter().rev().filter(|name| parse_file_name(name).is_some()) {
        remove_file(disk, name)?;
    }
    inject_bug!(DiscardedLogForgotten, remove_log_and_checkpoints(disk)?);
    Ok(())
}

/// Returns whether the broker has discarded its log, and must install a snapshot before it starts.
///
/// # Errors
/// Returns [`SyncError`] if the directory cannot be listed.
pub fn is_log_discarded(disk: &dyn Disk) -> Result<bool, SyncError> {
    Ok(list_files(disk)?.iter().any(|name| name == DISCARDED))
}

/// Returns where the discarded log ended, or `None` if the log is not discarded. If the marker is corrupt, this
/// function [marks the end as lost](mark_log_end_lost), after which any snapshot is sufficient.
///
/// # Errors
/// Returns [`SyncError`] if the marker cannot be read, or the vote file cannot be written.
pub fn discarded_log_end(disk: &dyn Disk) -> Result<Option<LogEnd>, SyncError> {
    let content = match MultiSectionFile::load(disk, DISCARDED) {
        Ok(None) => return Ok(None),
        Ok(Some(marker)) => marker.section(DISCARDED_SECTION),
        Err(MultiSectionFileError::Io { source, .. }) => {
            return Err(SyncError::new("read", DISCARDED, source));
        }
        Err(_) => None,
    };
    match content.filter(|content| content.len() == 2 * size_of::<u64>()) {
        Some(content) => {
            Ok(Some(LogEnd { index: u64_at(&content, 0), term: u64_at(&content, 8), commit_index: 0 }))
        }
        None => mark_log_end_lost(disk).map(|()| Some(LogEnd::default())),
    }
}

/// Deletes all staged snapshot files.
///
/// # Errors
/// Returns [`SyncError`] if the directory cannot be listed or a file cannot be deleted.
pub fn discard_staged_files(disk: &Arc<dyn Disk>) -> Result<(), SyncError> {
    let incoming = staging_area(disk);
    // Delete the highest id first, so that a crash leaves no gap.
    for name in list_files(&*incoming)?.iter().rev() {
        remove_file(&*incoming, name)?;
    }
    Ok(())
}

/// Commits the installation: the staged checkpoint and log will replace the broker's own. Both must be complete and
/// synced. The caller must stop using its log, and reopen it after [`finish_pending_install`].
///
/// # Errors
/// Returns [`SyncError`] if the marker file cannot be written. The outcome is then unknown until the next start.
pub fn commit_install(disk: &dyn Disk) -> Result<(), SyncError> {
    write_install_marker(disk, REMOVE)
}

/// Returns whether an installation is committed but not finished. The log in the directory is then obsolete.
///
/// # Errors
/// Returns [`SyncError`] if the marker file cannot be read.
pub fn is_install_pending(disk: &dyn Disk) -> Result<bool, SyncError> {
    let marker = disk.read(MARKER).map_err(|source| SyncError::new("read", MARKER, source))?;
    Ok(marker.is_some())
}

/// Finishes a committed installation, and returns whether there was one. Call this before opening the log.
///
/// # Errors
/// Returns [`SyncError`] on the first failed disk operation. The next call resumes the installation.
pub fn finish_pending_install(disk: &Arc<dyn Disk>) -> Result<bool, SyncError> {
    let marker = disk.read(MARKER).map_err(|source| SyncError::new("read", MARKER, source))?;
    let Some(step) = marker else { return Ok(false) };
    if step[..] != *RENAME {
        remove_log_and_checkpoints(&**disk)?;
        write_install_marker(&**disk, RENAME)?;
    }

    let incoming = staging_area(disk);
    for name in list_files(&*incoming)? {
        if name == vote_file::NAME {
            remove_file(&*incoming, &name)?;
        } else {
            let from = format!("{PREFIX}{name}");
            disk.rename(&from, &name).map_err(|source| SyncError::new("rename", &from, source))?;
        }
    }

    remove_file(&**disk, MARKER)?;
    Ok(true)
}

/// Deletes the broker's own log and checkpoints, and all records of where that log ended.
fn remove_log_and_checkpoints(disk: &dyn Disk) -> Result<(), SyncError> {
    vote_file::clear_newest_segment_id(disk)
        .map_err(|source| SyncError::new("write", vote_file::NAME, source))?;
    for name in list_files(disk)?.iter().rev() {
        let is_checkpoint = checkpoint::parse_file_name(name).is_some_and(|index| index > 0);
        if is_checkpoint || parse_file_name(name).is_some() || name == DISCARDED {
            remove_file(disk, name)?;
        }
    }
    Ok(())
}

fn write_install_marker(disk: &dyn Disk, step: &[u8]) -> Result<(), SyncError> {
    disk.replace(MARKER, step).map_err(|source| SyncError::new("write", MARKER, source))
}

fn list_files(disk: &dyn Disk) -> Result<Vec<String>, SyncError> {
    disk.list().map_err(|source| SyncError::new("list", "the data directory", source))
}

fn remove_file(disk: &dyn Disk, name: &str) -> Result<(), SyncError> {
    disk.remove(name).map_err(|source| SyncError::new("remove", name, source))
}

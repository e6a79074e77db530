//! Snapshot installation: atomically replaces this broker's checkpoints and log with those received from another
//! broker.
//!
//! The broker stages the received files in its data directory, with the prefix `incoming-`, while its own log stays in
//! use. Once all of them are synced, [`commit`] writes the marker file `install`. This is the commit point: the old log
//! is obsolete from then on, and the next start completes the installation ([`finish`]):
//!
//! ```text
//!                                  install = "remove"      install = "rename"
//!   receive  ──► commit ──► finish: ── remove the old ──► ── rename the new ──► remove `install`
//!                segments and checkpoints                   incoming-X ─► X
//! ```
//!
//! Each step is idempotent, so it can be repeated after a crash. The initial checkpoint, the identity and the vote are
//! kept, because they belong to the broker and not to its log. In the vote file, only the newest segment id is cleared.

use std::sync::Arc;

use crate::{
    Disk, SyncError,
    disk::virtual_subdirectory::VirtualSubdirectory,
    format::{checkpoint, segment::parse_file_name, vote_file},
};

const PREFIX: &str = "incoming-";
const MARKER: &str = "install";
const REMOVE: &[u8] = b"remove";
const RENAME: &[u8] = b"rename";

/// Returns the staging area for the files of an incoming snapshot.
#[must_use]
pub fn incoming(disk: &Arc<dyn Disk>) -> Arc<dyn Disk> {
    Arc::new(VirtualSubdirectory::new(Arc::clone(disk), PREFIX))
}

/// Deletes all staged snapshot files.
///
/// # Errors
/// Returns [`SyncError`] if the directory cannot be listed or a file cannot be deleted.
pub fn discard(disk: &Arc<dyn Disk>) -> Result<(), SyncError> {
    let incoming = incoming(disk);
    // Delete the highest id first, so that a crash leaves no gap.
    for name in list(&*incoming)?.iter().rev() {
        remove(&*incoming, name)?;
    }
    Ok(())
}

/// Commits the installation: the staged checkpoint and log will replace the broker's own. Both must be complete and
/// synced. The caller must stop using its log, and reopen it after [`finish`].
///
/// # Errors
/// Returns [`SyncError`] if the marker file cannot be written. The outcome is then unknown until the next start.
pub fn commit(disk: &dyn Disk) -> Result<(), SyncError> {
    write_marker(disk, REMOVE)
}

/// Returns whether an installation is committed but not finished. The log in the directory is then obsolete.
///
/// # Errors
/// Returns [`SyncError`] if the marker file cannot be read.
pub fn is_pending(disk: &dyn Disk) -> Result<bool, SyncError> {
    let marker = disk.read(MARKER).map_err(|source| SyncError::new("read", MARKER, source))?;
    Ok(marker.is_some())
}

/// Finishes a committed installation, and returns whether there was one. Call this before opening the log.
///
/// # Errors
/// Returns [`SyncError`] on the first failed disk operation. The next call resumes the installation.
pub fn finish(disk: &Arc<dyn Disk>) -> Result<bool, SyncError> {
    let marker = disk.read(MARKER).map_err(|source| SyncError::new("read", MARKER, source))?;
    let Some(step) = marker else { return Ok(false) };
    if step[..] != *RENAME {
        vote_file::clear_newest_segment(&**disk)
            .map_err(|source| SyncError::new("write", vote_file::NAME, source))?;
        for name in list(&**disk)?.iter().rev() {
            let is_log =
                parse_file_name(name).is_some() || checkpoint::file_index(name).is_some_and(|at| at > 0);
            if is_log {
                remove(&**disk, name)?;
            }
        }
        write_marker(&**disk, RENAME)?;
    }
    let incoming = incoming(disk);
    for name in list(&*incoming)? {
        if name == vote_file::NAME {
            remove(&*incoming, &name)?;
        } else {
            let from = format!("{PREFIX}{name}");
            disk.rename(&from, &name).map_err(|source| SyncError::new("rename", &from, source))?;
        }
    }
    remove(&**disk, MARKER)?;
    Ok(true)
}

fn write_marker(disk: &dyn Disk, step: &[u8]) -> Result<(), SyncError> {
    disk.replace(MARKER, step).map_err(|source| SyncError::new("write", MARKER, source))
}

fn list(disk: &dyn Disk) -> Result<Vec<String>, SyncError> {
    disk.list().map_err(|source| SyncError::new("list", "the data directory", source))
}

fn remove(disk: &dyn Disk, name: &str) -> Result<(), SyncError> {
    disk.remove(name).map_err(|source| SyncError::new("remove", name, source))
}

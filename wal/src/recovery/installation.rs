//! Installation: puts a state and a log that came from another broker in the place of this broker's own.
//!
//! A broker writes what it receives into the same directory, under names that begin with `incoming-`. Its own log stays
//! in use meanwhile. Once everything is there and synced, [`decide`] writes the file `install`. From then on, the
//! broker's old log no longer counts, and the next start finishes the exchange ([`finish`]):
//!
//! ```text
//!                                  install = "remove"      install = "rename"
//!   receive  ──► decide ──► finish: ── remove the old ──► ── rename the new ──► remove `install`
//!                segments and checkpoints                   incoming-X ─► X
//! ```
//!
//! A crash can interrupt each step, and a repetition of the step does the rest. The genesis, the identity and the vote
//! stay: they belong to the broker, not to its log. Only the newest segment that the vote names is forgotten.

use std::sync::Arc;

use crate::disk::prefixed::PrefixedDisk;
use crate::format::segment::file_segment;
use crate::format::vote;
use crate::{Disk, SyncError, format::checkpoint};

const PREFIX: &str = "incoming-";
const MARKER: &str = "install";
const REMOVE: &[u8] = b"remove";
const RENAME: &[u8] = b"rename";

/// The directory for what comes from another broker.
#[must_use]
pub fn incoming(disk: &Arc<dyn Disk>) -> Arc<dyn Disk> {
    Arc::new(PrefixedDisk::new(Arc::clone(disk), PREFIX))
}

/// Removes everything that was received, because it is of no use.
///
/// # Errors
/// The first error of the disk.
pub fn discard(disk: &Arc<dyn Disk>) -> Result<(), SyncError> {
    let incoming = incoming(disk);
    // The highest id first, so that what is left after a crash has no gap.
    for name in list(&*incoming)?.iter().rev() {
        remove(&*incoming, name)?;
    }
    Ok(())
}

/// Decides that the received state and log replace the broker's own. Both must be complete and synced. The caller must
/// stop using its log, and open it again after [`finish`].
///
/// # Errors
/// An error of the disk. The next start finds out whether this was decided.
pub fn decide(disk: &dyn Disk) -> Result<(), SyncError> {
    mark(disk, REMOVE)
}

/// Whether an exchange was decided and is not finished. Then the log in the directory does not count any more.
///
/// # Errors
/// An error of the disk.
pub fn is_pending(disk: &dyn Disk) -> Result<bool, SyncError> {
    let marker = disk.read(MARKER).map_err(|source| SyncError::new("read", MARKER, source))?;
    Ok(marker.is_some())
}

/// Finishes an exchange that was decided. Call this before the log is opened. Returns whether there was one.
///
/// # Errors
/// The first error of the disk. The next call goes on.
pub fn finish(disk: &Arc<dyn Disk>) -> Result<bool, SyncError> {
    let marker = disk.read(MARKER).map_err(|source| SyncError::new("read", MARKER, source))?;
    let Some(step) = marker else { return Ok(false) };
    if step[..] != *RENAME {
        vote::forget_newest(&**disk).map_err(|source| SyncError::new("write", vote::NAME, source))?;
        for name in list(&**disk)?.iter().rev() {
            let is_log =
                file_segment(name).is_some() || checkpoint::file_index(name).is_some_and(|at| at > 0);
            if is_log {
                remove(&**disk, name)?;
            }
        }
        mark(&**disk, RENAME)?;
    }
    let incoming = incoming(disk);
    for name in list(&*incoming)? {
        if name == vote::NAME {
            remove(&*incoming, &name)?;
        } else {
            let from = format!("{PREFIX}{name}");
            disk.rename(&from, &name).map_err(|source| SyncError::new("rename", &from, source))?;
        }
    }
    remove(&**disk, MARKER)?;
    Ok(true)
}

fn mark(disk: &dyn Disk, step: &[u8]) -> Result<(), SyncError> {
    disk.replace(MARKER, step).map_err(|source| SyncError::new("write", MARKER, source))
}

fn list(disk: &dyn Disk) -> Result<Vec<String>, SyncError> {
    disk.list().map_err(|source| SyncError::new("list", "the data directory", source))
}

fn remove(disk: &dyn Disk, name: &str) -> Result<(), SyncError> {
    disk.remove(name).map_err(|source| SyncError::new("remove", name, source))
}

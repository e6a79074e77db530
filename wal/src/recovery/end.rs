//! The end of the log: whether its newest part is there.
//!
//! A log without its newest segments looks like the log of an earlier time. But the broker has acknowledged what was in
//! them. So the vote file names the newest segment in which a block was begun (`vote.rs`). The log syncs that before it
//! writes the block. Recovery refuses to open a log without that segment ([`OpenError::EndLost`]).

use std::io;

use crate::error::{OpenError, io_error};
use crate::format::segment::file_name;
use crate::recovery::survey::segments_of;
use crate::{Damage, Disk, SyncError, format::vote};

/// Stands in the vote file while the end of the log is lost.
const MARK: &[u8] = b"the newest part of the log is lost";

/// Notes that the newest part of the log is lost. The vote is lost with it.
///
/// # Errors
/// The error of the disk.
pub fn lose_end(disk: &dyn Disk) -> Result<(), SyncError> {
    disk.replace(vote::NAME, MARK).map_err(|source| SyncError::new("write", vote::NAME, source))
}

/// Whether a log was ever opened in this directory, and something of it is left.
///
/// # Errors
/// The directory cannot be listed.
pub fn has_log(disk: &dyn Disk) -> io::Result<bool> {
    let names = disk.list()?;
    Ok(segments_of(&names).next().is_some() || names.iter().any(|name| name == vote::NAME))
}

/// Checks that the newest segment in which this broker has written is there. Returns its id, or 0 if that is not known.
pub(crate) fn check_end(disk: &dyn Disk, names: &[String], incarnation: [u8; 16]) -> Result<u64, OpenError> {
    let there = segments_of(names).last().map_or(0, |(_, id)| id);
    let lost = |id, expected: &str, found: &str| {
        let (file, expected, found) = (file_name(id), expected.into(), found.into());
        Err(OpenError::EndLost(Damage { file, offset: 0, expected, found }))
    };
    let newest = match disk.read(vote::NAME).map_err(|source| io_error("read", vote::NAME, source))? {
        Some(content) if content == MARK => {
            return lost(there + 1, "the rest of the log", "a note that it is lost");
        }
        content => content.and_then(|content| vote::newest_segment(&content, incarnation)).unwrap_or(0),
    };
    // Later segments may be there: spares, in which nothing was written yet.
    if newest > 0 && !segments_of(names).any(|(_, id)| id == newest) {
        return lost(newest, "the newest segment in which something was written", "no file");
    }
    Ok(newest)
}

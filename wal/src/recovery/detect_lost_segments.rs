//! Detects that the newest segments of the log are lost.
//!
//! A log without its newest segments looks like a valid, older log, but the broker has acknowledged the lost entries.
//! The vote file (`vote_file.rs`) therefore records the newest segment in use, and is synced before the first block is
//! written to that segment. Recovery fails with [`OpenError::EndLost`] if that segment is missing.

use std::io;

use crate::{
    CorruptionDetails, Disk, SyncError,
    error::{OpenError, io_error},
    format::{segment::file_name, vote_file},
    recovery::segment_scan::segment_names_and_ids,
};

/// The marker that replaces the content of the vote file while the end of the log is lost.
const END_LOST_MARKER: &[u8] = b"the newest part of the log is lost";

/// Durably records that the newest part of the log is lost. This overwrites the vote file, so the vote is lost too.
///
/// # Errors
/// Returns [`SyncError`] if the vote file cannot be written.
pub fn mark_log_end_lost(disk: &dyn Disk) -> Result<(), SyncError> {
    disk.replace(vote_file::NAME, END_LOST_MARKER)
        .map_err(|source| SyncError::new("write", vote_file::NAME, source))
}

/// Returns whether the directory has a segment or a vote file, which shows that a log was once opened in it.
///
/// # Errors
/// Returns an I/O error if the directory cannot be listed.
pub fn has_log(disk: &dyn Disk) -> io::Result<bool> {
    Ok(has_log_files(&disk.list()?))
}

pub(super) fn has_log_files(names: &[String]) -> bool {
    segment_names_and_ids(names).next().is_some() || names.iter().any(|name| name == vote_file::NAME)
}

/// Checks that the newest segment that this broker wrote to still exists. Returns its id, or 0 if the id is unknown.
pub(crate) fn check_newest_segment_exists(
    disk: &dyn Disk,
    names: &[String],
    incarnation: [u8; 16],
) -> Result<u64, OpenError> {
    let last_existing = segment_names_and_ids(names).last().map_or(0, |(_, id)| id);
    let lost = |id, expected: &str, found: &str| {
        let file = file_name(id);
        let expected = expected.into();
        let found = found.into();
        Err(OpenError::EndLost(CorruptionDetails { file, offset: 0, expected, found }))
    };

    let newest =
        match vote_file::read_content(disk).map_err(|source| io_error("read", vote_file::NAME, source))? {
            Some(content) if content == END_LOST_MARKER => {
                return lost(last_existing + 1, "the rest of the log", "a marker that it is lost");
            }
            content => content
                .and_then(|content| vote_file::decode_newest_segment_id(&content, incarnation))
                .unwrap_or(0),
        };

    // Later segments may exist: they are unused spare segments.
    if newest > 0 && !segment_names_and_ids(names).any(|(_, id)| id == newest) {
        return lost(newest, "the newest segment that was written to", "no file");
    }
    Ok(newest)
}

//! The names of the files in a data directory.

pub(crate) const VOTE_FILE: &str = "vote";
pub(crate) const IDENTITY_FILE: &str = "identity";
const SEGMENT_PREFIX: &str = "segment-";

/// Returns the file name of a segment.
pub(crate) fn segment_file_name(id: u64) -> String {
    format!("{SEGMENT_PREFIX}{id:020}")
}

/// Parses the segment id from a file name. Returns `None` for other files.
pub(crate) fn segment_id(name: &str) -> Option<u64> {
    name.strip_prefix(SEGMENT_PREFIX)?.parse().ok()
}

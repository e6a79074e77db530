//! The names of the files in a data directory.

pub(in crate::sim) const VOTE: &str = "vote";
pub(in crate::sim) const IDENTITY: &str = "identity";
const SEGMENT: &str = "segment-";

/// The file name of a segment.
pub(in crate::sim) fn segment(id: u64) -> String {
    format!("{SEGMENT}{id:020}")
}

/// The segment id in a file name, if it is the name of a segment.
pub(in crate::sim) fn segment_id(name: &str) -> Option<u64> {
    name.strip_prefix(SEGMENT)?.parse().ok()
}

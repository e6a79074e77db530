//! Finds corruption in a data directory, and repairs it with entries from another replica.

pub(crate) mod block_iterator;
pub(crate) mod inspection;
pub(crate) mod repair;
pub(crate) mod salvage_entries;
pub(crate) mod scrub;
pub(crate) mod segment_ranges;
pub(crate) mod serve_repair_requests;

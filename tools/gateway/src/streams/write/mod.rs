//! The append path: deduplication of producers, and group commit.

pub(crate) mod append;
pub(crate) mod writer;
pub(crate) mod known;
pub(crate) mod rights;
pub(crate) mod group;

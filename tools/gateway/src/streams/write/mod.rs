//! The append path: deduplication of producers, and group commit.

pub(crate) mod append;
pub(crate) mod group_commit;
pub(crate) mod write_permissions;
pub(crate) mod writer;
pub(crate) mod writer_state;

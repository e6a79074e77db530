//! Creating, forking, deleting and expiring streams, and their state after a restore.

pub(crate) mod creation;
pub(crate) mod deletion;
pub(crate) mod expiry;
pub(crate) mod restore_from_backup;

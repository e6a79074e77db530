//! The commands for administering a cluster.

pub(crate) mod access;
pub(crate) mod backup;
pub(crate) mod certs;
pub(crate) mod check;
pub(crate) mod member;
pub(crate) mod recovery;
pub(crate) mod restore;
pub mod serve;
pub mod status;
pub(crate) mod upgrade;
pub(crate) mod wal;

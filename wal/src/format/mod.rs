//! The on-disk formats. `docs/wal-format.md` has their byte layouts.

pub(crate) mod block;
pub(crate) mod entry;
pub(crate) mod segment;
pub mod sections;
pub(crate) mod vote;
pub(crate) mod identity;
pub(crate) mod checkpoint;
pub(crate) mod table;
pub(crate) mod extract;

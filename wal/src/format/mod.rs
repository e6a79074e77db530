//! The on-disk formats. `docs/wal-format.md` has their byte layouts.

pub(crate) mod block;
pub(crate) mod checkpoint;
pub(crate) mod durable_end;
pub(crate) mod entry;
pub(crate) mod identity_file;
pub mod sections_file;
pub(crate) mod segment;
pub(crate) mod segment_table;
pub(crate) mod serialized_entries;
pub(crate) mod vote_file;

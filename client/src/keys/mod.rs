//! The key-value view: reads, writes, transactions and watches.

pub(crate) mod backoff;
pub(crate) mod kv;
mod modify;
pub(crate) mod watch;
pub(crate) mod write_session;

//! Keys: read, written, compared and watched.

pub(crate) mod contention;
pub(crate) mod kv;
pub(crate) mod watch;

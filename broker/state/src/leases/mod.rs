//! What ends with log time: sessions and leases, and the idempotency keys of writers without a session.

pub mod idempotency;
pub mod sessions;

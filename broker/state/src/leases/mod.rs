//! State that expires by log time: sessions, leases, and the idempotency keys of writers without a session.

pub mod sessions;
pub mod txn_deduplication;

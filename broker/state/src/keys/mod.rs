//! Keys: their versions, the transactions that change them, and the guards that fence them.

pub(crate) mod guards;
pub mod key_ranges;
pub mod kv;
pub mod transaction;

//! Keys: their versions, the transactions that change them, and the guards that fence them.

pub(crate) mod commit;
pub(crate) mod guards;
pub mod key_ranges;
pub mod kv;
mod tokens;
pub mod transaction;

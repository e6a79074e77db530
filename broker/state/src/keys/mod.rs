//! Keys: their versions, the transactions that change them, and the guards that fence them.

mod budget;
pub(crate) mod commit;
pub(crate) mod guards;
pub mod key_ranges;
pub mod kv;
pub mod reader;
mod tokens;
pub mod transaction;

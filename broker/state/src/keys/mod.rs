//! The key-value state: versioned keys, the transactions that change them, and the fences that protect them.

pub(crate) mod evaluated_txn;
pub(crate) mod fences;
mod fencing_tokens;
pub mod kv;
pub mod mvcc_reader;
mod request_cost_budget;
mod stored_values;
pub mod transaction;

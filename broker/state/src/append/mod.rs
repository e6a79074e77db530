//! State derived from appends: the sequence numbers that each producer has written, and the lag of each consumer group.
//!
//! `evaluate_append` in `producer_state.rs` detects duplicates.

pub(crate) mod batch_chain;
pub(crate) mod consumer_group_lag;
pub(crate) mod dedup_window;
pub(crate) mod producer_index;
pub(crate) mod producer_state;
mod producer_store;
pub mod producer_table;
mod staged_sequences;

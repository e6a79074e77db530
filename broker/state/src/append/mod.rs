//! The state remembers the numbers that each producer has written. It counts the records that each group has left.
//!
//! `judge_append` in `producer.rs` recognises a record that is sent again.

pub(crate) mod groups;
pub(crate) mod producer;
pub mod producers;
mod window;

//! Records: who has written which of them, and who still has to process them.
//!
//! A record that is sent again is recognised in `producer.rs`, by `judge_append`.

pub(crate) mod groups;
pub(crate) mod producer;
pub mod producers;
mod window;

//! Records: exactly-once appends and gapless reads.

pub(crate) mod ack_waiters;
pub(crate) mod append_once;
pub(crate) mod append_result;
pub(crate) mod producer;
pub(crate) mod record_accumulator;
pub(crate) mod tail;

//! Records: exactly-once appends and gapless reads.

pub(crate) mod ack_waiters;
pub(crate) mod append_once;
pub(crate) mod append_result;
pub(crate) mod elected_producer;
pub(crate) mod loaded_topic;
pub(crate) mod open_transaction;
pub(crate) mod producer;
pub(crate) mod producer_admin;
pub(crate) mod producer_builder;
pub(crate) mod producer_terms;
pub(crate) mod record_accumulator;
pub(crate) mod resume_verifier;
pub(crate) mod retention;
pub(crate) mod tail;
pub(crate) mod tail_batch;
pub(crate) mod tail_record;
pub(crate) mod topics;
pub(crate) mod transaction_admin;
pub(crate) mod write_failures;

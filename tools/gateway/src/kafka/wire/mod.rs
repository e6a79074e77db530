//! Kafka's wire format. The `kafka-protocol` crate encodes and decodes the messages. Record batches are converted here,
//! because that crate keeps only the last of several headers with the same name.

mod compression;
pub(super) mod consumer_protocol;
pub(super) mod error;
mod layout;
pub(super) mod record_batch;
pub(super) mod record_encoder;
pub(super) mod request;

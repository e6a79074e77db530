//! A writer and a reader of single records, for the workloads in `end_to_end.rs` and `topics.rs`.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;

use crate::load::PeerError;

/// Completes when the system acknowledges a record. The write may not start before this future is polled.
pub(crate) type Ack = LocalBoxFuture<'static, Result<(), PeerError>>;

/// The asynchronous send of a client library.
pub(crate) trait Writer {
    /// Queues a record without waiting for its acknowledgement. Consecutive numbers go to the topics in turn.
    async fn send(&self, number: usize, value: Bytes) -> Result<Ack, PeerError>;
}

/// A reader of the records that are written after its creation.
pub(crate) trait Reader {
    /// Waits for the next delivery, and calls `on_record` with each value in it.
    async fn receive(&mut self, on_record: impl FnMut(&[u8])) -> Result<(), PeerError>;
}

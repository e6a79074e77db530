//! Limits how many writes a producer has in flight.
//!
//! A batch has one topic and a transaction is one write, so many programs make small writes, and need hundreds in
//! flight. But as many large writes would wait longer than their timeout on a slow link. The default window therefore
//! has [`BASE_WRITES`] of any size. A further write, up to [`ADAPTIVE_WRITES_MAX`], is sent on three conditions:
//!
//! - The writes before it are together smaller than one batch (`batch_sizer.rs`), so they delay it only briefly.
//! - None of the writes in the window was told to back off. The brokers reject all writes after a rejected one, and
//!   those would use up the client's quota.
//! - It is not the producer's newest write. The brokers keep the deduplication state of all writes that were in flight
//!   when the newest one was sent, so this keeps the state of an idle producer small.

use crate::protocol::limits::IN_FLIGHT_BATCHES_MAX;

/// The number of writes of any size that the default window allows.
const BASE_WRITES: usize = 16;
/// The maximum number of writes in the default window.
const ADAPTIVE_WRITES_MAX: usize = 1024;

/// A producer's limit on its writes in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SendWindow {
    /// 16 writes, and up to 1,024 if they are small.
    #[default]
    Adaptive,
    /// This number of writes, from 1 to [`IN_FLIGHT_BATCHES_MAX`].
    Fixed(usize),
}

/// The place of a write among the unacknowledged writes of its producer.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuePosition {
    pub(super) writes_ahead: usize,
    pub(super) bytes_ahead: u64,
    pub(super) is_newest: bool,
    /// Whether one of the unacknowledged writes was told to back off.
    pub(super) is_backing_off: bool,
}

impl SendWindow {
    /// Returns the maximum number of writes in flight.
    #[must_use]
    pub fn writes_max(self) -> usize {
        match self {
            Self::Adaptive => ADAPTIVE_WRITES_MAX,
            Self::Fixed(writes) => writes.clamp(1, IN_FLIGHT_BATCHES_MAX),
        }
    }

    /// Returns whether a write may be sent while the producer's batches are limited to `batch_bytes`.
    pub(super) fn allows(self, write: QueuePosition, batch_bytes: usize) -> bool {
        let is_within_base = self != Self::Adaptive || write.writes_ahead < BASE_WRITES;
        let may_exceed_base =
            write.bytes_ahead < batch_bytes as u64 && !write.is_backing_off && !write.is_newest;
        write.writes_ahead < self.writes_max() && (is_within_base || may_exceed_base)
    }
}

//! The time against which a broker validates certificates: the wall-clock time that the brokers agree on.
//!
//! If it used its local clock, a broker whose clock is years ahead would treat all client certificates as expired. As
//! the leader, it would then block all writes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use rustls::{pki_types::UnixTime, time_provider::TimeProvider};

/// A rustls time provider that corrects the local clock to the time that the brokers agree on. Clones share the
/// correction.
#[derive(Clone, Debug, Default)]
pub struct ClusterTimeProvider {
    /// How far the local clock is ahead of the agreed time, in seconds.
    clock_skew_s: Arc<AtomicI64>,
}

impl ClusterTimeProvider {
    /// Sets how far the local clock is ahead of the agreed time, in milliseconds.
    pub(in crate::io) fn set_clock_skew(&self, ahead_ms: i64) {
        self.clock_skew_s.store(ahead_ms / 1000, Ordering::Relaxed);
    }

    /// Returns the current agreed time, with a resolution of one second.
    #[must_use]
    pub fn now(&self) -> UnixTime {
        let ahead_s = self.clock_skew_s.load(Ordering::Relaxed);
        let seconds = UnixTime::now().as_secs().saturating_add_signed(ahead_s.saturating_neg());
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }
}

impl TimeProvider for ClusterTimeProvider {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.now())
    }
}

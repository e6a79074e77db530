//! The time of day by which a broker judges certificates: the one on which the brokers agree.
//!
//! Without it, a broker whose clock is years ahead would take all certificates of clients for expired. As leader it
//! would then let nobody write.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use rustls::{pki_types::UnixTime, time_provider::TimeProvider};

/// See the file's header. Clones tell the same time.
#[derive(Clone, Debug, Default)]
pub struct AgreedTime {
    /// How far the clock of this machine is ahead. Seconds.
    ahead_s: Arc<AtomicI64>,
}

impl AgreedTime {
    /// Takes how far the clock of this machine is ahead. Milliseconds.
    pub(in crate::io) fn set_ahead(&self, ahead_ms: i64) {
        self.ahead_s.store(ahead_ms / 1000, Ordering::Relaxed);
    }

    /// The time of day.
    #[must_use]
    pub fn now(&self) -> UnixTime {
        let ahead_s = self.ahead_s.load(Ordering::Relaxed);
        let seconds = UnixTime::now().as_secs().saturating_add_signed(ahead_s.saturating_neg());
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }
}

impl TimeProvider for AgreedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.now())
    }
}

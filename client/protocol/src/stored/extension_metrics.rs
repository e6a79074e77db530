//! The metrics that extensions store in keys. The leader exports them, also while an extension is not running.
//!
//! Each value is short enough to be stored inline, so a broker has it in memory.

use serde::{Deserialize, Serialize};

use super::StoredValue;

/// When an object of an extension last made progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Cluster time in milliseconds since the Unix epoch.
    pub at_ms: i64,
}

impl StoredValue for Heartbeat {
    const FORMAT: u8 = 1;
}

impl Heartbeat {
    /// Returns the whole seconds until the cluster time `now_ms`, or 0 if the heartbeat is later.
    #[must_use]
    pub fn age_s(self, now_ms: i64) -> u64 {
        u64::try_from(now_ms.saturating_sub(self.at_ms) / 1000).unwrap_or(0)
    }
}

/// The last reported value of a measurement. The name of the gauge states its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gauge(pub u64);

impl StoredValue for Gauge {
    const FORMAT: u8 = 1;
}

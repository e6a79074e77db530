//! The settings with which a driver creates a core.

use sequor_protocol::{BrokerId, ClusterId, Incarnation, Timeline};

/// The settings of a core. They never change while it runs.
#[derive(Clone, Debug)]
pub struct CoreSettings {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The cluster's timeline.
    pub timeline: Timeline,
    /// The id of this broker.
    pub broker: BrokerId,
    /// The incarnation of this broker's data directory.
    pub incarnation: Incarnation,
    /// Length of a tick in microseconds.
    pub tick_us: u64,
    /// Raft's heartbeat interval and election timeout.
    pub timing: RaftTiming,
    /// The highest feature level that this broker supports:
    /// [`FEATURE_LEVEL`](sequor_state::entry_effects::FEATURE_LEVEL), or a lower one to emulate an older version.
    pub feature_level: u16,
    /// How much of the newest log this broker keeps in place as the leader.
    pub window: WindowLimits,
    /// The seed of all randomness in this core.
    pub seed: u64,
}

/// Raft's heartbeat interval and election timeout, in ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Ticks between two heartbeats of a leader.
    pub heartbeat_ticks: u32,
    /// Minimum number of ticks without a leader before an election. The maximum is twice that.
    pub election_ticks: u32,
}

/// The limits of the window: the newest entries, which the brokers do not reclaim while they have space. They decide
/// how far a point-in-time restore reaches back, and never which records exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowLimits {
    /// Maximum age of the entries, in milliseconds of log time.
    pub age_ms: u64,
    /// Maximum size in bytes. `None` stands for a quarter of the log and the free space together.
    pub bytes: Option<u64>,
}

impl WindowLimits {
    /// A window of 25 hours, so that daily backups overlap.
    pub const DEFAULT: Self = Self { age_ms: 25 * 3_600_000, bytes: None };
}

impl Default for WindowLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

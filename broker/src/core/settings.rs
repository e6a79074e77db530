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
    /// The retention policy that this broker applies as the leader.
    pub retention: RetentionPolicy,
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

/// The retention policy for records. The leader trims by size one segment at a time, and by age every ten minutes. By
/// default, all records are retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// Retain at least this many bytes of the most recent log.
    pub keep_bytes: Option<u64>,
    /// Retain records younger than this many milliseconds of log time. Log time stops while no broker runs, and is
    /// unaffected by wrong wall clocks.
    pub age_ms: Option<u64>,
}

//! What a driver sets when it makes a core.

use sequor_protocol::{BrokerId, ClusterId, Incarnation, Lineage};

/// The settings of a core. They never change while it runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The cluster.
    pub cluster: ClusterId,
    /// The history of the cluster.
    pub lineage: Lineage,
    /// The id of this broker.
    pub broker: BrokerId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Length of a tick. Microseconds.
    pub tick_us: u64,
    /// The intervals of raft.
    pub timing: Timing,
    /// The newest feature level that this broker knows: [`LEVEL`](sequor_state::effect::LEVEL), or a lower one to act
    /// as an older version.
    pub level: u16,
    /// The records that it keeps as leader.
    pub keep: Keep,
    /// The seed of all randomness in this core.
    pub seed: u64,
}

/// The intervals of raft, in ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Ticks between two heartbeats of a leader.
    pub heartbeat_ticks: u32,
    /// Minimum number of ticks without a leader before an election. The maximum is twice that.
    pub election_ticks: u32,
}

/// Which records to keep. The leader trims the others, one whole segment at a time. By default it keeps all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    /// Keep at least so much of the newest log. Bytes.
    pub bytes: Option<u64>,
    /// Keep records that are younger than this. Milliseconds of log time, which stands still while no broker runs, and
    /// which no wrong wall clock can move.
    pub age_ms: Option<u64>,
}

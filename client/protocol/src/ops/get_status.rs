//! Reading the status of a single broker.

use serde::{Deserialize, Serialize};

use super::{BrokerActivityStats, BrokerHealth, BrokerRates, Rpc, SegmentResourceKind};
use crate::{BrokerId, Offset, Rejection, StreamKind};

/// Requests a broker's own status. Any broker responds locally, without a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetStatusRequest;

impl Rpc for GetStatusRequest {
    const STREAM: StreamKind = StreamKind::Control;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

/// The status report of one broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetStatusResponse {
    /// The broker's Raft state and counters.
    pub status: BrokerStatus,
    /// Recent hashes of the state machine, oldest first. Brokers that have applied the same entries have the same
    /// hashes.
    pub hashes: Vec<StateHash>,
    /// The broker's readiness, disk space, certificates and other health indicators.
    pub health: BrokerHealth,
    /// The broker's version, uptime and request statistics.
    pub activity: BrokerActivityStats,
    /// The feature levels of the cluster and of this broker.
    pub feature_levels: FeatureLevels,
    /// The followers whose state differs from this broker's. Empty unless it is the leader.
    pub diverged_followers: Vec<DivergedFollower>,
}

/// The feature levels that one broker reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeatureLevels {
    /// The level of the cluster, as far as the broker has applied the log.
    pub active: u16,
    /// The highest level that the broker's version supports.
    pub supported: u16,
}

/// A follower whose state hash differs from the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergedFollower {
    /// The id of the follower.
    pub id: BrokerId,
    /// Raft index of the first entry after which the leader noticed the difference.
    pub index: u64,
}

impl GetStatusResponse {
    /// Returns the rates between an earlier report of the same broker and this one. Returns `None` if the uptime did
    /// not increase or a counter decreased, which indicates a restart.
    #[must_use]
    pub fn rates_since(&self, earlier: &Self) -> Option<BrokerRates> {
        let now = &self.activity;
        let then = &earlier.activity;
        let ms = now.uptime_ms.checked_sub(then.uptime_ms).filter(|ms| *ms > 0)?;
        let rate = |now: u64, then: u64| Some(now.checked_sub(then)? as f64 * 1000.0 / ms as f64);
        Some(BrokerRates {
            writes_per_s: rate(now.writes, then.writes)?,
            reads_per_s: rate(now.reads, then.reads)?,
            records_per_s: rate(self.status.counters.records, earlier.status.counters.records)?,
            mean_fsync_latency: now.syncs.mean_since(then.syncs),
            mean_commit_latency: now.commits.mean_since(then.commits),
        })
    }
}

/// The Raft state and counters of a broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerStatus {
    /// The id of the reporting broker.
    pub id: BrokerId,
    /// The broker's Raft role.
    pub role: RaftRole,
    /// Raft term.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<BrokerId>,
    /// The last index in the broker's log.
    pub last_index: u64,
    /// The commit index, as known to this broker.
    pub commit: u64,
    /// The last applied index.
    pub applied: u64,
    /// The end offset of the applied state.
    pub end: Offset,
    /// The resource that the broker lacks to allocate another log segment, if any. As the leader, it rejects writes
    /// until the resource is available.
    pub exhausted: Option<SegmentResourceKind>,
    /// Counters since the broker started.
    pub counters: BrokerCounters,
}

/// The hash of the state machine after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHash {
    /// Raft index of the entry.
    pub index: u64,
    /// The hash of the state machine after that entry.
    pub hash: u64,
}

/// The Raft role of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    /// Replicates the leader's log.
    Follower,
    /// Requests votes in an election.
    Candidate,
    /// Evaluates requests and replicates the log.
    Leader,
    /// Replicates the leader's log, but does not vote.
    Learner,
}

/// The counters of a broker since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerCounters {
    /// Calls of fdatasync on the log.
    pub log_syncs: u64,
    /// Calls of fdatasync on the vote file.
    pub vote_syncs: u64,
    /// Blocks written to the log.
    pub blocks: u64,
    /// Bytes of those blocks, padding included.
    pub block_bytes: u64,
    /// Bytes of the segments deleted from the start of the log.
    pub removed_bytes: u64,
    /// Entries proposed as the leader.
    pub proposals: u64,
    /// Batches written as the leader.
    pub batches: u64,
    /// Records in those batches.
    pub records: u64,
    /// Appends recognized as duplicates.
    pub duplicates: u64,
    /// Elections won.
    pub elections_won: u64,
    /// Send system calls to peers and clients.
    pub sends: u64,
    /// Datagrams sent.
    pub datagrams_sent: u64,
    /// Payload bytes of the datagrams sent, without UDP and IP headers.
    pub bytes_sent: u64,
    /// Receive system calls that returned data.
    pub receives: u64,
    /// Datagrams received.
    pub datagrams_received: u64,
    /// Payload bytes of the datagrams received.
    pub bytes_received: u64,
}

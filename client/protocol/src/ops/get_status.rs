//! What a broker says of itself.

use serde::{Deserialize, Serialize};

use super::{Activity, BrokerHealth, Op, Rates, Resource};
use crate::{BrokerId, Offset, Refusal, StreamKind};

/// This broker's own view of itself. Answered by every broker, never by a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetStatus;

impl Op for GetStatus {
    const STREAM: StreamKind = StreamKind::Control;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// What a broker tells of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Its place in the cluster, and what it did.
    pub status: Status,
    /// Hashes of its state, oldest first: two brokers that have applied the same entries have the same.
    pub hashes: Vec<StateHash>,
    /// What could soon hold it up.
    pub health: BrokerHealth,
    /// What it runs, and how much it is asked.
    pub activity: Activity,
}

impl Report {
    /// What the broker did since an earlier report of its own. None if its uptime or one of its counts has not grown
    /// as it must: it was started again then.
    #[must_use]
    pub fn rates_since(&self, earlier: &Self) -> Option<Rates> {
        let (now, then) = (&self.activity, &earlier.activity);
        let ms = now.uptime_ms.checked_sub(then.uptime_ms).filter(|ms| *ms > 0)?;
        let rate = |now: u64, then: u64| Some(now.checked_sub(then)? as f64 * 1000.0 / ms as f64);
        Some(Rates {
            writes: rate(now.writes, then.writes)?,
            reads: rate(now.reads, then.reads)?,
            records: rate(self.status.counters.records, earlier.status.counters.records)?,
            sync: now.syncs.mean_since(then.syncs),
            commit: now.commits.mean_since(then.commits),
        })
    }
}

/// A broker's place in the cluster, and what it did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The broker.
    pub id: BrokerId,
    /// The part it plays.
    pub role: Role,
    /// Raft term.
    pub term: u64,
    /// Who leads, if known.
    pub leader: Option<BrokerId>,
    /// Last Raft index in its log.
    pub last_index: u64,
    /// Last Raft index it knows to be committed.
    pub commit: u64,
    /// Last Raft index it applied.
    pub applied: u64,
    /// End offset of what it applied.
    pub end: Offset,
    /// What it has too little of for another segment of its log: as leader it takes no writes until it has enough.
    pub lacking: Option<Resource>,
    /// What it did since it started.
    pub counters: Counters,
}

/// The hash of the state after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHash {
    /// Raft index of the entry.
    pub index: u64,
    /// The hash.
    pub hash: u64,
}

/// Part a broker plays in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Replicates what the leader sends.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Decides and replicates.
    Leader,
    /// Replicates, but has no vote.
    Learner,
}

/// What a broker did since it started. Counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Calls of fdatasync on the log.
    pub log_syncs: u64,
    /// Calls of fdatasync on the vote file.
    pub vote_syncs: u64,
    /// Blocks written to the log, and their bytes.
    pub blocks: u64,
    /// Bytes of those blocks, padding included.
    pub block_bytes: u64,
    /// Bytes of the files that it removed from the beginning of its log.
    pub removed_bytes: u64,
    /// Entries it proposed as leader.
    pub proposals: u64,
    /// Batches it wrote as leader.
    pub batches: u64,
    /// Records in those batches.
    pub records: u64,
    /// Appends it answered as duplicates.
    pub duplicates: u64,
    /// Elections it won.
    pub elections_won: u64,
    /// System calls with which it sent to peers and clients.
    pub sends: u64,
    /// Datagrams that it sent.
    pub datagrams_sent: u64,
    /// Bytes of those datagrams: what UDP carried, without the headers of UDP and IP.
    pub bytes_sent: u64,
    /// System calls with which it received something.
    pub receives: u64,
    /// Datagrams that it received.
    pub datagrams_received: u64,
    /// Bytes of those datagrams.
    pub bytes_received: u64,
}

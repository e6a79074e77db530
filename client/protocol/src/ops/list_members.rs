//! Listing the members of the cluster.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{BrokerId, Rejection, StreamKind, Timeline};

/// Requests the members of the cluster and their roles. One response holds all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListMembersRequest;

/// All members, in the order of their ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListMembersResponse {
    /// The members.
    pub members: Vec<MemberInfo>,
    /// The highest broker id that the cluster has ever used. Ids are never reused.
    pub newest: BrokerId,
    /// The current leader, if the responding broker knows it.
    pub leader: Option<BrokerId>,
    /// The initial state of the cluster. A new broker starts from it too.
    pub genesis: EncodedInitialConfig,
}

/// The initial state of a cluster, before its first log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedInitialConfig {
    /// The timeline that starts with this state.
    pub timeline: Timeline,
    /// The numbered sections of the state. Their content is opaque to clients.
    pub sections: Vec<(u32, Bytes)>,
}

/// A member of the cluster with its role and replication lag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The id of the broker.
    pub id: BrokerId,
    /// The address of the broker: `host:port`.
    pub address: String,
    /// The role of the broker in the membership.
    pub role: MemberRole,
    /// The member that leaves the cluster when this broker becomes a voter.
    pub replaces: Option<BrokerId>,
    /// Number of log entries by which the broker is behind the leader. `None` if the leader has had no recent contact
    /// with it, or if a follower responded.
    pub lag: Option<u64>,
    /// The progress of the snapshot that the broker is receiving. `None` if it receives none, or if a follower
    /// responded.
    pub snapshot: Option<SnapshotProgress>,
}

/// How much of a snapshot's log a broker has stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// Size of the stored entries, in bytes.
    pub received_bytes: u64,
    /// Share of the snapshot's entries that are stored, from 0 to 100.
    pub percent: u8,
    /// Whether the snapshot did not fit on the broker's disk. The broker then waits for a smaller one.
    pub is_disk_full: bool,
}

impl fmt::Display for SnapshotProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_disk_full {
            return f.write_str("too large for its disk");
        }
        write!(f, "{}%, {} MiB", self.percent, self.received_bytes >> 20)
    }
}

/// The role of a broker in the membership of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MemberRole {
    /// Receives the log, but does not count towards a quorum.
    Learner,
    /// Votes, and counts towards a quorum.
    Voter,
    /// Is becoming a voter. During this joint configuration, both the old and the new voters must form a quorum.
    Joining,
    /// Is being removed, and counts only among the old voters.
    Leaving,
    /// A removed voter that no longer counts towards any quorum. The broker shuts down once it is certain that the
    /// other members know of its removal.
    Left,
}

impl Rpc for ListMembersRequest {
    const STREAM: StreamKind = StreamKind::Control;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

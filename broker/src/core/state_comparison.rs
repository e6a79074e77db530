//! The leader compares the state hash of each follower with its own.
//!
//! Verifying an entry detects only the differences that affect that entry. So each heartbeat response also carries the
//! follower's applied index and state hash. A difference stops no broker, because the hashes do not show which one is
//! wrong. The leader reports it, and refuses to raise the feature level.

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::{BrokerId, DivergedFollower};
use sequor_state::cluster::members::ClusterMembership;
use sequor_wal::Index;

use super::{PeerMessage, applied_state::indexed_state_machine::AppliedState};

/// A follower is compared while it lags by fewer than this many entries.
const HASHES_MAX: usize = 4096;

/// The hashes and findings of a leader in its term.
#[derive(Debug, Default)]
pub(in crate::core) struct StateComparison {
    /// The hashes after the last applied entries, newest first.
    hashes: VecDeque<u64>,
    diverged_after_index: BTreeMap<BrokerId, Index>,
}

/// Adds the applied index and the state hash to a heartbeat response, in fields that Raft does not use there.
pub(super) fn attach_state_hash(message: &mut Message, state: &AppliedState) {
    if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
        message.index = state.applied_index();
        message.log_term = state.machine().hash();
    }
}

impl StateComparison {
    /// Records the hash after the next entry.
    pub(super) fn record_applied_entry(&mut self, state: &AppliedState) {
        self.hashes.truncate(HASHES_MAX - 1);
        self.hashes.push_front(state.machine().hash());
    }

    /// Compares the hash in a heartbeat response, if this leader has one for the same entry.
    pub(super) fn compare(&mut self, follower: BrokerId, message: &PeerMessage, applied_index: Index) {
        if message.reports_lost_commits {
            // The follower has applied other entries, so its state must differ.
            self.diverged_after_index.remove(&follower);
            return;
        }
        let message = &message.raft;
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse {
            return;
        }
        let lag = applied_index.checked_sub(message.index).and_then(|lag| usize::try_from(lag).ok());
        match lag.and_then(|lag| self.hashes.get(lag)) {
            Some(own) if *own == message.log_term => _ = self.diverged_after_index.remove(&follower),
            Some(_) => _ = self.diverged_after_index.entry(follower).or_insert(message.index),
            None => {}
        }
    }

    pub(in crate::core) fn has_diverged(&self, follower: BrokerId) -> bool {
        self.diverged_after_index.contains_key(&follower)
    }

    /// Returns the members whose last compared hash was different.
    pub(super) fn diverged_followers(&self, members: &ClusterMembership) -> Vec<DivergedFollower> {
        let followers = self.diverged_after_index.iter().map(|(&id, &index)| DivergedFollower { id, index });
        followers.filter(|follower| members.get(follower.id).is_some()).collect()
    }
}

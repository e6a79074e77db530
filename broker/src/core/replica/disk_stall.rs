//! Disk stalls, and how a leader handles them.
//!
//! A stalled disk reports neither success nor failure. The broker keeps running, and its heartbeats prevent an
//! election. Without the following rules it would remain the leader for as long as the stall lasts. Times are in
//! election timeouts, which grow when all fsyncs are slow (`election_timeout.rs`):
//!
//! | after | the leader |
//! |---|---|
//! | 0.5 | stops writing. It rejects writes with a definite outcome, so clients can retry immediately |
//! | 1 | transfers leadership to a follower with a higher durable index, if there is one |
//! | 2 | steps down |
//! | 100 | steps down, regardless of what its peers report about their disks |
//!
//! The times to stop writing and to step down unconditionally are measured from the start of the fsync. The other two
//! are measured from when this broker becomes *replaceable*: when the other voters form a quorum, not counting those
//! that report a stalled disk or are catching up. Such peers cannot help to commit entries. A broker that is catching
//! up also writes so much that it may be the cause of the leader's slow fsyncs.
//!
//! All brokers may share one disk and stall together. The leader then keeps its leadership: the peers cannot vote until
//! the disk responds, so stepping down would only add an election to the outage.
//!
//! A peer reports a stall in its heartbeat responses, which do not wait for its disk. It does so after a quarter of an
//! election timeout, so with the default settings a leader knows before it would transfer leadership. A report is valid
//! for one election timeout. It only affects how soon a leader steps down:
//!
//! - A dead peer counts as a peer with a working disk.
//! - A peer whose disk is merely slow may keep a leader in place for longer.
//!
//! A sole voter never steps down, because no other broker could take over.
//!
//! The rules for a stalled disk also apply to a broker that cannot write because its disk is full and its reserve is
//! used up (`disk_full.rs`).
//!
//! During a disk stall the leader also rejects keep-alives. Afterwards, no session expires for a grace period as long
//! as the stall, so that clients can renew their sessions.

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::BrokerId;
use sequor_state::{cluster::members::ClusterMembership, state_machine::StateMachine};
use sequor_wal::Index;

use super::{
    Replica,
    pending_fsync::{PendingSync, SlowFsyncAction},
};
use crate::core::time::MonotonicTime;

/// Minimum grace period after a stall, in microseconds. No session expires during it, so clients can renew theirs.
pub(super) const EXPIRY_GRACE_US: u64 = 1_000_000;

/// Returns whether a message is a heartbeat response, which carries the state of its sender's disk.
pub(super) fn is_heartbeat_response(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse
}

/// Returns whether a quorum remains without the leader and without `stalled` other voters.
fn has_quorum_without_leader(voters: usize, stalled: usize) -> bool {
    voters.saturating_sub(1 + stalled) > voters / 2
}

impl Replica {
    /// Records that the fsync has completed, or that the blocked write has started.
    pub(super) fn end_disk_stall(&mut self, now: MonotonicTime) {
        if let Some(stall) = self.pending_sync.take().filter(PendingSync::is_stalled) {
            let grace = now + now.micros_since(stall.started_at).max(EXPIRY_GRACE_US);
            self.defer_session_expiry(grace);
        }
    }

    /// Caps the grace period in which a new leader expires no sessions. The cap is the log time since the last entry,
    /// but at least one election timeout: no keep-alive can have been blocked for longer, even if this broker's own
    /// disk was stalled under the previous leader.
    pub(in crate::core) fn cap_session_expiry_grace(&mut self, now: MonotonicTime, state: &StateMachine) {
        let quiet_ms = self.clock.now_ms(now).saturating_sub(state.log_time_ms());
        let longest_us = self.election_timeout_us().max(quiet_ms.saturating_mul(1000));
        self.session_expiry_grace_end = self.session_expiry_grace_end.min(now + longest_us);
    }

    /// Prevents sessions from expiring before `until`, because clients could not renew them.
    pub(in crate::core) fn defer_session_expiry(&mut self, until: MonotonicTime) {
        self.session_expiry_grace_end = self.session_expiry_grace_end.max(until);
    }

    /// Returns whether sessions without keep-alives may expire now. They may not while this broker rejects keep-alives,
    /// or during the grace period afterwards.
    pub(in crate::core) fn may_expire_sessions(&self, now: MonotonicTime) -> bool {
        self.can_write_essential_entries() && now >= self.session_expiry_grace_end
    }

    /// Takes the action that is due for a slow fsync: none, a leadership transfer, or stepping down.
    pub(in crate::core) fn handle_slow_fsync(&mut self, now: MonotonicTime, members: &ClusterMembership) {
        let election_us = self.election_timeout_us();
        let is_replaceable = self.has_quorum_without_self(now, members);
        let Some(syncing) = &mut self.pending_sync else { return };
        match syncing.due_action(now, is_replaceable, election_us) {
            SlowFsyncAction::Nothing | SlowFsyncAction::RejectWrites => {}
            SlowFsyncAction::TransferLeadership => {
                self.transfer_leadership_above_index(now, self.node.log().durable_index());
            }
            SlowFsyncAction::StepDown => self.node.step_down(),
        }
    }

    /// Transfers leadership to a follower whose durable index exceeds `threshold`, preferring followers with a working
    /// disk.
    pub(in crate::core) fn transfer_leadership_above_index(&mut self, now: MonotonicTime, threshold: Index) {
        let stalled: Vec<u64> = self.peers_with_stalled_disk(now).map(|peer| peer.0).collect();
        self.node.transfer_leadership_above_index(threshold, |peer| !stalled.contains(&peer));
    }

    /// Returns the current election timeout, in microseconds. It is adaptive (`election_timeout.rs`).
    pub(in crate::core) fn election_timeout_us(&self) -> u64 {
        self.election_timeout.current_us()
    }

    /// Returns the heartbeat interval, in microseconds.
    pub(in crate::core) fn heartbeat_interval_us(&self) -> u64 {
        u64::from(self.timing.heartbeat_ticks) * self.tick_us
    }

    /// Returns the latency of the fastest recent fsync in microseconds, if it is slow enough to extend the election
    /// timeout.
    pub(in crate::core) fn slow_fsync_latency_us(&self) -> Option<u64> {
        self.election_timeout.slow_fsync_latency_us()
    }

    /// Returns the peers that have recently reported a stalled disk.
    fn peers_with_stalled_disk(&self, now: MonotonicTime) -> impl Iterator<Item = BrokerId> {
        let is_recent = move |at: MonotonicTime| now.micros_since(at) < self.election_timeout_us();
        let stalled = self.peer_disk_stall_times.iter().filter(move |(_, at)| is_recent(**at));
        stalled.map(|(peer, _)| *peer)
    }

    fn has_quorum_without_self(&self, now: MonotonicTime, members: &ClusterMembership) -> bool {
        // This runs in every event-loop iteration, so it must not allocate.
        let voters = || members.voters();
        let cannot_commit = |peer: &BrokerId| {
            self.node.is_peer_catching_up(peer.0)
                || self.peers_with_stalled_disk(now).any(|stalled| stalled == *peer)
        };
        has_quorum_without_leader(voters().count(), voters().filter(cannot_commit).count())
    }

    /// Flags a heartbeat response if this broker's disk is stalled. The flag is stored in `reject`, which Raft does not
    /// use in that message.
    pub(super) fn attach_disk_stall_flag(&self, now: MonotonicTime, message: &mut Message) {
        if is_heartbeat_response(message) {
            let is_stalled =
                |syncing: PendingSync| now.micros_since(syncing.started_at) >= self.election_timeout_us() / 4;
            message.reject = self.pending_sync.is_some_and(is_stalled);
        }
    }

    /// Records whether a peer reports that its disk is stalled.
    pub(super) fn record_peer_disk_stall(&mut self, now: MonotonicTime, peer: BrokerId, is_stalled: bool) {
        if is_stalled {
            self.peer_disk_stall_times.insert(peer, now);
        } else {
            self.peer_disk_stall_times.remove(&peer);
        };
    }

    /// Returns whether the fsync in flight has taken so long that a leader stops writing.
    pub(in crate::core) fn is_disk_stalled(&self) -> bool {
        self.pending_sync.is_some_and(|syncing| syncing.is_stalled())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_replaceable_while_a_quorum_of_other_disks_works() {
        // The number of voters, and the maximum number of followers that may be stalled.
        for (voters, max_stalled) in [(3, 0), (4, 0), (5, 1), (6, 1), (7, 2)] {
            assert!(has_quorum_without_leader(voters, max_stalled), "{voters}");
            assert!(!has_quorum_without_leader(voters, max_stalled + 1), "{voters}");
        }
        assert!(!has_quorum_without_leader(1, 0) && !has_quorum_without_leader(2, 0));
    }
}

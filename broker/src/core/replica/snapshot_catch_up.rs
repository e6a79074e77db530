//! Catches up a follower that needs entries that the leader has deleted. This takes the place of Raft's InstallSnapshot
//! (Ongaro and Ousterhout 2014, section 7).
//!
//! 1. The leader sends the follower the first index of its log.
//! 2. The follower halts its core ([`HaltReason::NeedsSnapshot`]), so it neither votes nor acknowledges, and its log
//!    does not change.
//! 3. It fetches a checkpoint, deletes its log, and fetches the new one (`io/storage/snapshot_fetch.rs`). The leader
//!    holds the entries that the follower still needs (`core/applied_state/outgoing_snapshots.rs`).
//! 4. It installs both (`core/applied_state/snapshot.rs`) and restarts its core.
//! 5. Raft replicates the remaining entries.
//!
//! A follower with a full disk starts at step 2 if the leader's log is smaller than its own. The trim that would free
//! its disk comes after entries that it cannot store.
//!
//! The cluster loses little availability during the catch-up, because such a follower cannot help to commit anything
//! until it has the new log. Only reads that need a ReadIndex quorum may have to wait, if another broker fails.

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::BrokerId;
use sequor_wal::Index;

use super::Replica;
use crate::core::{HaltReason, time::MonotonicTime};

/// The interval between two notices to a follower that needs a snapshot, in microseconds.
const SNAPSHOT_NOTICE_INTERVAL_US: u64 = 200_000;

impl Replica {
    /// Returns the last index that a peer has acknowledged to this leader in its term.
    pub(in crate::core) fn match_index(&self, peer: BrokerId) -> Index {
        self.node.match_index(peer.0)
    }

    /// Notifies the followers whose next entry is no longer in the leader's log. The notice is a `MsgSnapshot`, which
    /// Raft does not otherwise send here.
    pub(super) fn send_snapshot_notices(&mut self, now: MonotonicTime) {
        if !self.is_leader() || now < self.next_snapshot_notice_at {
            return;
        }

        self.next_snapshot_notice_at = now + SNAPSHOT_NOTICE_INTERVAL_US;
        let index = self.log().first_index();
        self.log_bytes_if_trimmed = if index > 1 { self.log().total_segment_bytes() } else { 0 };

        for to in self.node.followers_needing_snapshot() {
            let message = Message { index, ..self.new_message(MessageType::MsgSnapshot, BrokerId(to)) };
            self.enqueue_message(message, 0, self.clock.now_ms(now));
        }
    }

    /// Adds the size of the log to a heartbeat, in a field that Raft does not use there.
    pub(super) fn add_log_size_to_heartbeat(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.reject_hint = self.log_bytes_if_trimmed;
        }
    }

    /// Halts a follower that cannot store entries, if a heartbeat shows that the leader's log and the spare segments
    /// would fit into the space of its own log.
    pub(super) fn halt_if_snapshot_frees_space(
        &self,
        leader: BrokerId,
        message: &Message,
    ) -> Result<(), HaltReason> {
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= self.term();
        if !is_heartbeat || !self.is_segment_reserve_exhausted() {
            return Ok(());
        }

        let settings = self.log().settings();
        let room_bytes = self
            .log()
            .total_segment_bytes()
            .saturating_sub(settings.spare_segment_count as u64 * settings.segment_bytes);
        if (1..=room_bytes).contains(&message.reject_hint) {
            Err(HaltReason::NeedsSnapshot { leader })
        } else {
            Ok(())
        }
    }

    /// Handles the leader's notice that this broker needs a snapshot. If this broker already has all entries before the
    /// start of the leader's log, it acknowledges them instead of halting, because the leader may not know that yet.
    pub(super) fn handle_snapshot_notice(
        &mut self,
        now: MonotonicTime,
        leader: BrokerId,
        message: &Message,
    ) -> Result<(), HaltReason> {
        if self.leader() != Some(leader) || self.node.term() != message.term {
            return Ok(());
        }
        let committed = self.node.commit_index();
        if committed + 1 < message.index {
            return Err(HaltReason::NeedsSnapshot { leader });
        }

        let index = committed.min(self.log().durable_index());
        let ack =
            Message { index, commit: index, ..self.new_message(MessageType::MsgAppendResponse, leader) };
        self.send(now, vec![ack])
    }
}

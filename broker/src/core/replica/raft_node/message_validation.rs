//! Validates peer messages before they reach Raft. Raft panics on some messages that a faulty peer could send, and acts
//! on some that no peer is allowed to send.

use raft::eraftpb::{Message, MessageType};

use super::{READ_INDEX_CONTEXT_BYTES, RaftNode, TERM_JUMP_MAX};
use crate::core::HaltReason;

impl RaftNode {
    /// Returns whether this message may be passed to Raft. The caller drops it otherwise.
    pub(super) fn is_valid_message(&self, from: u64, message: &Message) -> Result<bool, HaltReason> {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let addressed = message.from == from && message.to == raft.id;
        let is_read_index = message.get_msg_type() == MessageType::MsgReadIndex;

        // ReadIndex requests carry no term. Any current leader may respond to them.
        let is_term_valid =
            (message.term == 0) == is_read_index && message.term <= raft.term.saturating_add(TERM_JUMP_MAX);
        let is_valid = match message.get_msg_type() {
            MessageType::MsgAppend => entries_are_consistent(message),
            MessageType::MsgAppendResponse => {
                message.term != raft.term
                    || (message.index <= last
                        && message.reject_hint <= last
                        && !self.retracts_acknowledgement(message))
            }
            MessageType::MsgHeartbeat if message.term >= raft.term && message.commit > last => {
                return Err(HaltReason::LostEntries { commit: message.commit, last });
            }
            MessageType::MsgHeartbeat if self.has_commit_term_conflict(message) => {
                return Err(HaltReason::AcknowledgedEntryDiffers { index: message.commit });
            }
            MessageType::MsgTimeoutNow => raft.leader_id == from && message.term == raft.term,
            MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse => message.entries.is_empty(),
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgPropose
            | MessageType::MsgSnapshot
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgTransferLeader => false,
            MessageType::MsgReadIndex => self.can_evaluate_requests() && has_read_index_context(message),
            MessageType::MsgReadIndexResp => {
                raft.leader_id == from && message.term == raft.term && has_read_index_context(message)
            }
        };
        Ok(addressed && is_term_valid && is_valid)
    }

    /// Returns whether the entry at a heartbeat's commit index has a different term here than on the leader. A
    /// heartbeat never carries a commit index beyond what this broker has acknowledged, so the two entries must be
    /// equal. A leader that no longer has that entry sends term 0, and a snapshot may have replaced it here.
    fn has_commit_term_conflict(&self, message: &Message) -> bool {
        let is_current = message.term >= self.term() && message.log_term != 0;
        let is_trimmed = message.commit < self.log().first_index() - 1;
        is_current && !is_trimmed && self.term_of(message.commit) != Some(message.log_term)
    }

    /// Returns whether a follower claims to be missing an entry that it has acknowledged in this term. There are two
    /// possible reasons:
    ///
    /// - The acknowledgement overtook this message, which is now stale.
    /// - The follower's disk has lost entries. Raft would resend them, which would hide the loss before a heartbeat
    ///   could make the follower detect it.
    ///
    /// Dropping the message also keeps the follower's next index above its match index (raft-rs #557).
    fn retracts_acknowledgement(&self, message: &Message) -> bool {
        self.is_leader() && message.reject && message.index <= self.match_index(message.from)
    }

    /// Raises the reject hint to the follower's acknowledged index, so that Raft never resends acknowledged entries.
    /// See `retracts_acknowledgement` for the reason.
    pub(super) fn clamp_reject_hint(&self, message: &mut Message) {
        let is_rejection = message.get_msg_type() == MessageType::MsgAppendResponse && message.reject;
        if !is_rejection || !self.is_leader() || message.term != self.term() {
            return;
        }
        let acknowledged = self.match_index(message.from);
        if message.reject_hint < acknowledged {
            message.reject_hint = acknowledged;
            message.log_term = 0;
        }
    }
}

/// Returns whether the entries of an append could come from a valid Raft log:
///
/// - The previous entry's index and term are plausible: only index 0 has term 0.
/// - The entries follow the previous entry without a gap.
/// - Their terms never decrease, and never exceed the sender's term.
fn entries_are_consistent(message: &Message) -> bool {
    let mut before = (message.index, message.log_term);
    let is_prev_valid = (message.index == 0) == (message.log_term == 0) && message.log_term <= message.term;
    is_prev_valid
        && message.entries.iter().all(|entry| {
            let follows = Some(entry.index) == before.0.checked_add(1)
                && entry.term >= before.1.max(1)
                && entry.term <= message.term;
            before = (entry.index, entry.term);
            follows
        })
}

/// Returns whether a ReadIndex request or response has the format that [`RaftNode::start_read_index`] uses.
fn has_read_index_context(message: &Message) -> bool {
    message.entries.len() == 1 && message.entries[0].data.len() == READ_INDEX_CONTEXT_BYTES
}

//! Which messages of a peer this broker takes. Raft panics on some messages that a broken peer could send, and obeys
//! some that no peer may send.

use raft::eraftpb::{Message, MessageType};
use sequor_wal::Index;

use super::{Node, ROUND_BYTES, TERM_LEAP_MAX};
use crate::core::Halt;

impl Node {
    /// Whether raft may get this message. Any other one is dropped.
    pub(super) fn is_sound(&self, from: u64, message: &Message) -> Result<bool, Halt> {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let addressed = message.from == from && message.to == raft.id;
        let is_question = message.get_msg_type() == MessageType::MsgReadIndex;
        // Raft's questions carry no term. Whoever leads may answer them.
        let timely =
            (message.term == 0) == is_question && message.term <= raft.term.saturating_add(TERM_LEAP_MAX);
        let sound = match message.get_msg_type() {
            MessageType::MsgAppend => {
                if let Some(index) = self.contradicts_commit(message) {
                    return Err(Halt::OtherCommitted { index });
                }
                entries_follow(message)
            }
            MessageType::MsgAppendResponse => {
                message.term != raft.term
                    || (message.index <= last && message.reject_hint <= last && !self.is_denial(message))
            }
            MessageType::MsgHeartbeat if message.term >= raft.term && message.commit > last => {
                return Err(Halt::LostEntries { commit: message.commit, last });
            }
            MessageType::MsgHeartbeat if self.denies_acknowledged(message) => {
                return Err(Halt::OtherAcknowledged { index: message.commit });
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
            MessageType::MsgReadIndex => self.may_decide() && is_round(message),
            MessageType::MsgReadIndexResp => {
                raft.leader_id == from && message.term == raft.term && is_round(message)
            }
        };
        Ok(addressed && timely && sound)
    }

    /// Whether this log has another entry at the commit index of a heartbeat than the leader. In a heartbeat, the
    /// leader never sends a commit index beyond what this broker has acknowledged. So the two entries must be equal.
    /// A leader that does not have that entry any more sends the term 0.
    fn denies_acknowledged(&self, message: &Message) -> bool {
        let is_current = message.term >= self.term() && message.log_term != 0;
        is_current && self.term_of(message.commit) != Some(message.log_term)
    }

    /// Whether a follower claims to lack an entry that it has acknowledged in this term. There are two possible
    /// reasons:
    ///
    /// - The acknowledgement has overtaken this message, which is now out of date.
    /// - The follower's disk has lost entries. Raft would send them again. That would hide the loss before a
    ///   heartbeat could tell the follower about it.
    fn is_denial(&self, message: &Message) -> bool {
        self.leads() && message.reject && message.index <= self.acknowledged(message.from)
    }

    /// Keeps raft from sending again what a follower has acknowledged, wherever the follower says that its log ends.
    /// The reason is the same as for `is_denial`.
    pub(super) fn believe_what_was_acknowledged(&self, message: &mut Message) {
        let is_rejection = message.get_msg_type() == MessageType::MsgAppendResponse && message.reject;
        if !is_rejection || !self.leads() || message.term != self.term() {
            return;
        }
        let acknowledged = self.acknowledged(message.from);
        if message.reject_hint < acknowledged {
            (message.reject_hint, message.log_term) = (acknowledged, 0);
        }
    }

    /// Index of the first entry in an append that contradicts what is committed here. A late copy of an append may hold
    /// entries that this broker has removed from its log: nobody can compare them any more.
    fn contradicts_commit(&self, message: &Message) -> Option<Index> {
        let (raft, first) = (&self.raw.raft, self.log().first_index());
        let current = message.term >= raft.term;
        let committed = message.entries.iter().take_while(|entry| current && entry.index <= self.commit());
        committed
            .filter(|entry| entry.index >= first && self.term_of(entry.index) != Some(entry.term))
            .map(|entry| entry.index)
            .next()
    }
}

/// Whether the entries of an append can exist in a log:
///
/// - The append builds on an entry that can exist. Only index 0 has term 0.
/// - Its entries follow that one without a gap.
/// - Their terms never fall, and are never above the sender's.
fn entries_follow(message: &Message) -> bool {
    let mut before = (message.index, message.log_term);
    let builds = (message.index == 0) == (message.log_term == 0) && message.log_term <= message.term;
    builds
        && message.entries.iter().all(|entry| {
            let follows = Some(entry.index) == before.0.checked_add(1)
                && entry.term >= before.1.max(1)
                && entry.term <= message.term;
            before = (entry.index, entry.term);
            follows
        })
}

/// Whether a message asks for a round as [`Node::begin_round`] does, or answers one.
fn is_round(message: &Message) -> bool {
    message.entries.len() == 1 && message.entries[0].data.len() == ROUND_BYTES
}

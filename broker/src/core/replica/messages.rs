//! The messages between this broker and its peers.
//!
//! The messages are those of raft, with some additions:
//!
//! - Every message carries the sender's log time, time of day and feature level, and how long the sender is held up.
//! - The answer to a heartbeat says whether the sender's disk hangs, and whether its log can grow.
//! - An append carries the checksum of the log before its entries. So a broker notices that two logs differ before it
//!   adds entries to its own.

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::BrokerId;
use sequor_wal::ReadError;

use super::{Replica, stall};
use crate::core::time::Time;
use crate::core::{Halt, PeerMessage};

/// The leader counts on a broker for this many election timeouts after its last word. Count.
const SILENCE_TIMEOUTS: u64 = 2;

impl Replica {
    /// Takes a message of the authenticated peer `from`, who is a member.
    ///
    /// # Errors
    /// Why this broker must stop.
    pub(in crate::core) fn hear(
        &mut self,
        now: Time,
        from: BrokerId,
        message: PeerMessage,
    ) -> Result<(), Halt> {
        // This broker already holds as much in memory as it may. It can drop the message: the peer will send it again.
        if self.node.is_choked() {
            return Ok(());
        }
        let kind = message.raft.get_msg_type();
        if kind == MessageType::MsgSnapshot {
            return self.hear_to_be_behind(now, from, &message.raft);
        }
        self.check_chain(&message)?;
        if kind == MessageType::MsgTimeoutNow && self.is_replaying() {
            return Ok(());
        }
        self.levels.insert(from, message.level);
        self.heard.insert(from, now);
        self.wall.hear(from, now, message.wall_ms);
        let (log_time_ms, term) = (message.log_time_ms, message.raft.term);
        let held_up_us = u64::from(message.held_up_ms) * 1000;
        let disk =
            stall::is_answer(&message.raft).then_some((message.raft.reject, message.raft.reject_hint == 1));
        let committed = (kind == MessageType::MsgHeartbeat).then_some(message.raft.index);
        if self.node.is_late_vote(&message.raft) {
            self.pace.vote_came_late(self.node.term());
        }
        if self.node.step(from.0, message.raft)? && term == self.node.term() {
            if self.leader() == Some(from) {
                self.clock.follow(log_time_ms, now);
                self.pace.leader_is_held_up(held_up_us);
            }
            self.goal = self.goal.or(committed);
            if let Some((hangs, lacks)) = disk {
                self.hear_of_disk(now, from, hangs);
                self.hear_of_room(now, from, lacks);
            }
        }
        Ok(())
    }

    /// How many entries a member lacks, if this leader has heard of it lately.
    pub(in crate::core) fn lacks(&self, now: Time, member: BrokerId) -> Option<u64> {
        if member == self.id {
            return Some(0);
        }
        let silence_us = SILENCE_TIMEOUTS * self.election_us();
        let is_heard = self.heard.get(&member).is_some_and(|at| now.since(*at) < silence_us);
        is_heard.then(|| self.node.log_end().saturating_sub(self.node.acknowledged(member.0)))
    }

    /// Hands leadership to the one of these voters that has most of the log and is heard of.
    pub(in crate::core) fn hand_over_to(&mut self, now: Time, voters: impl IntoIterator<Item = BrokerId>) {
        let lacking = voters.into_iter().filter_map(|voter| Some((self.lacks(now, voter)?, voter)));
        if let Some((_, voter)) = lacking.min() {
            self.node.transfer(voter.0);
        }
    }

    /// Tells raft what has become durable, and sends the messages that waited for it.
    pub(in crate::core) fn settle(&mut self, now: Time) -> Result<(), Halt> {
        let messages = self.node.settle();
        self.send(now, messages)
    }

    /// Notes that the connection to a peer broke. Messages that were on their way may be lost.
    pub(in crate::core) fn handle_peer_lost(&mut self, peer: BrokerId) {
        self.node.peer_lost(peer.0);
    }

    /// Sends what raft has to say.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub(in crate::core) fn send(&mut self, now: Time, messages: Vec<Message>) -> Result<(), Halt> {
        let log_time_ms = self.clock.read(now);
        for mut raft in messages {
            self.node.sign(&mut raft);
            self.say_of_disk(now, &mut raft);
            self.say_of_room(&mut raft);
            if let Some(chain) = self.chain_before(&raft)? {
                self.post(raft, chain, log_time_ms);
            }
        }
        Ok(())
    }

    /// Puts a message into the outbox, with what every message says of its sender.
    pub(super) fn post(&mut self, raft: Message, chain: u32, log_time_ms: u64) {
        let held_up_ms = u16::try_from(self.pace.held_up_us() / 1000).unwrap_or(u16::MAX);
        let (level, wall_ms) = (self.level, self.wall.told_ms(self.leads()));
        let message = PeerMessage { raft, chain, log_time_ms, wall_ms, level, held_up_ms };
        self.outbox.push_back((BrokerId(message.raft.to), message));
    }

    /// Checksum of the log up to the entry on which an append builds; 0 for other messages.
    ///
    /// `None` if the log no longer has that entry. Raft made the append before the entries of another leader replaced
    /// its base. The append is then useless.
    fn chain_before(&self, message: &Message) -> Result<Option<u32>, ReadError> {
        if message.get_msg_type() != MessageType::MsgAppend {
            return Ok(Some(0));
        }
        let before = self.node.log().position(message.index)?;
        Ok(before.filter(|before| before.term == message.log_term).map(|before| before.chain))
    }

    /// Compares the sender's log with this one. If both have an entry of the same index and term, the two logs must
    /// be equal up to that entry.
    fn check_chain(&self, message: &PeerMessage) -> Result<(), Halt> {
        let before = &message.raft;
        let is_current = before.term >= self.node.term();
        if before.get_msg_type() != MessageType::MsgAppend
            || !is_current
            || before.index > self.node.log_end()
        {
            return Ok(());
        }
        match self.node.log().position(before.index)? {
            Some(own) if own.term == before.log_term && own.chain != message.chain => {
                Err(Halt::OtherChain { index: own.index, expected: message.chain, found: own.chain })
            }
            _ => Ok(()),
        }
    }
}

//! The messages between this broker and its peers.
//!
//! Peer messages are Raft's messages, with these additions:
//!
//! - Every message carries the sender's log time, wall-clock time, feature level and scheduling delay, and whether it
//!   serves subscriptions.
//! - A heartbeat response reports whether the sender's disk is stalled.
//! - A heartbeat response and an acknowledgement report whether the sender's log can grow.
//! - A heartbeat carries the size of the leader's log.
//! - A response to a vote request carries the index and term of the sender's last entry, as the request does.
//! - An append carries the chained checksum of the log before its entries, so a follower detects diverged logs before
//!   it appends.

use raft::eraftpb::{Message, MessageType};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::BrokerId;
use sequor_wal::{Index, ReadError};

use super::{Replica, disk_stall};
use crate::core::{HaltReason, PeerMessage, time::MonotonicTime};

/// The leader considers a member reachable for this many election timeouts after its last message.
const REACHABLE_ELECTION_TIMEOUTS: u64 = 2;
/// How long after its last message the activity of a peer's transport shows that the peer is alive, in microseconds.
const MESSAGE_DELAY_US_MAX: u64 = 5_000_000;
/// A follower counts towards its leader's quorum check for this many configured election timeouts after its last
/// message, up to [`QUORUM_GRACE_US_MAX`].
const QUORUM_GRACE_ELECTION_TIMEOUTS: u64 = 5;
const QUORUM_GRACE_US_MAX: u64 = 750_000;

/// Returns the sender's own commit index, if the message is a leader's heartbeat or append.
pub(super) fn leader_commit_index(message: &Message) -> Option<Index> {
    match message.get_msg_type() {
        MessageType::MsgHeartbeat => Some(message.index),
        MessageType::MsgAppend => Some(message.commit),
        _ => None,
    }
}

impl Replica {
    /// Handles a message from the authenticated member `from`.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if this broker needs a snapshot, its log diverges from the leader's or has lost
    /// entries, or the log cannot be read.
    pub(in crate::core) fn handle_message(
        &mut self,
        now: MonotonicTime,
        from: BrokerId,
        mut message: PeerMessage,
    ) -> Result<(), HaltReason> {
        if !self.check_commits_agree(now, from, &message) {
            return Ok(());
        }
        self.halt_if_snapshot_frees_space(from, &message.raft)?;
        // Too much unsynced data is in memory. Drop the message; the peer will resend it.
        if self.node.is_write_backlog_full() {
            return Ok(());
        }
        let kind = message.raft.get_msg_type();
        if kind == MessageType::MsgSnapshot {
            return self.handle_snapshot_notice(now, from, &message.raft);
        }

        if self.violates_log_matching(&message)? {
            self.quarantine_after_divergence(&message.raft);
            return Ok(());
        }
        if kind == MessageType::MsgTimeoutNow && self.is_replaying()
            || !self.pass_election_guard(now, from, &message.raft)?
        {
            return Ok(());
        }

        self.peer_feature_levels.insert(from, message.feature_level);
        self.last_contact.insert(from, now);
        self.cluster_clock.record_broker_time(from, now, message.wall_ms);
        let log_time_ms = message.log_time_ms;
        let term = message.raft.term;
        let delay_us = u64::from(message.scheduling_delay_ms) * 1000;
        self.starvation.record_peer_delay(from, delay_us);
        self.record_peer_shortage(from, &mut message.raft);

        let is_stalled = disk_stall::is_heartbeat_response(&message.raft).then_some(message.raft.reject);
        let committed = (kind == MessageType::MsgHeartbeat).then_some(message.raft.index);
        let leader_commit = leader_commit_index(&message.raft);
        self.record_follower_message(from, message.has_subscribers);
        if self.node.is_late_vote(&message.raft) {
            self.election_timeout.record_late_vote(self.node.term());
        }
        if self.node.is_vote_from_same_last_term(&message.raft) {
            self.clock.catch_up_with_peer(log_time_ms, now);
        }

        if self.node.step(from.0, message.raft)? && term == self.node.term() {
            if self.leader() == Some(from) {
                self.clock.sync_to_leader(log_time_ms, now);
                self.election_timeout.record_leader_scheduling_delay(delay_us);
                self.record_leader_commit(leader_commit);
            }
            self.catch_up_commit_index = self.catch_up_commit_index.or(committed);
            if let Some(is_stalled) = is_stalled {
                self.record_peer_disk_stall(now, from, is_stalled);
            }
        }
        Ok(())
    }

    /// Counts the activity of a peer's transport after `since` as a heartbeat, or as the response to one.
    ///
    /// One lost packet stalls its stream until it is retransmitted, which takes several election timeouts on a link
    /// with a full queue. Activity that came with a message does not count, because Raft has seen that message. It may
    /// have been a former leader's request for votes.
    pub(in crate::core) fn record_peer_activity(
        &mut self,
        now: MonotonicTime,
        peer: BrokerId,
        since: MonotonicTime,
    ) {
        let is_stalled = |at: &MonotonicTime| *at < since && now.micros_since(*at) < MESSAGE_DELAY_US_MAX;
        if self.last_contact.get(&peer).is_some_and(is_stalled) {
            inject_bug!(NarrowActivityIgnored, return);
            self.node.record_peer_alive(peer.0);
        }
    }

    /// Keeps a leader from stepping down because of a short silence. If the round trip suddenly grows, the responses
    /// pause for longer than the heartbeats. If the followers have really lost this leader, they elect another anyway.
    pub(super) fn mark_recent_peers_alive(&mut self, now: MonotonicTime) {
        let configured_us = u64::from(self.timing.election_ticks) * self.tick_us;
        let grace_us = (QUORUM_GRACE_ELECTION_TIMEOUTS * configured_us).min(QUORUM_GRACE_US_MAX);
        for (peer, _) in self.last_contact.iter().filter(|(_, at)| now.micros_since(**at) < grace_us) {
            self.node.record_peer_alive(peer.0);
        }
    }

    /// Records a sample of the round-trip time to a peer, in microseconds, and adapts the election timeout.
    pub(in crate::core) fn record_round_trip(
        &mut self,
        now: MonotonicTime,
        peer: BrokerId,
        micros: u64,
        voters: impl Iterator<Item = BrokerId>,
    ) {
        self.round_trips.record(now, peer, micros);
        self.election_timeout.set_quorum_rtt(self.round_trips.quorum_rtt_us(voters));
    }

    /// Returns the round-trip time to a peer in microseconds, or 0 if it is unknown.
    pub(in crate::core) fn round_trip_us(&self, peer: BrokerId) -> u64 {
        self.round_trips.peer_rtt_us(peer).unwrap_or(0)
    }

    /// Returns the number of entries by which a member lags, or `None` if it has sent no message recently.
    pub(in crate::core) fn replication_lag(&self, now: MonotonicTime, member: BrokerId) -> Option<u64> {
        if member == self.id {
            return Some(0);
        }
        let contact_timeout_us = REACHABLE_ELECTION_TIMEOUTS * self.election_timeout_us();
        let is_reachable =
            self.last_contact.get(&member).is_some_and(|at| now.micros_since(*at) < contact_timeout_us);
        is_reachable.then(|| self.node.last_index().saturating_sub(self.node.match_index(member.0)))
    }

    /// Transfers leadership to the reachable voter among `voters` that has the smallest lag.
    pub(in crate::core) fn transfer_leadership_to(
        &mut self,
        now: MonotonicTime,
        voters: impl IntoIterator<Item = BrokerId>,
    ) {
        let lags = voters.into_iter().filter_map(|voter| Some((self.replication_lag(now, voter)?, voter)));
        if let Some((_, voter)) = lags.min() {
            self.node.transfer_leadership(voter.0);
        }
    }

    /// Notifies Raft of what has become durable, and sends the messages that waited for it.
    pub(in crate::core) fn on_log_persisted(&mut self, now: MonotonicTime) -> Result<(), HaltReason> {
        let messages = self.node.on_log_persisted();
        self.send(now, messages)
    }

    /// Reports that the connection to a peer broke. Messages in flight may be lost.
    pub(in crate::core) fn handle_peer_lost(&mut self, peer: BrokerId) {
        self.node.report_unreachable(peer.0);
    }

    /// Adds this broker's extra fields to Raft's messages, and queues them for sending.
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::Log`] if the log cannot be read.
    pub(in crate::core) fn send(
        &mut self,
        now: MonotonicTime,
        messages: Vec<Message>,
    ) -> Result<(), HaltReason> {
        let log_time_ms = self.clock.now_ms(now);
        for mut raft in messages {
            self.node.annotate_heartbeat(&mut raft);
            self.node.add_commit_term(&mut raft);
            self.node.add_last_entry_to_vote_response(&mut raft);
            self.attach_disk_stall_flag(now, &mut raft);
            self.attach_log_shortage(&mut raft);
            self.add_log_size_to_heartbeat(&mut raft);
            self.record_sent_commit(&raft);
            if let Some(chain) = self.prev_log_checksum(&raft)? {
                self.enqueue_message(raft, chain, log_time_ms);
            }
        }
        Ok(())
    }

    /// Returns a message of this broker's term that does not come from Raft.
    pub(super) fn new_message(&self, kind: MessageType, to: BrokerId) -> Message {
        let mut message = Message { to: to.0, from: self.id.0, term: self.term(), ..Message::default() };
        message.set_msg_type(kind);
        message
    }

    /// Puts a message into the outbox, with the sender fields that every message carries.
    pub(super) fn enqueue_message(&mut self, raft: Message, prev_log_checksum: u32, log_time_ms: u64) {
        let held_up_ms =
            u16::try_from(self.election_timeout.scheduling_delay_us() / 1000).unwrap_or(u16::MAX);
        let feature_level = self.feature_level;
        let wall_ms = self.cluster_clock.wall_ms_for_peers(self.is_leader());
        let message = PeerMessage {
            reports_lost_commits: self.reports_lost_commits(&raft),
            raft,
            prev_log_checksum,
            log_time_ms,
            wall_ms,
            feature_level,
            scheduling_delay_ms: held_up_ms,
            has_subscribers: self.has_recent_subscribers(),
            is_from_leader_with_checkpoint: false,
        };
        self.outbox.push_back((BrokerId(message.raft.to), message));
    }

    /// Returns the chained checksum of the log at a `MsgAppend`'s prevLogIndex, or 0 for other messages.
    ///
    /// Returns `None` if the `MsgAppend` is stale because a newer leader overwrote the entry at its prevLogIndex.
    fn prev_log_checksum(&self, message: &Message) -> Result<Option<u32>, ReadError> {
        if message.get_msg_type() != MessageType::MsgAppend {
            return Ok(Some(0));
        }
        let before = self.node.log().entry_id(message.index)?;
        Ok(before.filter(|before| before.term == message.log_term).map(|before| before.chained_crc))
    }

    /// Returns whether the entry before an append has the same index and term here, but another chained checksum.
    fn violates_log_matching(&self, message: &PeerMessage) -> Result<bool, ReadError> {
        let before = &message.raft;
        let is_current = before.term >= self.node.term();
        if before.get_msg_type() != MessageType::MsgAppend
            || !is_current
            || before.index > self.node.last_index()
        {
            return Ok(false);
        }

        // Raft ignores an append below its commit index, and the checksum of the next one covers this entry too.
        if before.index < self.commit_index() && !self.log().is_entry_id_in_memory(before.index) {
            return Ok(false);
        }

        let own = self.node.log().entry_id(before.index)?;
        Ok(own.is_some_and(|own| own.term == before.log_term && own.chained_crc != message.prev_log_checksum))
    }
}

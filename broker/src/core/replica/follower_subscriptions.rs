//! What replication must provide so that followers can serve subscriptions and watches.
//!
//! - A follower serves them only while it has a leader and is *in sync*: it has applied a commit index that the leader
//!   sent within the lag timeout.
//! - A follower normally learns of a commit from the next append or heartbeat. While its messages say that it has
//!   readers, the leader sends it a *commit notice* if no such append is coming.
//! - The leader announces a follower that has been silent for the lag timeout to its clients. A reader on a dead
//!   follower would otherwise wait for QUIC's idle timeout.
//!
//! All times are Raft ticks. They stand still while a broker is paused, so it does not blame its peers for the pause.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::BrokerId;
use sequor_state::cluster::members::ClusterMembership;
use sequor_wal::Index;

use super::Replica;
use crate::core::time::MonotonicTime;

/// The lag timeout in election timeouts, if that is longer than [`LAG_TIMEOUT_US_MIN`].
const LAG_ELECTION_TIMEOUTS: u64 = 2;
/// The minimum lag timeout in microseconds.
const LAG_TIMEOUT_US_MIN: u64 = 500_000;

/// This broker's state as a follower with readers and, as the leader, that of its followers.
#[derive(Debug, Default)]
pub(super) struct FollowerSubscriptions {
    /// When this broker last had a reader, or a request for a subscription.
    last_subscriber_tick: Option<u64>,
    /// When the last commit index arrived that was tracked and is applied.
    last_in_sync_tick: Option<u64>,
    /// The commit index that is tracked until it is applied, and when it arrived.
    unapplied_commit_and_tick: Option<(Index, u64)>,
    followers: BTreeMap<BrokerId, FollowerState>,
}

/// What the leader knows about a follower.
#[derive(Debug, Default)]
struct FollowerState {
    last_message_tick: u64,
    /// Whether the follower was announced as unreachable after its last message.
    is_announced_unreachable: bool,
    has_subscribers: bool,
    /// The highest commit index that was sent to the follower.
    sent_commit_index: Index,
}

impl FollowerSubscriptions {
    /// Discards what this broker knew as the leader of an earlier term.
    pub(super) fn forget_followers(&mut self) {
        self.followers.clear();
    }

    pub(super) fn record_applied(&mut self, applied: Index) {
        if let Some((_, arrived_at)) =
            self.unapplied_commit_and_tick.take_if(|(commit, _)| *commit <= applied)
        {
            self.last_in_sync_tick = Some(arrived_at);
        }
    }
}

impl Replica {
    /// Returns the earliest tick that is within the lag timeout.
    fn lag_window_start_tick(&self) -> u64 {
        let timeout_us = LAG_TIMEOUT_US_MIN.max(LAG_ELECTION_TIMEOUTS * self.election_timeout_us());
        self.node.tick_count().saturating_sub(timeout_us / self.tick_us)
    }

    /// Returns whether this broker is the leader, or a follower that has a leader and is in sync.
    pub(in crate::core) fn can_serve_subscriptions(&self) -> bool {
        // The ticks stand still during a replay, and while the backlog is full.
        self.is_leader()
            || self.leader().is_some()
                && !self.is_replaying()
                && !self.node.is_write_backlog_full()
                && self.subscriptions.last_in_sync_tick.is_some_and(|at| at >= self.lag_window_start_tick())
    }

    /// Records the commit index in a message from the leader, if it has one.
    pub(super) fn record_leader_commit(&mut self, commit: Option<Index>) {
        let arrived = commit.map(|commit| (commit, self.node.tick_count()));
        self.subscriptions.unapplied_commit_and_tick =
            self.subscriptions.unapplied_commit_and_tick.or(arrived);
        self.subscriptions.record_applied(self.node.applied_index());
    }

    /// Records that this broker has a reader, or is about to have one.
    pub(in crate::core) fn record_subscriber_activity(&mut self) {
        self.subscriptions.last_subscriber_tick = Some(self.node.tick_count());
    }

    /// Returns whether this broker has had a reader within the lag timeout.
    pub(super) fn has_recent_subscribers(&self) -> bool {
        self.subscriptions.last_subscriber_tick.is_some_and(|at| at >= self.lag_window_start_tick())
    }

    /// Records a message from a peer, if this broker is the leader.
    pub(super) fn record_follower_message(&mut self, from: BrokerId, has_subscribers: bool) {
        if self.is_leader() {
            let follower = self.subscriptions.followers.entry(from).or_default();
            *follower = FollowerState {
                last_message_tick: self.node.tick_count(),
                is_announced_unreachable: false,
                has_subscribers,
                ..*follower
            };
        }
    }

    /// Records the commit index that a follower learns from an outgoing message.
    pub(super) fn record_sent_commit(&mut self, message: &Message) {
        let commit = match message.get_msg_type() {
            MessageType::MsgAppend => message.commit.min(message.index + message.entries.len() as Index),
            MessageType::MsgHeartbeat => message.commit,
            _ => return,
        };
        if let Some(follower) = self.subscriptions.followers.get_mut(&BrokerId(message.to)) {
            follower.sent_commit_index = follower.sent_commit_index.max(commit);
        }
    }

    /// Sends a commit notice to each follower that has readers and all entries, once these are committed. While later
    /// entries are in flight, the appends or the notice after them carry the commit index.
    pub(in crate::core) fn broadcast_commit_index(&mut self, now: MonotonicTime) {
        let commit = self.commit_index();
        if !self.is_leader() || commit < self.node.last_index() {
            return;
        }

        let mut notices = Vec::new();
        for (id, follower) in &mut self.subscriptions.followers {
            if follower.has_subscribers
                && follower.sent_commit_index < commit
                && self.node.match_index(id.0) >= commit
            {
                follower.sent_commit_index = commit;
                notices.push(self.node.commit_index_message(id.0));
            }
        }
        notices.into_iter().for_each(|notice| self.enqueue_message(notice, 0, self.clock.now_ms(now)));
    }

    /// Returns whether this leader has announced a follower as unreachable, and has not heard from it since.
    pub(in crate::core) fn is_announced_unreachable(&self, id: BrokerId) -> bool {
        self.subscriptions.followers.get(&id).is_some_and(|follower| follower.is_announced_unreachable)
    }

    /// Returns the next follower that this leader has not heard from for the lag timeout, once per silence.
    pub(in crate::core) fn take_unreachable_follower(
        &mut self,
        members: &ClusterMembership,
    ) -> Option<BrokerId> {
        if !self.is_leader() {
            return None;
        }

        let last_message_tick = self.node.tick_count();
        let recent_from = self.lag_window_start_tick();
        members.iter().map(|entry| entry.member.id).filter(|id| *id != self.id).find(|id| {
            let unknown = FollowerState { last_message_tick, ..FollowerState::default() };
            let follower = self.subscriptions.followers.entry(*id).or_insert(unknown);
            follower.last_message_tick < recent_from
                && !std::mem::replace(&mut follower.is_announced_unreachable, true)
        })
    }
}

//! Flow control from the leader to each follower: how much is in flight, and when an entry is sent again.
//!
//! Raft pauses a follower that has a probe, or the maximum number of appends, in flight. The `raft` crate assumes at
//! each heartbeat response that those messages are lost, and repeats the probe or sends one more append. But heartbeats
//! overtake entries. On a slow link, the copies would queue up behind the first one faster than the link carries them.
//!
//! The leader therefore answers such a heartbeat response with an *empty* append, which follows the entries on the same
//! stream. The follower's response shows whether they have arrived, and the leader sends them again only if they have
//! not. (etcd's raft sends the same empty append to a follower that is paused.)

use std::collections::{BTreeMap, VecDeque};

use raft::{
    ProgressState,
    eraftpb::{Message, MessageType},
};
use sequor_injected_bugs::inject_bug;
use sequor_wal::Index;

use super::{RaftNode, UNCOMMITTED_BYTES_MAX};

/// Maximum number of unacknowledged append messages per peer.
pub(super) const IN_FLIGHT_MESSAGES_MAX: usize = 256;
/// Maximum number of unacknowledged append messages for a peer that is catching up. Each such message is full, and the
/// leader builds all of them at once, so a higher limit would delay heartbeats beyond the election timeout.
const CATCH_UP_MESSAGES_MAX: usize = 4;
/// While fewer bytes are in flight to a follower that is catching up, each heartbeat response allows one more append.
/// That fills a link with a long round trip gradually.
const CATCH_UP_BYTES_MAX: u64 = 16 << 20;
/// A follower with more bytes in flight is slower than the quorum, and counts as catching up. Otherwise the driver's
/// queue would overflow, and the leader would send everything in it again.
const IN_FLIGHT_BYTES_MAX: u64 = UNCOMMITTED_BYTES_MAX;

/// The appends that each follower has not acknowledged: the last index of each, and the bytes of its entries.
#[derive(Debug, Default)]
pub(super) struct InFlightAppends(BTreeMap<u64, VecDeque<(Index, u64)>>);

impl InFlightAppends {
    /// Records the appends among these outgoing messages.
    pub(super) fn record(&mut self, messages: &[Message]) {
        for append in messages.iter().filter(|message| message.get_msg_type() == MessageType::MsgAppend) {
            if let Some(last) = append.entries.last() {
                let bytes = append.entries.iter().map(|entry| entry.data.len() as u64).sum();
                self.0.entry(append.to).or_default().push_back((last.index, bytes));
            }
        }
    }

    fn bytes_to_peer(&self, peer: u64) -> u64 {
        self.0.get(&peer).into_iter().flatten().map(|(_, bytes)| bytes).sum()
    }
}

impl RaftNode {
    /// Passes a valid message to Raft, and applies flow control if it is a follower's response.
    pub(super) fn step_with_flow_control(&mut self, message: Message) {
        let peer = message.from;
        let index = message.index;
        let is_current = self.is_leader() && message.term == self.term();
        match (message.get_msg_type(), message.reject) {
            (MessageType::MsgHeartbeatResponse, _) if is_current && self.is_peer_window_full(peer) => {
                self.step_without_appending(message);
                self.send_empty_append(peer);
            }
            (MessageType::MsgAppendResponse, false) if is_current => {
                self.step_raw(message);
                self.finish_probe(peer, index);
            }
            (MessageType::MsgAppendResponse, true) => {
                self.step_raw(message);
                self.adjust_in_flight_limits();
            }
            _ => self.step_raw(message),
        }
    }

    fn step_raw(&mut self, message: Message) {
        // Raft's `step` fails if the sender is not a member. Dropping that message is harmless, like any message loss.
        let _lost = self.raw.step(message);
    }

    /// Returns whether a follower must respond to the appends in flight before it gets more entries.
    fn is_peer_window_full(&self, peer: u64) -> bool {
        self.raw.raft.prs().get(peer).is_some_and(|progress| match progress.state {
            ProgressState::Probe => {
                inject_bug!(NarrowProbeRepeated, return false);
                progress.is_paused()
            }
            _ => progress.is_paused() && self.in_flight.bytes_to_peer(peer) >= CATCH_UP_BYTES_MAX,
        })
    }

    /// Passes a heartbeat response to Raft, and keeps its sender paused.
    fn step_without_appending(&mut self, response: Message) {
        let peer = response.from;
        let Some(progress) = self.raw.raft.mut_prs().get_mut(peer) else { return };
        // The snapshot state is the only one that a heartbeat response does not resume.
        let before = (std::mem::replace(&mut progress.state, ProgressState::Snapshot), progress.paused);
        self.step_raw(response);
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(peer) {
            (progress.state, progress.paused) = before;
        }
    }

    /// Sends an append without entries at the follower's next index. Sends nothing if the follower needs a snapshot.
    fn send_empty_append(&mut self, to: u64) {
        let Some(index) = self.raw.raft.prs().get(to).map(|progress| progress.next_idx - 1) else { return };
        let Some(log_term) = self.term_of(index).filter(|_| index + 1 >= self.log().first_index()) else {
            return;
        };
        if !self.raw.raft.store().poll_prev_checksum_ready(index + 1) {
            // The next heartbeat response causes another attempt.
            return;
        }

        let from = self.raw.raft.id;
        let term = self.term();
        let commit = self.commit_index();
        let mut append = Message { to, from, term, index, log_term, commit, ..Message::default() };
        append.set_msg_type(MessageType::MsgAppend);
        self.raw.raft.msgs.push(append);
    }

    /// Resumes replication to a follower that has accepted an empty probe at `index`. The probe with the entries was
    /// lost. Raft ignores that response if it acknowledges nothing new.
    fn finish_probe(&mut self, peer: u64, index: Index) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(peer)
            && progress.state == ProgressState::Probe
            && progress.next_idx == index + 1
        {
            progress.become_replicate();
            self.raw.raft.send_append(peer);
        }
    }

    /// Adjusts the limit of in-flight messages for each peer. The limit is lower until the leader has sent the peer all
    /// entries, and while the peer is far behind.
    pub(in crate::core::replica) fn adjust_in_flight_limits(&mut self) {
        let raft = &self.raw.raft;
        let last = self.last_index();
        self.in_flight.0.retain(|peer, appends| {
            let Some(progress) = raft.prs().get(*peer) else { return false };
            let is_replicating = progress.state == ProgressState::Replicate;
            appends.retain(|(index, _)| is_replicating && *index > progress.matched);
            true
        });

        let peers = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        let bounds = peers.filter_map(|(id, progress)| match progress.state {
            ProgressState::Replicate if self.in_flight.bytes_to_peer(*id) <= IN_FLIGHT_BYTES_MAX => {
                (progress.next_idx > last).then_some((*id, IN_FLIGHT_MESSAGES_MAX))
            }
            _ => Some((*id, CATCH_UP_MESSAGES_MAX)),
        });
        for (id, limit) in bounds.collect::<Vec<_>>() {
            self.raw.raft.adjust_max_inflight_msgs(id, limit);
        }
    }
}

//! Detects that the cluster has lost committed entries, and protects the broker that still has them.
//!
//! A leader has all entries that were committed before its term (Leader Completeness; Ongaro and Ousterhout 2014,
//! section 5.4). That fails if a voter has silently lost data, for example because its machine was reverted. The
//! majority is then the side that is wrong. Each of these is a proof, if the leader has at least this broker's term:
//!
//! | observation | made by |
//! |---|---|
//! | The leader has committed an entry of another term, at an index that is committed here | the follower |
//! | The leader has such an entry, has not committed it, and stays the leader for [`SUSPICION_US`] | the follower |
//! | An entry has the same term as the leader's, but another chained checksum | the follower |
//! | The follower has applied more entries than the leader has, who has committed in its term | the leader |
//! | A snapshot lacks an entry that is committed here (`applied_state/term_history.rs`) | its receiver |
//!
//! The second row waits because a deposed leader may lack an entry that a later one has committed (figure 8 of the
//! paper). A snapshot tells this broker of such a commit without raising its term. The third row needs no
//! committed entry: that term had two leaders, and the histories may differ anywhere in it.
//!
//! The broker with the entries is then *quarantined*: it neither votes, acknowledges nor serves reads, and its log
//! stays as it is. It reports that in response to each heartbeat, and the leader pauses ids and tasks.

use std::{collections::BTreeSet, iter};

use raft::eraftpb::{Message, MessageType};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::BrokerId;
use sequor_wal::{Index, Term};

use super::{Replica, disk_stall::is_heartbeat_response, peer_messaging::leader_commit_index};
use crate::core::{PeerMessage, time::MonotonicTime};

/// A deposed leader fails its quorum check within this time, in microseconds, or within
/// [`SUSPICION_ELECTION_TIMEOUTS`].
const SUSPICION_US: u64 = 5_000_000;
const SUSPICION_ELECTION_TIMEOUTS: u64 = 10;

/// What a broker knows about lost commits.
#[derive(Debug, Default)]
pub(super) struct LostCommits {
    /// Why this broker is quarantined, if it is.
    quarantine_reason: Option<String>,
    conflict: Option<Conflict>,
    /// The followers that have applied entries which this broker lacked as the leader of a term.
    followers_ahead: BTreeSet<(Term, BrokerId)>,
    /// The quarantined follower whose last report the leader has not acted on.
    reported_holder: Option<BrokerId>,
}

/// An index that is committed here, and at which the leader of a term has another entry.
#[derive(Clone, Copy, Debug)]
struct Conflict {
    leader_term: Term,
    index: Index,
    found_at: MonotonicTime,
}

impl Replica {
    /// Returns why this broker is quarantined, if it is.
    pub(in crate::core) fn quarantine_reason(&self) -> Option<&str> {
        self.lost_commits.quarantine_reason.as_deref()
    }

    pub(in crate::core) fn is_quarantined(&self) -> bool {
        self.quarantine_reason().is_some()
    }

    /// Withdraws this broker from the cluster for good. Without a leader, it ends its subscriptions and rejects reads.
    pub(in crate::core) fn quarantine(&mut self, reason: String) {
        self.lost_commits.quarantine_reason = Some(reason);
        self.node.forget_leader();
    }

    /// Quarantines this broker because of a message from a leader that lacks its committed entries.
    fn quarantine_because_of(&mut self, message: &Message) {
        let index = self.commit_index();
        self.quarantine(format!(
            "the cluster has lost committed entries: this broker has committed entry {index} of term {}, which \
             broker {}, the leader of term {}, does not have",
            self.term_of(index).unwrap_or_default(),
            message.from,
            message.term
        ));
    }

    /// Quarantines this broker because of an append that violates Raft's Log Matching property.
    pub(super) fn quarantine_after_divergence(&mut self, append: &Message) {
        self.quarantine(format!(
            "the cluster has two histories: the log differs from the leader's at or before entry {} of term {}",
            append.index, append.log_term
        ));
    }

    /// Returns a quarantined follower that has reported to this leader since the last call.
    pub(in crate::core) fn take_lost_commits_holder(&mut self) -> Option<BrokerId> {
        self.lost_commits.reported_holder.take()
    }

    /// Returns whether an outgoing message has the flag [`PeerMessage::reports_lost_commits`].
    pub(super) fn reports_lost_commits(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgHeartbeat => {
                self.lost_commits.followers_ahead.contains(&(message.term, BrokerId(message.to)))
            }
            MessageType::MsgHeartbeatResponse => self.is_quarantined(),
            _ => false,
        }
    }

    /// Looks for a proof of lost commits. Returns whether Raft may see the message, which requires that this broker and
    /// the sender agree on the committed entries.
    pub(super) fn check_commits_agree(
        &mut self,
        now: MonotonicTime,
        from: BrokerId,
        message: &PeerMessage,
    ) -> bool {
        inject_bug!(LossProofIgnored, return true);
        let agrees = !self.is_quarantined()
            && self.check_follower_not_ahead(from, message)
            && self.check_leader_has_commits(now, message);
        if self.is_quarantined() && message.raft.get_msg_type() == MessageType::MsgHeartbeat {
            let report = self.new_message(MessageType::MsgHeartbeatResponse, from);
            self.enqueue_message(report, 0, self.clock.now_ms(now));
        }
        agrees
    }

    fn check_follower_not_ahead(&mut self, from: BrokerId, message: &PeerMessage) -> bool {
        let response = &message.raft;
        if is_heartbeat_response(response) {
            if message.reports_lost_commits {
                self.lost_commits.reported_holder = self.is_leader().then_some(from);
                return false;
            }
            if response.term == self.term()
                && self.can_evaluate_requests()
                && response.index >= self.next_index()
            {
                self.lost_commits.followers_ahead.insert((response.term, from));
            }
        }
        !(self.is_leader() && self.lost_commits.followers_ahead.contains(&(self.term(), from)))
    }

    fn check_leader_has_commits(&mut self, now: MonotonicTime, message: &PeerMessage) -> bool {
        let raft = &message.raft;
        let read_index = (raft.get_msg_type() == MessageType::MsgReadIndexResp).then_some(raft.index);
        let leader_commit = leader_commit_index(raft).or(read_index);
        let Some(leader_commit) = leader_commit.filter(|_| raft.term >= self.term()) else { return true };

        let known = self.lost_commits.conflict.filter(|conflict| conflict.leader_term == raft.term);
        let conflict = known.or_else(|| {
            Some(Conflict {
                leader_term: raft.term,
                index: self.first_committed_conflict(raft)?,
                found_at: now,
            })
        });
        self.lost_commits.conflict = conflict;

        let is_proof = |conflict: Conflict| {
            let suspicion_us = SUSPICION_US.max(SUSPICION_ELECTION_TIMEOUTS * self.election_timeout_us());
            conflict.index <= leader_commit || now.micros_since(conflict.found_at) >= suspicion_us
        };
        if message.reports_lost_commits || conflict.is_some_and(is_proof) {
            self.quarantine_because_of(raft);
        }
        conflict.is_none() && !self.is_quarantined()
    }

    /// Returns the first index that is committed here, and at which a leader's message shows another term.
    fn first_committed_conflict(&self, message: &Message) -> Option<Index> {
        let commit = self.commit_index();
        inject_bug!(UncommittedEntryProvesLoss, let commit = self.node.last_index());
        let before_log = self.log().first_index() - 1;
        let conflicts = |&(index, term): &(Index, Term)| match index {
            // A leader sends the term 0 for an entry that it has trimmed.
            _ if index > commit || term == 0 => false,
            _ if index < before_log => Some(term) > self.term_of(before_log),
            _ => Some(term) != self.term_of(index),
        };

        let conflict = if message.get_msg_type() == MessageType::MsgAppend {
            let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
            iter::once((message.index, message.log_term)).chain(entries).find(conflicts)
        } else {
            [(message.commit, message.log_term), (message.index, message.commit_term)]
                .into_iter()
                .find(conflicts)
        };
        conflict.map(|(index, _)| index)
    }
}

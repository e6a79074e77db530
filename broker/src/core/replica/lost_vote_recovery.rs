//! Vote recovery: how a broker that has lost its vote file finds a term in which it can safely vote again.
//!
//! ```text
//!   the vote file is corrupt ─► no core: no votes, no acknowledgements ─► every other member reports its term
//!                            ─► the broker records a vote for itself in the highest term ─► it starts
//! ```
//!
//! Raft assumes that the term and vote survive on stable storage (Ongaro and Ousterhout 2014, figure 2). This module
//! recovers them when they do not.
//!
//! # Safety
//!
//! The vote file provides two guarantees. Let T be the latest term in which this broker has voted or acknowledged an
//! entry.
//!
//! 1. *The broker votes at most once per term.* If it voted for another broker in T, that candidate had fsynced term T
//!    before it requested the vote, and terms never decrease. The candidate therefore reports T or a later term. This
//!    broker adopts at least T, and votes only in later terms.
//! 2. *The broker accepts no entries from leaders of earlier terms.* A leader of term T has fsynced T too, so the same
//!    argument covers acknowledgements.
//!
//! If this broker voted for itself in T and no other broker has seen T, no other broker can be the leader of T. This
//! broker may reach T again through its own election, and then votes for itself again. A delayed response to its old
//! vote request is a vote that it really received, and its log has only become more up to date since.
//!
//! The broker's own log is also evidence: a leader never writes an entry in a term that it has not fsynced.
//!
//! # Which members must respond
//!
//! Every member that may have been a candidate must respond. A single unreachable member blocks recovery, because it
//! may be the one that received the vote. This broker knows the members up to the end of its log
//! (`replica/raft_storage.rs` explains why a later membership change in the log proves that the previous one is
//! committed). Each response lists the members that the responder knows, and the latest list applies, so removed
//! members need not respond. Learners must respond too, because a broker becomes a voter only after it was a learner.
//!
//! The latest member list is complete, because the old and the new quorum must both agree while members are replaced. A
//! broker that can win an election with the new quorum alone has applied the end of that change, and a majority of the
//! old voters has stored that entry. The recovering broker queries one of them, which knows from the entry that the
//! joint configuration was committed.
//!
//! # If other brokers have also lost their votes
//!
//! Brokers that have also lost their votes report the latest term in their logs. Together they may have forgotten a
//! term in which one voted for the other. That term no longer has a leader, because its candidate has restarted. If the
//! candidate did win, it left no entry on any of their disks, so nothing was committed in that term. But the term must
//! not get a second leader. Only a few such terms can exist, because a quorum must agree (pre-vote) before a broker
//! starts a term. A broker that gets a response from another broker without a vote therefore skips
//! [`UNRECORDED_TERMS_MAX`] terms.
//!
//! # If the end of the log is also lost
//!
//! A broker that has lost the end of its log may have acknowledged entries that it no longer has
//! (`wal/src/recovery/detect_lost_segments.rs`). It adopts a log that is at least as up to date as that of every other
//! member: the last entry has a later term, or the same term and at least the same index. Let E be an entry that is or
//! will be committed because this broker acknowledged it.
//!
//! * Another member has E: either another member of the quorum that committed it, or the leader that still counts this
//!   broker's acknowledgement.
//! * Every leader of a later term has E, because its election needed a vote from a member that has E; this broker does
//!   not vote.
//! * The most up-to-date of their logs therefore contains E.
//!
//! A log that has lost its end no longer proves who the members are. But the broker has neither voted for nor
//! acknowledged a peer that it has never been connected to, and it records the peers that it has been connected to
//! (`peer_incarnations.rs`). Each of them must respond, unless it has left the cluster.
//!
//! The loss of a log's end can be detected only with the vote file and the file `durable-end`. A broker that has lost
//! either therefore assumes this loss too, and adopts the most up-to-date log.

use std::collections::{BTreeMap, BTreeSet};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::BrokerId;
use sequor_state::cluster::{initial_state::Member, members::ClusterMembership};
use sequor_wal::{EntryId, Index, Term, Vote};
use serde::{Deserialize, Serialize};

use crate::core::{BrokerCore, CoreStartupState};

/// An upper bound on the number of Raft terms that the brokers can have started without recording them on any disk.
const UNRECORDED_TERMS_MAX: Term = 1000;

/// The Raft state that a member reports to a broker that has lost its vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftStateReport {
    /// The member's current term.
    pub term: Term,
    /// The index, term and chained checksum of the member's last entry, whether fsynced or not.
    pub last_entry: (Index, Term, u32),
    /// The index of the member's last applied entry.
    pub applied_index: Index,
    /// The members as of the last applied entry.
    pub members: ClusterMembership,
    /// Whether the member still has its own vote. If not, `term` is the latest term in its log.
    pub is_vote_intact: bool,
}

/// Collects the reports of the other members, until a broker that has lost its vote can safely vote again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoteRecovery {
    broker: BrokerId,
    /// The latest member list from any report, and the term and last entry of this broker's own log.
    own_report: RaftStateReport,
    /// The peers that this broker has ever been connected to.
    known_peers: BTreeSet<BrokerId>,
    /// The term and last entry of each member that has responded.
    term_and_last_entry_by_peer: BTreeMap<BrokerId, (Term, EntryId)>,
    /// Whether a responding member has also lost its vote.
    has_peer_lost_vote: bool,
}

impl VoteRecovery {
    /// Starts a recovery with no reports. `own_report` is derived from this broker's own log.
    #[must_use]
    pub fn new(broker: BrokerId, own_report: RaftStateReport) -> Self {
        Self {
            broker,
            own_report,
            known_peers: BTreeSet::new(),
            term_and_last_entry_by_peer: BTreeMap::new(),
            has_peer_lost_vote: false,
        }
    }

    /// Starts a recovery from a checkpoint's state, for a broker whose log cannot be trusted.
    #[must_use]
    pub fn from_state(broker: BrokerId, start: &CoreStartupState) -> Self {
        let EntryId { index, term, chained_crc } = start.last_entry();
        let members = ClusterMembership::clone(start.state().members());
        let last_entry = (index, term, chained_crc);
        Self::new(
            broker,
            RaftStateReport { term, last_entry, applied_index: index, members, is_vote_intact: false },
        )
    }

    /// Also requires a report from each of these peers, unless it has left the cluster.
    #[must_use]
    pub fn with_known_peers(self, known_peers: impl IntoIterator<Item = BrokerId>) -> Self {
        Self { known_peers: known_peers.into_iter().collect(), ..self }
    }

    /// Records a member's report.
    pub fn record_report(&mut self, from: BrokerId, report: RaftStateReport) {
        let (index, term, chained_crc) = report.last_entry;
        self.term_and_last_entry_by_peer.insert(from, (report.term, EntryId { index, term, chained_crc }));
        self.has_peer_lost_vote |= !report.is_vote_intact;
        if report.applied_index > self.own_report.applied_index {
            self.own_report.applied_index = report.applied_index;
            self.own_report.members = report.members;
        }
    }

    /// Returns the report that this broker gives to another broker that has lost its vote.
    #[must_use]
    pub fn own_report(&self) -> &RaftStateReport {
        &self.own_report
    }

    /// Returns the latest known members.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.own_report.members.iter().map(|entry| &entry.member)
    }

    /// Returns the members whose reports are still missing.
    #[must_use]
    pub fn members_yet_to_report(&self) -> Vec<BrokerId> {
        let known_peers =
            self.known_peers.iter().copied().filter(|id| !self.own_report.members.has_left(*id));
        let all: BTreeSet<_> = self.members().map(|member| member.id).chain(known_peers).collect();
        all.into_iter()
            .filter(|id| *id != self.broker && !self.term_and_last_entry_by_peer.contains_key(id))
            .collect()
    }

    /// Returns the member with the most up-to-date log and its last entry, or `None` if there are no reports yet.
    #[must_use]
    pub fn most_up_to_date_log(&self) -> Option<(BrokerId, EntryId)> {
        let logs = self.term_and_last_entry_by_peer.iter().map(|(id, (_, last))| (*id, *last));
        logs.max_by_key(|(_, last)| (last.term, last.index))
    }

    /// Returns whether another member's log is more up to date than this broker's.
    #[must_use]
    pub fn is_log_behind(&self) -> bool {
        let (index, term, _) = self.own_report.last_entry;
        self.most_up_to_date_log().is_some_and(|(_, best)| (best.term, best.index) > (term, index))
    }

    /// Returns a safe term and vote to restart with, or `None` until all required members have responded.
    #[must_use]
    pub fn safe_vote(&self) -> Option<Vote> {
        let is_enough = self.members_yet_to_report().is_empty();
        inject_bug!(VoteWithoutAskingAll, let is_enough = !self.term_and_last_entry_by_peer.is_empty());
        let term = self
            .term_and_last_entry_by_peer
            .values()
            .map(|(term, _)| *term)
            .fold(self.own_report.term, Term::max);
        let term = if self.has_peer_lost_vote { term + UNRECORDED_TERMS_MAX } else { term };
        is_enough.then_some(Vote { term, voted_for: self.broker.0 })
    }
}

impl BrokerCore {
    /// Returns this broker's report for a broker that has lost its vote. Returns `None` if the core has halted, is
    /// quarantined, or has not yet applied the entries that were known to be committed at startup.
    #[must_use]
    pub fn raft_state_report(&self) -> Option<RaftStateReport> {
        let is_up_to_date = self.halt.is_none()
            && !self.replica.is_quarantined()
            && self.state.applied_index() >= self.replica.commit_at_startup();
        is_up_to_date.then(|| {
            self.build_raft_state_report(self.replica.term().max(self.log().highest_durable_term()), true)
        })
    }

    fn build_raft_state_report(&self, term: Term, is_vote_intact: bool) -> RaftStateReport {
        let last_entry = self.log().last_entry_id();
        let members = ClusterMembership::clone(self.state.machine().members());
        let last_entry = (last_entry.index, last_entry.term, last_entry.chained_crc);
        RaftStateReport {
            term,
            last_entry,
            applied_index: self.state.applied_index(),
            members,
            is_vote_intact,
        }
    }

    /// Applies the committed log of a broker that has lost its vote, and starts a vote recovery from the result.
    /// Consumes the core.
    #[must_use]
    pub fn into_vote_recovery(mut self) -> VoteRecovery {
        let mut before = None;
        while self.halt.is_none() && before != Some(self.state.applied_index()) {
            before = Some(self.state.applied_index());
            self.run_iteration(crate::core::time::MonotonicTime(0), 0);
        }
        VoteRecovery::new(
            self.settings.broker,
            self.build_raft_state_report(self.log().highest_durable_term(), false),
        )
    }
}

#[cfg(test)]
mod tests {
    use sequor_state::cluster::initial_state::{ClusterWideSettings, InitialClusterConfig};

    use super::*;

    fn report(term: Term, applied_index: Index, ids: &[u64]) -> RaftStateReport {
        let member = |id: &u64| {
            let address = format!("127.0.0.1:{}", 7400 + id);
            Member { id: BrokerId(*id), address, certificate_fingerprint: [u8::try_from(*id).unwrap(); 32] }
        };
        let genesis =
            InitialClusterConfig::new(ids.iter().map(member).collect(), ClusterWideSettings::default())
                .unwrap();
        let last_entry = (applied_index, term, 0);
        let members = ClusterMembership::initial(&genesis);
        RaftStateReport { term, last_entry, applied_index, members, is_vote_intact: true }
    }

    #[test]
    fn all_other_members_must_report_and_the_highest_term_is_adopted() {
        let mut recovery = VoteRecovery::new(BrokerId(1), report(4, 10, &[1, 2, 3]));
        assert_eq!(recovery.safe_vote(), None);
        recovery.record_report(BrokerId(2), report(7, 5, &[1, 2]));
        assert_eq!(recovery.members_yet_to_report(), [BrokerId(3)], "an older member list is ignored");
        assert_eq!(recovery.safe_vote(), None);
        recovery.record_report(BrokerId(3), report(6, 10, &[1, 2, 3]));
        assert_eq!(recovery.safe_vote(), Some(Vote { term: 7, voted_for: 1 }));
    }

    #[test]
    fn latest_member_list_determines_who_must_report() {
        let mut recovery = VoteRecovery::new(BrokerId(1), report(4, 10, &[1, 2, 3]));
        recovery.record_report(BrokerId(3), report(4, 20, &[1, 3, 4]));
        assert_eq!(recovery.members_yet_to_report(), [BrokerId(4)]);
        recovery.record_report(BrokerId(4), report(3, 20, &[1, 3, 4]));
        assert_eq!(recovery.safe_vote(), Some(Vote { term: 4, voted_for: 1 }));
    }

    #[test]
    fn known_peers_must_report_unless_they_have_left() {
        let mut recovery = VoteRecovery::new(BrokerId(1), report(4, 10, &[1, 2, 3]));
        let known_peers = [2, 4, 5];
        recovery = recovery.with_known_peers(known_peers.map(BrokerId));
        assert_eq!(recovery.members_yet_to_report(), [2, 3, 4, 5].map(BrokerId));
        recovery.record_report(BrokerId(5), report(4, 20, &[1, 3, 5]));
        assert_eq!(recovery.members_yet_to_report(), [BrokerId(3)], "2 and 4 have left");
    }

    #[test]
    fn terms_are_skipped_if_a_peer_has_also_lost_its_vote() {
        let mut recovery = VoteRecovery::new(BrokerId(1), report(4, 10, &[1, 2]));
        recovery
            .record_report(BrokerId(2), RaftStateReport { is_vote_intact: false, ..report(5, 10, &[1, 2]) });
        assert_eq!(recovery.safe_vote(), Some(Vote { term: 5 + UNRECORDED_TERMS_MAX, voted_for: 1 }));
    }

    #[test]
    fn most_up_to_date_log_is_chosen_by_term_before_index() {
        let mut recovery = VoteRecovery::new(BrokerId(1), report(4, 10, &[1, 2, 3]));
        assert_eq!(recovery.most_up_to_date_log(), None);
        recovery.record_report(BrokerId(2), report(4, 30, &[1, 2, 3]));
        recovery.record_report(BrokerId(3), report(5, 20, &[1, 2, 3]));
        assert_eq!(
            recovery.most_up_to_date_log(),
            Some((BrokerId(3), EntryId { index: 20, term: 5, chained_crc: 0 }))
        );
    }

    #[test]
    fn single_voter_recovers_its_vote_without_peers() {
        let recovery = VoteRecovery::new(BrokerId(1), report(4, 10, &[1]));
        assert_eq!(recovery.safe_vote(), Some(Vote { term: 4, voted_for: 1 }));
    }
}

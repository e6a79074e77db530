//! Keeps a restarted broker from helping to elect a leader that lacks entries which a reachable voter has.
//!
//! Raft assumes that a broker keeps what it has acknowledged. A disk can lose the newest entries without a trace: those
//! after the recorded durable end (`wal/src/format/durable_end.rs`), or any number if the machine was reverted. A lost
//! page looks like an unwritten one, so every start is guarded, and not only one that finds a torn write.
//!
//! The guard needs no messages of its own. Vote requests and their responses carry the end of the sender's log, and a
//! leader's messages carry its commit index. While the guard lasts, the broker supports a candidate, including itself,
//! only if
//!
//! 1. a leader or all other voters have reported, or no further peer has reported for [`PEER_WAIT_US`]; and
//! 2. no recent report is more up to date than the candidate's log.
//!
//! The guard ends when the broker's own log qualifies, and after five such waits at the latest. It only withholds
//! votes, so it cannot violate Raft's safety.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::BrokerId;
use sequor_wal::{Index, Term};

use super::Replica;
use crate::core::{HaltReason, time::MonotonicTime};

/// How long a restarted broker waits for the other voters before it votes without them, in microseconds.
pub const PEER_WAIT_US: u64 = 2_000_000;
/// The wait lasts at least this many election timeouts, because a voter may report only once in two.
const PEER_WAIT_ELECTION_TIMEOUTS: u64 = 3;
const WAITS_MAX: u64 = 5;

/// The end of a log. A greater one is more up to date (Ongaro and Ousterhout 2014, section 5.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LogPosition {
    term: Term,
    index: Index,
}

/// What a restarted broker has learned about the logs of its peers.
#[derive(Debug, Default)]
pub(super) struct ElectionGuard {
    /// When a peer last reported for the first time. The network may come up long after the broker.
    wait_started_at: Option<MonotonicTime>,
    /// The last report of each peer, and when it arrived.
    reports: BTreeMap<BrokerId, (LogPosition, MonotonicTime)>,
    has_leader_reported: bool,
}

impl ElectionGuard {
    fn record_report(&mut self, now: MonotonicTime, from: BrokerId, message: &Message, own_term: Term) {
        let position = match (message.get_msg_type(), super::peer_messaging::leader_commit_index(message)) {
            // A log with an entry of the leader's term has all that earlier leaders have committed.
            (_, Some(index)) if message.term >= own_term => {
                self.has_leader_reported = true;
                LogPosition { term: message.term, index }
            }
            (
                MessageType::MsgRequestPreVote
                | MessageType::MsgRequestPreVoteResponse
                | MessageType::MsgRequestVote
                | MessageType::MsgRequestVoteResponse,
                _,
            ) => LogPosition { term: message.log_term, index: message.index },
            _ => return,
        };
        if self.reports.insert(from, (position, now)).is_none() {
            self.wait_started_at = Some(now);
        }
    }

    fn allows(&self, candidate: LogPosition, now: MonotonicTime, wait_us: u64, peers: &[BrokerId]) -> bool {
        let elapsed_us = self.wait_started_at.map_or(0, |started_at| now.micros_since(started_at));
        let is_informed = self.has_leader_reported
            || elapsed_us >= wait_us
            || peers.iter().all(|peer| self.reports.contains_key(peer));
        let is_behind = self
            .reports
            .values()
            .any(|(position, at)| *position > candidate && now.micros_since(*at) < wait_us);
        is_informed && !is_behind || elapsed_us >= WAITS_MAX * wait_us
    }
}

impl Replica {
    /// Returns whether Raft may see this message. Rejects a vote request that the guard does not allow.
    pub(super) fn pass_election_guard(
        &mut self,
        now: MonotonicTime,
        from: BrokerId,
        message: &Message,
    ) -> Result<bool, HaltReason> {
        inject_bug!(LossVoteWithoutGuard, return Ok(true));
        let Some(guard) = &mut self.election_guard else { return Ok(true) };
        guard.record_report(now, from, message, self.node.term());

        let wait_us = PEER_WAIT_US.max(PEER_WAIT_ELECTION_TIMEOUTS * self.election_timeout.current_us());
        let peers = self.node.other_voters();
        let allows = |term, index| guard.allows(LogPosition { term, index }, now, wait_us, &peers);
        let own = self.node.log().last_entry_id();
        // The voters are outdated until the committed entries are applied.
        let knows_voters = self.node.applied_index() >= self.commit_at_startup;
        if self.node.is_leader() || knows_voters && allows(own.term, own.index) {
            self.election_guard = None;
            return Ok(true);
        }

        let response = match message.get_msg_type() {
            MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
            MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
            MessageType::MsgRequestPreVoteResponse => return Ok(message.reject),
            MessageType::MsgTimeoutNow => return Ok(false),
            _ => return Ok(true),
        };
        if allows(message.log_term, message.index) {
            return Ok(true);
        }

        // The candidate may be guarded too, and waits for this report.
        let rejection = Message { reject: true, ..self.new_message(response, from) };
        self.send(now, vec![rejection]).map(|()| false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: [BrokerId; 2] = [BrokerId(1), BrokerId(3)];
    const LAGGING: LogPosition = LogPosition { term: 1, index: 5 };
    const INTACT: LogPosition = LogPosition { term: 1, index: 9 };

    fn report(guard: &mut ElectionGuard, now: MonotonicTime, from: BrokerId, end: LogPosition) {
        let mut request = Message { log_term: end.term, index: end.index, ..Message::default() };
        request.set_msg_type(MessageType::MsgRequestPreVote);
        guard.record_report(now, from, &request, 1);
    }

    #[test]
    fn wait_starts_with_the_first_contact_and_is_not_extended_by_the_same_peer() {
        let mut guard = ElectionGuard::default();
        let network_up_at = MonotonicTime::from_ms(60_000);
        for (now, is_allowed) in [(network_up_at, false), (network_up_at + PEER_WAIT_US, true)] {
            report(&mut guard, now, PEERS[1], LAGGING);
            assert_eq!(guard.allows(LAGGING, now, PEER_WAIT_US, &PEERS), is_allowed);
        }
    }

    #[test]
    fn only_the_longest_log_is_supported_once_all_voters_have_reported() {
        let mut guard = ElectionGuard::default();
        let now = MonotonicTime::from_ms(1);
        report(&mut guard, now, PEERS[0], INTACT);
        report(&mut guard, now, PEERS[1], LAGGING);
        assert!(guard.allows(INTACT, now, PEER_WAIT_US, &PEERS));
        assert!(!guard.allows(LAGGING, now, PEER_WAIT_US, &PEERS));
    }
}

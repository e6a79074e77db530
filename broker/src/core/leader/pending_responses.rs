//! Tracks the responses that cannot be sent yet, and what each waits for.
//!
//! * A write waits for its entry, identified by **index and term**. After a leader change, a different entry may be at
//!   the same index.
//! * A rejection or a read also waits, although it has no entry, because this broker may have been deposed without
//!   knowing it. It waits until the speculative state that it was evaluated against is applied, and until leadership is
//!   confirmed by something that started after the request arrived. An entry from the same event-loop iteration is such
//!   a confirmation. Without one, a single ReadIndex round serves the whole iteration (Ongaro 2014, section 6.4).
//!
//! The leader knows an entry's results when it proposes it, so it responds to a write as soon as the entry is
//! committed. A read has to wait until the entry is applied.
//!
//! When this broker loses leadership, it immediately fails every uncommitted request: with an unknown outcome if the
//! request may have been written, and with "not leader" otherwise.

use std::collections::{BTreeMap, VecDeque};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BrokerId, Rejection, Response};
use sequor_wal::{Index, Term};

use crate::core::{RequestOrigin, reads::ReadRequest};

/// A response that has not been sent yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::core) enum PendingResponse {
    /// The response to a request that wrote to the log.
    Write(Response),
    /// The response to a request that wrote nothing.
    NoWrite(Response),
    /// A read, which is served from the applied state once it is released.
    Read(ReadRequest),
}

impl PendingResponse {
    /// Returns the rejection to send instead if the broker loses leadership first.
    fn into_leadership_lost_response(self, leader: Option<BrokerId>) -> Response {
        Response::Rejected(match self {
            Self::Write(_) => Rejection::OutcomeUnknown,
            Self::NoWrite(_) | Self::Read(_) => Rejection::NotLeader { leader },
        })
    }
}

/// All responses that have not been sent yet.
#[derive(Debug, Default)]
pub(in crate::core) struct PendingResponses {
    awaiting_commit: BTreeMap<Index, (Term, Vec<(RequestOrigin, PendingResponse)>)>,
    /// The index up to which the responses of committed entries have been released. Only reads remain in
    /// `awaiting_commit` up to there.
    responded_through_index: Index,
    /// Early acknowledgements, which are sent as soon as the entry is durable on the leader.
    leader_only_acks: BTreeMap<Index, (Term, Vec<(RequestOrigin, Response)>)>,
    read_index_rounds: VecDeque<ReadIndexRound>,
    last_read_index_round: u64,
}

/// The responses of one event-loop iteration that wait for a ReadIndex round.
#[derive(Debug)]
struct ReadIndexRound {
    number: u64,
    /// The log index that must be applied before responding: the index of the speculative state used for evaluation, or
    /// the commit index when the round started, whichever is higher.
    required_applied_index: Index,
    is_confirmed: bool,
    responses: Vec<(RequestOrigin, PendingResponse)>,
}

impl PendingResponses {
    /// Returns whether no response is pending.
    pub(in crate::core) fn is_empty(&self) -> bool {
        self.awaiting_commit.is_empty()
            && self.leader_only_acks.is_empty()
            && self.read_index_rounds.is_empty()
    }

    /// Holds responses until the entry proposed at `index` and `term` is committed.
    pub(in crate::core) fn hold_until_commit(
        &mut self,
        index: Index,
        term: Term,
        responses: Vec<(RequestOrigin, PendingResponse)>,
    ) {
        let clash = self.awaiting_commit.insert(index, (term, responses));
        debug_assert!(clash.is_none(), "two proposals of one leader at index {index}");
    }

    /// Holds early acknowledgements until the entry proposed at `index` and `term` is durable on the leader.
    pub(in crate::core) fn hold_until_fsync(
        &mut self,
        index: Index,
        term: Term,
        responses: Vec<(RequestOrigin, Response)>,
    ) {
        if !responses.is_empty() {
            self.leader_only_acks.insert(index, (term, responses));
        }
    }

    /// Removes and returns the early acknowledgements of all entries up to `durable`. Drops those whose clients already
    /// have the final response.
    pub(in crate::core) fn take_synced_acks(
        &mut self,
        durable: Index,
        term: impl Fn(Index) -> Option<Term>,
    ) -> Vec<(RequestOrigin, Response)> {
        let mut released = Vec::new();
        while let Some(entry) = self.leader_only_acks.first_entry().filter(|entry| *entry.key() <= durable) {
            let (index, (expected, responses)) = entry.remove_entry();
            if index > self.responded_through_index && term(index) == Some(expected) {
                released.extend(responses);
            }
        }
        released
    }

    /// Holds responses until a ReadIndex round confirms leadership. Returns the number of the round to start.
    pub(in crate::core) fn hold_until_read_index(
        &mut self,
        required_applied_index: Index,
        responses: Vec<(RequestOrigin, PendingResponse)>,
    ) -> u64 {
        self.last_read_index_round += 1;
        let number = self.last_read_index_round;
        self.read_index_rounds.push_back(ReadIndexRound {
            number,
            required_applied_index,
            is_confirmed: false,
            responses,
        });
        number
    }

    /// Records that a ReadIndex round has completed: it confirms the leader and the commit index `commit` as of its
    /// start. It also confirms earlier rounds, whose messages may have been lost.
    pub(in crate::core) fn confirm_read_index_round(&mut self, number: u64, commit: Index) {
        let earlier = self.read_index_rounds.iter_mut().take_while(|round| round.number <= number);
        for round in earlier.filter(|round| !round.is_confirmed) {
            round.is_confirmed = true;
            round.required_applied_index = round.required_applied_index.max(commit);
        }
    }

    /// Returns whether a response waits for a ReadIndex round that has not completed.
    pub(in crate::core) fn has_pending_read_index(&self) -> bool {
        self.read_index_rounds.back().is_some_and(|round| !round.is_confirmed)
    }

    /// Removes and returns the responses of all entries up to `commit`. Reads keep waiting until their entry is
    /// applied.
    ///
    /// If an entry of another term was committed at an index, the proposed entry was replaced, and its requests fail as
    /// after a loss of leadership.
    pub(in crate::core) fn take_committed(
        &mut self,
        commit: Index,
        term: impl Fn(Index) -> Option<Term>,
    ) -> ReleasedResponses {
        let mut released = ReleasedResponses::default();
        if commit <= self.responded_through_index {
            return released;
        }

        for (index, (expected, responses)) in
            self.awaiting_commit.range_mut(self.responded_through_index + 1..=commit)
        {
            let is_replaced = term(*index) != Some(*expected);
            inject_bug!(WaiterByIndex, let is_replaced = false);
            if is_replaced {
                released.rejected.extend(leadership_lost_responses(std::mem::take(responses), None));
                continue;
            }
            let (reads, known): (Vec<_>, Vec<_>) =
                responses.drain(..).partition(|(_, pending)| matches!(pending, PendingResponse::Read(_)));
            released.committed.extend(known);
            *responses = reads;
        }

        self.responded_through_index = commit;
        released
    }

    /// Removes and returns the reads that waited for the entry at `index`, which is now applied.
    pub(in crate::core) fn take_applied_reads(
        &mut self,
        index: Index,
    ) -> Vec<(RequestOrigin, PendingResponse)> {
        debug_assert!(index <= self.responded_through_index, "an applied entry is committed");
        self.awaiting_commit.remove(&index).map(|(_, reads)| reads).unwrap_or_default()
    }

    /// Removes and returns the responses whose ReadIndex round is confirmed and whose required index is applied.
    pub(in crate::core) fn take_read_index_responses(
        &mut self,
        applied: Index,
    ) -> Vec<(RequestOrigin, PendingResponse)> {
        let mut released = Vec::new();
        while self
            .read_index_rounds
            .front()
            .is_some_and(|round| round.is_confirmed && round.required_applied_index <= applied)
        {
            released.extend(self.read_index_rounds.pop_front().into_iter().flat_map(|round| round.responses));
        }
        released
    }

    /// Removes all requests that are not known to be committed, because this broker has lost leadership. Returns their
    /// rejections.
    pub(in crate::core) fn fail_uncommitted(
        &mut self,
        commit: Index,
        leader: Option<BrokerId>,
    ) -> Vec<(RequestOrigin, Response)> {
        self.leader_only_acks.clear();
        let first_lost = commit + 1;
        inject_bug!(WaiterByIndex, let first_lost = Index::MAX);
        let above = self.awaiting_commit.split_off(&first_lost);
        let entries = above.into_values().flat_map(|(_, responses)| responses);
        let proofs =
            std::mem::take(&mut self.read_index_rounds).into_iter().flat_map(|round| round.responses);
        leadership_lost_responses(entries.chain(proofs).collect(), leader).collect()
    }

    /// Asserts that no response waits for an applied entry, and that the ReadIndex rounds are confirmed in order.
    pub(in crate::core) fn check_invariants(&self, applied_index: Index) {
        assert!(
            self.awaiting_commit.keys().all(|index| *index > applied_index),
            "applied entries have no waiters"
        );
        let is_ordered = |a: &&ReadIndexRound, b: &&ReadIndexRound| {
            a.number < b.number && (a.is_confirmed || !b.is_confirmed)
        };
        assert!(self.read_index_rounds.iter().is_sorted_by(is_ordered), "the ReadIndex rounds are in order");
    }
}

/// The responses that can be sent because their entries are now committed.
#[derive(Debug, Default)]
pub(in crate::core) struct ReleasedResponses {
    /// The responses to send.
    pub committed: Vec<(RequestOrigin, PendingResponse)>,
    /// The rejections for requests whose entries were replaced.
    pub rejected: Vec<(RequestOrigin, Response)>,
}

fn leadership_lost_responses(
    responses: Vec<(RequestOrigin, PendingResponse)>,
    leader: Option<BrokerId>,
) -> impl Iterator<Item = (RequestOrigin, Response)> {
    responses
        .into_iter()
        .map(move |(caller, pending)| (caller, pending.into_leadership_lost_response(leader)))
}

//! Sends responses to clients as soon as it is safe to do so.
//!
//! `pending_responses.rs` tracks which event each response waits for. This module detects those events and sends the
//! responses.

use sequor_protocol::{self as wire, Response};

use super::{leader_state::LeaderState, pending_responses::PendingResponse};
use crate::core::{BrokerCore, OutgoingResponse, RequestOrigin, time::MonotonicTime};

impl BrokerCore {
    /// Updates the leader state if this broker has gained or lost leadership.
    pub(in crate::core) fn update_leadership(&mut self, now: MonotonicTime) {
        self.reject_reads_on_leader_change();
        let leader_term = self.replica.is_leader().then(|| self.replica.term());
        if leader_term == self.leader_state.as_ref().map(|leader| leader.term) {
            return;
        }
        self.replica.clock_mut().set_leader(leader_term.is_some(), now);
        if self.leader_state.take().is_some() {
            self.send_committed_responses();
            self.fail_pending_requests();
        }
        if let Some(term) = leader_term {
            self.leader_state = Some(LeaderState::new(term));
            self.counters.elections_won += 1;
            self.replica.on_elected(now);
        }
    }

    /// Responds to the requests whose entries are committed, even if they are not applied yet. Raft yields an entry for
    /// applying only once it is durable locally, and a quorum of followers may be faster.
    pub(in crate::core) fn send_committed_responses(&mut self) {
        let released = self
            .pending_responses
            .take_committed(self.replica.commit_index(), |index| self.replica.term_of(index));
        self.dispatch(released.committed);
        for (caller, response) in released.rejected {
            self.reply(caller, response);
        }
    }

    /// Sends the early acknowledgements for the entries that are now durable on this leader.
    pub(in crate::core) fn send_early_acks(&mut self) {
        if self.replica.is_leader() {
            let durable = self.replica.log().durable();
            for (caller, response) in
                self.pending_responses.take_synced(durable, |index| self.replica.term_of(index))
            {
                self.reply(caller, response);
            }
        }
    }

    pub(in crate::core) fn dispatch(
        &mut self,
        released: impl IntoIterator<Item = (RequestOrigin, PendingResponse)>,
    ) {
        for (caller, pending) in released {
            match pending {
                PendingResponse::Write(response) | PendingResponse::NoWrite(response) => {
                    self.reply(caller, response);
                }
                PendingResponse::Read(read) => self.reads.enqueue(caller, read),
            }
        }
    }

    /// Fails all pending requests that are not known to be committed, because the leader has changed.
    pub(in crate::core) fn fail_pending_requests(&mut self) {
        for (caller, response) in
            self.pending_responses.fail_uncommitted(self.replica.commit_index(), self.leader())
        {
            self.reply(caller, response);
        }
    }

    pub(in crate::core) fn reply(&mut self, caller: RequestOrigin, response: Response) {
        if let Response::Append(wire::AppendResponse { duplicate: true, .. }) = response {
            self.counters.duplicates += 1;
        }
        if let Response::Rejected(
            wire::Rejection::FencingTokenRequired { .. } | wire::Rejection::Fenced { .. },
        ) = response
        {
            self.request_counters.fenced += 1;
        }
        self.responses.push_back(OutgoingResponse { caller, response });
    }
}

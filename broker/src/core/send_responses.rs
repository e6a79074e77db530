//! Sends responses to clients as soon as it is safe to do so.
//!
//! `leader/pending_responses.rs` tracks which event each response waits for. This module detects those events and sends
//! the responses.

use super::{BrokerCore, RequestOrigin, leader::pending_responses::PendingResponse};

impl BrokerCore {
    /// Responds to the requests whose entries are committed, even if they are not applied yet. Raft yields an entry for
    /// applying only once it is durable locally, and a quorum of followers may be faster.
    pub(super) fn send_committed_responses(&mut self) {
        let released = self
            .pending_responses
            .take_committed(self.replica.commit_index(), |index| self.replica.term_of(index));
        self.dispatch_responses(released.committed);
        for (caller, response) in released.rejected {
            self.responses.push(caller, response);
        }
    }

    /// Sends the early acknowledgements for the entries that are now durable on this leader.
    pub(super) fn send_leader_only_acks(&mut self) {
        if self.replica.is_leader() {
            let durable = self.replica.log().durable_index();
            for (caller, response) in
                self.pending_responses.take_synced_acks(durable, |index| self.replica.term_of(index))
            {
                self.responses.push(caller, response);
            }
        }
    }

    pub(super) fn dispatch_responses(
        &mut self,
        released: impl IntoIterator<Item = (RequestOrigin, PendingResponse)>,
    ) {
        for (caller, pending) in released {
            match pending {
                PendingResponse::Write(response) | PendingResponse::NoWrite(response) => {
                    self.responses.push(caller, response);
                }
                PendingResponse::Read(read) => self.read_service.enqueue(caller, read),
            }
        }
    }

    /// Fails all pending requests that are not known to be committed, because the leader has changed.
    pub(super) fn fail_pending_requests(&mut self) {
        for (caller, response) in
            self.pending_responses.fail_uncommitted(self.replica.commit_index(), self.leader())
        {
            self.responses.push(caller, response);
        }
    }
}

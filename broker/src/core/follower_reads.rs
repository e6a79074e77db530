//! Reads that a follower serves (Ongaro 2014, section 6.4).
//!
//! | [`ReadConsistency`] | what the follower does |
//! |---|---|
//! | `Leader` | rejects the read |
//! | `Any` | gets the commit index from the leader (ReadIndex), and applies the log up to it first |
//! | `Stale` | responds immediately if it has applied all that the client has seen; otherwise as for `Any` |
//!
//! All reads of one event-loop iteration share one ReadIndex request. If the request or its response is lost, the next
//! round serves these reads too. When the leader changes, the follower rejects the pending reads, and their clients
//! retry.
//!
//! A subscription or watch always starts like a read with `Any`, so it sees every earlier write and ACL change. The
//! follower then delivers what it applies, until the leader changes or it falls behind
//! (`replica/follower_subscriptions.rs`).

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{ReadConsistency, Rejection, RequestMetadata, Response};

use super::{
    BrokerCore,
    leader::{pending_responses::PendingResponse, request_queue::DecodedRequest},
    reads::ReadRequest,
    time::MonotonicTime,
};

/// How long a follower waits for a ReadIndex response before it retries, in microseconds, in addition to
/// [`READ_INDEX_ROUND_TRIPS`].
const READ_INDEX_RETRY_US: u64 = 30_000;
/// Number of round trips that a follower's ReadIndex request takes: one to the leader, and one from there to a quorum.
const READ_INDEX_ROUND_TRIPS: u64 = 2;

impl BrokerCore {
    /// Handles the queued requests on a broker that is not the leader.
    pub(super) fn serve_as_follower(&mut self, now: MonotonicTime) {
        let leader = self.leader();
        let leadership = self.replica.leader_and_term();
        let mut reads = Vec::new();
        self.request_queue.resume_all();

        while let Some(request) = self.request_queue.pop() {
            match request.request {
                DecodedRequest::Read(read)
                    if request.read_consistency != ReadConsistency::Leader
                        && read.can_serve_on_follower()
                        && leadership.is_some()
                        && (!read.is_subscription() || self.replica.can_serve_subscriptions()) =>
                {
                    if read.is_subscription() {
                        self.replica.record_subscriber_activity();
                    }
                    reads.push((request.caller, PendingResponse::Read(read)));
                }
                _ => self.responses.push(request.caller, Response::Rejected(Rejection::NotLeader { leader })),
            }
        }

        let is_due = self.pending_responses.has_pending_read_index()
            && self.pending_read_index.is_none_or(|(_, retry_at)| now >= retry_at);
        if let Some(leadership) = leadership.filter(|_| is_due || !reads.is_empty()) {
            let expected_us = READ_INDEX_ROUND_TRIPS * self.replica.round_trip_us(leadership.leader);
            self.pending_read_index = Some((leadership, now + expected_us + READ_INDEX_RETRY_US));
            let round = self.pending_responses.hold_until_read_index(0, reads);
            inject_bug!(
                FollowerSkipsReadIndex,
                return self.pending_responses.confirm_read_index_round(round, 0)
            );
            self.replica.request_read_index(round);
        }
    }

    /// Rejects the reads that wait for a ReadIndex response from a former leader.
    pub(super) fn reject_reads_on_leader_change(&mut self) {
        if self
            .pending_read_index
            .take_if(|(leadership, _)| Some(*leadership) != self.replica.leader_and_term())
            .is_some()
        {
            self.fail_pending_requests();
        }
    }

    /// Ends all subscriptions and watches if the leader has changed, or if this follower has fallen behind. Their
    /// clients then choose a broker again.
    pub(super) fn end_stale_subscriptions(&mut self) {
        let leadership = self.replica.leader_and_term();
        let has_changed = std::mem::replace(&mut self.leader_at_subscribe, leadership) != leadership;
        if self.read_service.subscriber_count() == 0 {
            return;
        }

        if has_changed || !self.replica.can_serve_subscriptions() {
            self.read_service.start_reader_eviction();
        } else {
            self.replica.record_subscriber_activity();
        }
    }

    /// Returns whether this broker can serve a read from its current state without a ReadIndex round. The client must
    /// accept stale reads, and this broker must have applied everything that the client has seen and everything that
    /// was known to be committed at startup.
    pub(super) fn can_serve_stale_read(&self, context: &RequestMetadata, read: &ReadRequest) -> bool {
        let seen = context.seen.unwrap_or_default();
        context.reads == ReadConsistency::Stale
            && read.can_serve_on_follower()
            && !read.is_subscription()
            && !self.replica.is_quarantined()
            && self.state.machine().end_offset() >= seen.end
            && self.state.machine().kv().revision() >= seen.revision
            && self.state.applied_index() >= self.replica.commit_at_startup()
    }
}

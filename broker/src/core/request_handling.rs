//! Validates and queues client requests, and passes the queue to the leader or serves it as a follower.

use sequor_protocol::{Acks, GetStatusResponse, Rejection, Request, RequestMetadata, Response};
use sequor_state::{catch_panic, cluster::authorization::bind_session_to_principal};

use super::{
    BrokerCore, RequestOrigin, StreamId,
    leader::{
        Leader, LeaderContext,
        request_queue::{DecodedRequest, QueuedRequest},
    },
    reads::DiskReadRetries,
    state_comparison::StateComparison,
    time::MonotonicTime,
};

impl BrokerCore {
    /// Validates a client's request and queues it for the next event-loop iteration. Malformed requests are rejected
    /// immediately. Status requests, and stale reads that this broker's state can serve, bypass the queue.
    pub fn handle_request(
        &mut self,
        now: MonotonicTime,
        caller: RequestOrigin,
        context: &RequestMetadata,
        request: Request,
    ) {
        let request = bind_session_to_principal(self.clients.principal(caller.client), request);
        if matches!(request, Request::GetStatus(_)) {
            let report = GetStatusResponse {
                status: self.status(),
                hashes: self.state.recent_state_hashes().to_vec(),
                health: self.health_for(self.clients.principal(caller.client)),
                activity: self.activity_stats(now),
                feature_levels: self.feature_levels(),
                diverged_followers: self.diverged_followers(),
            };
            return self.responses.push(caller, Response::GetStatus(Box::new(report)));
        }

        if request.is_write() {
            self.request_counters.writes += 1;
        } else {
            self.request_counters.reads += 1;
        }

        let deadline = now + u64::from(context.timeout_ms) * 1000;
        let wants_leader_only_ack =
            matches!(&request, Request::Append(append) if append.acks == Acks::Leader);
        let type_name = request.name();
        let queued = context
            .check()
            .and_then(|()| self.check_client_not_ahead(context))
            .and_then(|()| {
                let decoded =
                    catch_panic::catch(|| request.check().and_then(|()| DecodedRequest::decode(request)));
                decoded.map_err(|panic| self.panics.record_request_panic(type_name, panic))?
            })
            .and_then(|decoded| match decoded {
                DecodedRequest::Read(read) if self.can_serve_stale_read(context, &read) => {
                    self.read_service.enqueue(caller, read);
                    Ok(())
                }
                decoded => {
                    let queued_request = QueuedRequest {
                        caller,
                        deadline,
                        read_consistency: context.reads,
                        fencing_tokens: context.tokens.clone(),
                        disk_read_retries: DiskReadRetries::default(),
                        wants_leader_only_ack,
                        type_name,
                        request: decoded,
                    };
                    self.request_queue.push(queued_request, self.free_commit_window_bytes())
                }
            });
        if let Err(rejection) = queued {
            self.responses.push(caller, Response::Rejected(rejection));
        }
    }

    /// Rejects a client that has seen a different timeline, or a later end offset than the leader's speculative state
    /// has. That state includes every committed entry, unless the leader was deposed and does not know it yet.
    fn check_client_not_ahead(&self, context: &RequestMetadata) -> Result<(), Rejection> {
        let timeline = self.settings.timeline;
        let speculative = self.leader.as_ref().and_then(|leader| leader.proposer().speculative_machine());
        match (context.seen, speculative) {
            (Some(seen), _) if seen.timeline != timeline => {
                Err(Rejection::TimelineMismatch { expected: seen.timeline, found: timeline })
            }
            (Some(seen), Some(machine)) if seen.end > machine.end_offset() => Err(Rejection::ReplicaBehind),
            _ => Ok(()),
        }
    }

    /// Returns the free bytes of the commit window. A follower has no window, because it proposes nothing.
    fn free_commit_window_bytes(&self) -> usize {
        self.leader.as_ref().map_or(usize::MAX, |leader| leader.proposer().free_commit_window_bytes())
    }

    /// Handles the queued requests according to this broker's role.
    pub(super) fn process_queued_requests(
        &mut self,
        now: MonotonicTime,
        has_capacity: &dyn Fn(StreamId) -> bool,
    ) {
        self.update_leadership(now);
        let Some(leader) = &mut self.leader else { return self.serve_as_follower(now) };

        let mut context = LeaderContext {
            now,
            operation_start_callback: self.operation_start_callback.as_deref(),
            settings: &self.settings,
            state: &self.state,
            state_comparison: &self.state_comparison,
            clients: &self.clients,
            log_pins: &self.log_pins,
            checkpoint_size: self.checkpoint_size.as_ref(),
            outgoing_snapshots: &self.outgoing_snapshots,
            pending_addresses: &self.pending_addresses,
            work_budget: &self.work_budget,
            injected_panics: &self.injected_panics,
            replica: &mut self.replica,
            request_queue: &mut self.request_queue,
            pending_responses: &mut self.pending_responses,
            responses: &mut self.responses,
            read_service: &mut self.read_service,
            retention: &mut self.retention,
            topic_trimmer: &mut self.topic_trimmer,
            counters: &mut self.counters,
            panics: &mut self.panics,
            halt: &mut self.halt,
        };
        leader.admit_queued_requests(&mut context, has_capacity);
    }

    /// Creates or drops the [`Leader`] if this broker has gained or lost leadership.
    pub(super) fn update_leadership(&mut self, now: MonotonicTime) {
        self.reject_reads_on_leader_change();
        let leader_term = self.replica.is_leader().then(|| self.replica.term());
        if leader_term == self.leader.as_ref().map(|leader| leader.proposer().term()) {
            return;
        }

        self.replica.clock_mut().set_leader(leader_term.is_some(), now);
        if self.leader.take().is_some() {
            self.state_comparison = StateComparison::default();
            self.send_committed_responses();
            self.fail_pending_requests();
        }
        if let Some(term) = leader_term {
            self.leader = Some(Leader::new(term));
            self.counters.elections_won += 1;
            self.replica.on_elected(now);
        }
    }
}

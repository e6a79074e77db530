//! Admission: the leader turns queued requests into log entries (group commit).
//!
//! In each event-loop iteration, the leader evaluates all queued requests in order against a *draft*, which is a copy
//! of its speculative state (`proposer.rs`). All their writes become **one** entry, or several if one would be too
//! large. The draft replaces the speculative state only if Raft accepts the entry at the expected index and term.
//! Otherwise the draft is dropped, and nothing has changed. Drafts are cheap, because copying the state is O(1).
//!
//! If the followers cannot keep up, requests wait in the queue until the commit window has room (`commit_window.rs`).
//!
//! If an operation panics, the leader rebuilds the draft without it (`Proposer::catch_and_roll_back`). That request
//! fails with an internal error, and the other requests in the draft keep their results.
//!
//! A leader that steps down drops its speculative state (`BrokerCore::update_leadership`). A new leader
//! evaluates nothing until it has applied an entry of its own term, and thus all earlier entries
//! (`Replica::can_evaluate_requests`).

use sequor_protocol::{LimitedResourceKind, MemberChange, ProducerId, Rejection, Response};
use sequor_state::{
    catch_panic::CaughtPanic,
    keys::kv::KvView,
    ops::{EvaluationResult, Operation},
};
use sequor_wal::{Index, Term};

use super::{
    LeaderContext,
    evaluation::{AdmissionResult, add_to_draft, evaluate},
    leader_initiated_operations::InternalProposer,
    membership::check_membership_change,
    next_entry_builder::EntryDraft,
    pending_responses::PendingResponse,
    proposer::Proposer,
    request_queue::{DecodedRequest, QueuedRequest},
    retry_after_panic::PanicBackoffs,
};
use crate::core::{
    HaltReason, StreamId, applied_state::indexed_state_machine::AppliedState, reads::DiskReadWaiter,
};

/// The leader of one term. A broker has this value only while it is the leader.
#[derive(Debug)]
pub(in crate::core) struct Leader {
    proposer: Proposer,
    backoffs: PanicBackoffs,
    /// Whether a request was rejected because too many bulk deletions are pending. The leader then proposes no-op
    /// entries until they have finished.
    must_finish_bulk_deletions: bool,
}

impl Leader {
    pub(in crate::core) fn new(term: Term) -> Self {
        Self {
            proposer: Proposer::new(term),
            backoffs: PanicBackoffs::default(),
            must_finish_bulk_deletions: false,
        }
    }

    pub(in crate::core) fn proposer(&self) -> &Proposer {
        &self.proposer
    }

    /// See [`Proposer::take_speculative_kv`].
    pub(in crate::core) fn take_speculative_kv(&mut self, index: Index) -> Option<KvView> {
        self.proposer.take_speculative_kv(index)
    }

    /// See [`Proposer::reconcile_speculative_state`].
    pub(in crate::core) fn reconcile_speculative_state(&mut self, applied: &AppliedState) {
        self.proposer.reconcile_speculative_state(applied);
    }

    /// Evaluates the queued requests, and proposes their writes and the internal operations that are due.
    pub(in crate::core) fn admit_queued_requests(
        &mut self,
        context: &mut LeaderContext<'_>,
        has_capacity: &dyn Fn(StreamId) -> bool,
    ) {
        self.proposer.observe_commits(context);
        if self.proposer.speculative_machine().is_none()
            && context.replica.is_disk_stalled()
            && let Some(rejection) = context.replica.disk_full_rejection()
        {
            // The disk space reserve is exhausted, so this leader cannot even write the first entry of its term. The
            // disk may stay full for a long time, so reject the requests instead of queueing them.
            context.queue.release_throttled(usize::MAX);
            while let Some(queued_request) = context.queue.pop() {
                context.responses.push(queued_request.caller, Response::Rejected(rejection.clone()));
            }
        }

        context.queue.resume_unblocked(has_capacity);
        context.queue.release_throttled(self.proposer.window_bytes());
        while context.queue.next_entry_bytes().is_some()
            && context.replica.may_propose()
            && !context.budget.is_exhausted()
        {
            let Some(mut draft) = self.proposer.new_draft(context) else { return };
            self.fill_draft(context, &mut draft, has_capacity);
            self.proposer.propose_draft(context, draft, &mut self.backoffs);
            context.queue.release_throttled(self.proposer.window_bytes());
        }

        let mut internal = InternalProposer {
            proposer: &mut self.proposer,
            backoffs: &mut self.backoffs,
            must_finish_bulk_deletions: &mut self.must_finish_bulk_deletions,
        };
        if context.queue.next_entry_bytes().is_none() && context.replica.may_propose() {
            internal.propose_when_idle(context);
        }
        internal.propose_maintenance(context);
    }

    /// Evaluates as many queued requests as the size limit and CPU budget of one entry allow.
    fn fill_draft(
        &mut self,
        context: &mut LeaderContext<'_>,
        draft: &mut EntryDraft,
        has_capacity: &dyn Fn(StreamId) -> bool,
    ) {
        let bytes_max = context.entry_bytes_max();
        while let Some(bytes) = context.queue.next_entry_bytes().filter(|_| !context.budget.is_exhausted()) {
            let is_membership_change = context.queue.next_is_membership_change();
            let is_full = is_membership_change || draft.bytes + bytes > bytes_max;
            if is_full && !draft.effects.is_empty() {
                break;
            }

            let Some(queued_request) = context.queue.pop() else { break };
            if queued_request.deadline < context.now {
                let log_time_ms = context.log_time_ms();
                context.responses.push(
                    queued_request.caller,
                    Response::Rejected(Rejection::DeadlinePassed { log_time_ms }),
                );
                continue;
            }
            if let Some(producer) = context.queue.parked_producer(&queued_request.request) {
                context.queue.park(producer, queued_request);
                continue;
            }
            if let DecodedRequest::Write(Operation::Txn(transaction)) = &queued_request.request
                && !has_capacity(queued_request.caller.stream)
            {
                context.queue.park_until_capacity(transaction.ordering_id(), queued_request);
                continue;
            }

            if let Some(callback) = context.operation_callback {
                callback.on_operation_start(queued_request.type_name);
            }
            match queued_request.request {
                DecodedRequest::Read(read) => {
                    draft.responses.push((queued_request.caller, PendingResponse::Read(read)));
                }
                DecodedRequest::Write(_) => {
                    let QueuedRequest { caller, type_name, .. } = queued_request;
                    if let Err(panic) = self.admit_write(context, draft, queued_request) {
                        let rejection = context.panics.record_request_panic(type_name, panic);
                        draft
                            .responses
                            .push((caller, PendingResponse::NoWrite(Response::Rejected(rejection))));
                    }
                }
            }
            if is_membership_change && !draft.effects.is_empty() {
                break;
            }
        }
    }

    /// Evaluates a write request, and adds its effects and response to the draft. Parks the request if it needs a value
    /// that is not in memory. After a panic, the request has no effect and no response.
    fn admit_write(
        &mut self,
        context: &mut LeaderContext<'_>,
        draft: &mut EntryDraft,
        mut queued_request: QueuedRequest,
    ) -> Result<(), CaughtPanic> {
        if let DecodedRequest::Write(Operation::KeepAlive(renewal)) = &mut queued_request.request {
            // Do not renew an expired lease whose removal panicked. Replace its ID with 0, which no session has, so
            // that the response reports it as expired.
            let expired = renewal
                .sessions
                .iter_mut()
                .filter(|id| self.backoffs.is_expiry_failing(**id, &draft.machine));
            expired.for_each(|id| *id = ProducerId(0));
        }

        let QueuedRequest {
            caller,
            retries,
            wants_early_ack,
            type_name,
            request: DecodedRequest::Write(operation),
            fencing_tokens,
            ..
        } = &queued_request
        else {
            return Ok(());
        };
        let caller = *caller;
        let evaluation = match self.proposer.catch_and_roll_back(context, draft, |context, draft| {
            evaluate(context, draft, &queued_request, operation)
        })? {
            AdmissionResult::Evaluated(evaluation) => evaluation,
            AdmissionResult::Immediate(response) => {
                context.responses.push(caller, response);
                return Ok(());
            }
            AdmissionResult::NeedsDiskRead(producer, fetches) => {
                context
                    .queue
                    .park(producer, QueuedRequest { retries: retries.incremented(), ..queued_request });
                context.reads.wait_for_disk(DiskReadWaiter::Producer(producer), fetches);
                return Ok(());
            }
            AdmissionResult::Unreadable(error) => {
                context.halt(HaltReason::Log(error));
                return Ok(());
            }
        };

        if let Operation::ChangeMember(change_request) = operation
            && (matches!(evaluation, EvaluationResult::Write(_))
                || change_request.change == MemberChange::TransferLeadership)
            && !matches!(evaluation, EvaluationResult::Reject(_))
            && let Some(rejection) = check_membership_change(context, &draft.machine, change_request)
        {
            context.responses.push(caller, Response::Rejected(rejection));
            return Ok(());
        }
        if let EvaluationResult::Reject(Rejection::TooMany {
            of: LimitedResourceKind::BulkDeletions, ..
        }) = evaluation
        {
            self.must_finish_bulk_deletions = true;
        }

        let pending = self.proposer.catch_and_roll_back(context, draft, |context, draft| {
            let principal = context.clients.principal(caller.client);
            let pending = add_to_draft(context, &self.backoffs, draft, principal, fencing_tokens, evaluation);
            context.injected_panics.panic_if_scheduled(type_name);
            pending
        })?;
        if *wants_early_ack && let PendingResponse::Write(Response::Append(appended)) = &pending {
            draft.early_acks.push((caller, Response::Accepted(appended.clone())));
        }
        if let Operation::KeepAlive(renewal) = operation
            && let PendingResponse::Write(Response::KeepAlive(_))
            | PendingResponse::NoWrite(Response::KeepAlive(_)) = pending
        {
            draft.renewed_sessions.extend(&renewal.sessions);
        }
        draft.responses.push((caller, pending));
        Ok(())
    }
}

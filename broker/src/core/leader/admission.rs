//! Admission: the leader turns queued requests into log entries (group commit).
//!
//! In each event-loop iteration, the leader evaluates all queued requests in order against a *draft*, which is a copy
//! of its speculative state (`proposer.rs`). All their writes become **one** entry, or several if one would be too
//! large. The draft replaces the speculative state only if Raft accepts the entry at the expected index and term.
//! Otherwise the draft is dropped, and nothing has changed. Drafts are cheap, because copying the state is O(1).
//!
//! If the followers cannot keep up, requests wait in the queue until the commit window has room (`commit_window.rs`).
//!
//! If an operation panics, the leader rebuilds the draft without it (`Proposer::run_with_rollback_on_panic`). That
//! request fails with an internal error, and the other requests in the draft keep their results.
//!
//! A leader that steps down drops its speculative state (`BrokerCore::update_leadership`). A new leader
//! evaluates nothing until it has applied an entry of its own term, and thus all earlier entries
//! (`Replica::can_evaluate_requests`).

use sequor_protocol::{MemberChange, ProducerId, Rejection, Response, limits::DECOMPRESSED_BYTES_MAX};
use sequor_state::{
    catch_panic::CaughtPanic,
    keys::kv::KvView,
    ops::{EvaluationResult, Operation},
};
use sequor_wal::{Index, Term};

use super::{
    LeaderContext,
    evaluation::{AdmissionResult, add_to_draft, check_fences, check_limits, evaluate},
    failed_transactions::FailedTransactionSweep,
    leader_initiated_operations::InternalProposer,
    membership::{check_feature_level, check_membership_change},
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
    panic_backoffs: PanicBackoffs,
    /// Whether a request was rejected while bulk deletions are pending, which count towards limits and quotas. The
    /// leader then proposes no-op entries until they have finished.
    must_finish_bulk_deletions: bool,
    failed_transactions: FailedTransactionSweep,
}

impl Leader {
    pub(in crate::core) fn new(term: Term) -> Self {
        Self {
            proposer: Proposer::new(term),
            panic_backoffs: PanicBackoffs::default(),
            must_finish_bulk_deletions: false,
            failed_transactions: FailedTransactionSweep::default(),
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
            context.request_queue.release_throttled(usize::MAX);
            while let Some(queued_request) = context.request_queue.pop() {
                context.responses.push(queued_request.caller, Response::Rejected(rejection.clone()));
            }
        }

        self.internal_proposer().propose_pause_after_lost_commits(context);
        context.request_queue.resume_unblocked_producers(has_capacity);
        context.request_queue.release_throttled(self.proposer.free_commit_window_bytes());
        while context.request_queue.has_ready_request()
            && context.replica.has_proposal_capacity()
            && !context.work_budget.is_exhausted()
        {
            let Some(mut draft) = self.proposer.new_draft(context) else { return };
            self.evaluate_requests_into_draft(context, &mut draft, has_capacity);
            self.proposer.propose_draft(context, draft, &mut self.panic_backoffs);
            context.request_queue.release_throttled(self.proposer.free_commit_window_bytes());
        }

        let mut internal = self.internal_proposer();
        if !context.request_queue.has_ready_request() && context.replica.has_proposal_capacity() {
            internal.propose_due_operations(context);
        }
        internal.propose_pending_addresses(context);
        internal.propose_trims_and_relocations(context);
    }

    fn internal_proposer(&mut self) -> InternalProposer<'_> {
        InternalProposer {
            proposer: &mut self.proposer,
            panic_backoffs: &mut self.panic_backoffs,
            must_finish_bulk_deletions: &mut self.must_finish_bulk_deletions,
            failed_transactions: &mut self.failed_transactions,
        }
    }

    /// Evaluates as many queued requests as the size limit and CPU budget of one entry allow.
    fn evaluate_requests_into_draft(
        &mut self,
        context: &mut LeaderContext<'_>,
        draft: &mut EntryDraft,
        has_capacity: &dyn Fn(StreamId) -> bool,
    ) {
        let bytes_max = context.entry_bytes_max();
        while let Some(bytes) = context
            .request_queue
            .next_request_bytes_max(&draft.state_machine)
            .filter(|_| !context.work_budget.is_exhausted())
        {
            let is_membership_change = context.request_queue.next_is_membership_change();
            let is_full = is_membership_change
                || draft.bytes + bytes > bytes_max
                || draft.decompressed_bytes >= DECOMPRESSED_BYTES_MAX / 2;
            if is_full && !draft.effects.is_empty() {
                break;
            }

            let Some(queued_request) = context.request_queue.pop() else { break };
            if queued_request.deadline < context.now {
                let log_time_ms = context.log_time_ms();
                context.responses.push(
                    queued_request.caller,
                    Response::Rejected(Rejection::DeadlinePassed { log_time_ms }),
                );
                continue;
            }
            if let Some(producer) = context.request_queue.parked_producer(&queued_request.request) {
                context.request_queue.park(producer, queued_request);
                continue;
            }
            if let DecodedRequest::Write(Operation::Txn(transaction)) = &queued_request.request
                && !has_capacity(queued_request.caller.stream)
            {
                context.request_queue.park_until_capacity(transaction.ordering_id(), queued_request);
                continue;
            }

            if let Some(callback) = context.operation_start_callback {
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
                .filter(|id| self.panic_backoffs.has_lease_expiry_panicked(**id, &draft.state_machine));
            expired.for_each(|id| *id = ProducerId(0));
        }

        let QueuedRequest {
            caller,
            disk_read_retries,
            wants_leader_only_ack,
            type_name,
            request: DecodedRequest::Write(operation),
            fencing_tokens,
            ..
        } = &queued_request
        else {
            return Ok(());
        };
        let caller = *caller;
        let evaluation =
            match self.proposer.run_with_rollback_on_panic(context, draft, |context, draft| {
                evaluate(context, draft, &queued_request, operation)
            })? {
                AdmissionResult::Evaluated(evaluation) => evaluation,
                AdmissionResult::Immediate(response) => {
                    context.responses.push(caller, response);
                    return Ok(());
                }
                AdmissionResult::NeedsDiskRead(producer, fetches) => {
                    context.request_queue.park(
                        producer,
                        QueuedRequest {
                            disk_read_retries: disk_read_retries.incremented(),
                            ..queued_request
                        },
                    );
                    context.read_service.wait_for_disk(DiskReadWaiter::Producer(producer), fetches);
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
            && let Some(rejection) = check_membership_change(context, &draft.state_machine, change_request)
        {
            context.responses.push(caller, Response::Rejected(rejection));
            return Ok(());
        }
        if let (Operation::RaiseFeatureLevel(raise), EvaluationResult::Write(_)) = (operation, &evaluation)
            && let Some(rejection) = check_feature_level(context, &draft.state_machine, raise.level)
        {
            context.responses.push(caller, Response::Rejected(rejection));
            return Ok(());
        }

        let pending = self.proposer.run_with_rollback_on_panic(context, draft, |context, draft| {
            let principal = context.clients.principal(caller.client);
            let state = &draft.state_machine;
            let effects = evaluation.effects();
            let checked = state
                .check_managed_changes(principal, effects)
                .and_then(|()| state.check_stored_values(principal, effects))
                .and_then(|()| check_fences(state, &self.panic_backoffs, principal, fencing_tokens, effects))
                .and_then(|()| check_limits(context, state, principal, &evaluation));
            let pending = add_to_draft(context, draft, principal, evaluation, checked);
            context.injected_panics.panic_if_scheduled(type_name);
            pending
        })?;
        self.must_finish_bulk_deletions |= matches!(pending, PendingResponse::NoWrite(Response::Rejected(_)));
        if *wants_leader_only_ack && let PendingResponse::Write(Response::Append(appended)) = &pending {
            draft.leader_only_acks.push((caller, Response::Accepted(appended.clone())));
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

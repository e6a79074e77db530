//! Admission: the leader turns queued requests into log entries (group commit).
//!
//! In each event-loop iteration, the leader evaluates all queued requests in order against a *draft*, which is a copy
//! of its speculative state (`leader_state.rs`). All their writes become **one** entry, or several if one would be too
//! large. The draft replaces the speculative state only if Raft accepts the entry at the expected index and term.
//! Otherwise the draft is dropped, and nothing has changed. Drafts are cheap, because copying the state is O(1).
//!
//! If the followers cannot keep up, requests wait in the queue until the commit window has room (`commit_window.rs`).
//!
//! If an operation panics, the leader rebuilds the draft without it (`BrokerCore::catch_and_roll_back`). That request
//! fails with an internal error, and the other requests in the draft keep their results.
//!
//! A leader that steps down drops its speculative state (`update_leadership` in `send_responses.rs`). A new leader
//! evaluates nothing until it has applied an entry of its own term, and thus all earlier entries
//! (`Replica::can_evaluate`).

use std::collections::VecDeque;

use sequor_protocol::{
    Acks, GetStatusResponse, LimitedResourceKind, MemberChange, ProducerId, ProtocolFeature, Rejection,
    Request, RequestMetadata, Response, Token, limits::ENTRY_BYTES_MAX,
};
use sequor_state::{
    catch_panic::{self, CaughtPanic},
    cluster::authorization::{Principal, bind_to_principal},
    cpu_cost::CostMeter,
    entry_effects::{self, EntryDataHeader},
    ops::{EntryEffect, EvaluationResult, Operation, is_final},
    state_machine::StateMachine,
};
use sequor_wal::{PrefetchTask, ReadError};

use super::{
    leader_state::{LeaderState, SpeculativeState},
    next_entry_builder::EntryDraft,
    pending_responses::PendingResponse,
    request_queue::{DecodedRequest, QueuedRequest},
    retry_after_panic::InternalOperation,
};
use crate::core::{
    BrokerCore, HaltReason, RequestOrigin, StreamId, WORK_PER_ITERATION_MAX, WORK_PER_WRITE,
    reads::{DiskReadRetries, DiskReadWaiter, ReadRequest},
    time::MonotonicTime,
};

/// The result of checking and evaluating a request, before it is added to the entry that the leader is building.
enum AdmissionResult {
    /// A response that can be sent at once, without first confirming leadership.
    Immediate(Response),
    /// The request needs values that are only on disk.
    NeedsDiskRead(ProducerId, Vec<PrefetchTask>),
    Unreadable(ReadError),
    Evaluated(EvaluationResult),
}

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
        let request = bind_to_principal(self.clients.principal(caller.client), request);
        if matches!(request, Request::GetStatus(_)) {
            let (status, hashes, health) = (self.status(), self.state.hashes().to_vec(), self.health());
            let report = GetStatusResponse { status, hashes, health, activity: self.activity(now) };
            return self.reply(caller, Response::GetStatus(Box::new(report)));
        }
        *if request.is_write() {
            &mut self.request_counters.writes
        } else {
            &mut self.request_counters.reads
        } += 1;
        let deadline = now + u64::from(context.timeout_ms) * 1000;
        let early_ack = matches!(&request, Request::Append(append) if append.acks == Acks::Leader);
        let name = request.name();
        let queued = context
            .check()
            .and_then(|()| self.check_seen(context))
            .and_then(|()| {
                let task =
                    catch_panic::catch(|| request.check().and_then(|()| DecodedRequest::decode(request)));
                task.map_err(|panic| self.panics.fail_request(name, panic))?
            })
            .and_then(|task| match task {
                DecodedRequest::Read(read) if self.can_serve_stale(context, &read) => {
                    self.reads.enqueue(caller, read);
                    Ok(())
                }
                task => {
                    let (reads, tokens, retries) =
                        (context.reads, context.tokens.clone(), DiskReadRetries::default());
                    let queued_request = QueuedRequest {
                        caller,
                        deadline,
                        read_consistency: reads,
                        tokens,
                        retries,
                        early_ack,
                        name,
                        request: task,
                    };
                    self.queue.push(queued_request, self.window_bytes())
                }
            });
        if let Err(rejection) = queued {
            self.reply(caller, Response::Rejected(rejection));
        }
    }

    /// Rejects a client that has seen a different timeline, or a later end offset than the leader's speculative state
    /// has. That state includes every committed entry, unless the leader was deposed and does not know it yet.
    fn check_seen(&self, context: &RequestMetadata) -> Result<(), Rejection> {
        let timeline = self.settings.timeline;
        match (context.seen, self.speculative()) {
            (Some(seen), _) if seen.timeline != timeline => {
                Err(Rejection::TimelineMismatch { expected: seen.timeline, found: timeline })
            }
            (Some(seen), Some(head)) if seen.end > head.machine.end() => Err(Rejection::ReplicaBehind),
            _ => Ok(()),
        }
    }

    /// Evaluates the queued requests, and proposes their writes.
    pub(in crate::core) fn admit(&mut self, now: MonotonicTime, has_capacity: &dyn Fn(StreamId) -> bool) {
        self.update_leadership(now);
        let Some(leader_state) = &mut self.leader_state else { return self.serve_as_follower(now) };
        leader_state.window.record_commit(
            now,
            self.replica.commit_index(),
            self.replica.election_timeout_us(),
        );
        if sequor_wal::injected_bugs::is_injected("overlay-dropped-at-commit") {
            leader_state.speculative.take_if(|head| head.index <= self.replica.commit_index());
        }
        if self.replica.can_evaluate() && leader_state.speculative.is_none() {
            self.replica.cap_session_grace(now, self.state.machine());
            leader_state.speculative = Some(SpeculativeState {
                index: self.state.index(),
                machine: self.state.machine().clone(),
                cloned_at: self.state.index(),
                kv_views: VecDeque::new(),
            });
        }
        if leader_state.speculative.is_none()
            && let Some(rejection) = self.replica.disk_full_rejection().filter(|_| self.replica.is_stalled())
        {
            // The disk space reserve is exhausted, so this leader cannot even write the first entry of its term. The
            // disk may stay full for a long time, so reject the requests instead of queueing them.
            self.queue.release(usize::MAX);
            while let Some(queued_request) = self.queue.pop() {
                self.reply(queued_request.caller, Response::Rejected(rejection.clone()));
            }
        }
        self.queue.resume_unblocked(has_capacity);
        self.queue.release(self.window_bytes());
        while self.queue.next_entry_bytes().is_some()
            && self.replica.may_propose()
            && !self.budget_exhausted()
        {
            let Some(mut draft) = self.new_draft(now) else { return };
            self.fill_draft(now, &mut draft, has_capacity);
            self.propose_draft(now, draft);
            self.queue.release(self.window_bytes());
        }
        if self.queue.next_entry_bytes().is_none() && self.replica.may_propose() {
            self.propose_internal(now);
        }
        self.propose_maintenance(now);
    }

    /// Returns the free bytes of the commit window. A follower has no window, because it proposes nothing.
    pub(super) fn window_bytes(&self) -> usize {
        self.leader_state.as_ref().map_or(usize::MAX, |leader| leader.window.available_bytes())
    }

    /// Returns the leader's speculative state, or `None` if this broker is not the leader or cannot evaluate requests
    /// yet.
    pub(in crate::core) fn speculative(&self) -> Option<&SpeculativeState> {
        self.leader_state.as_ref()?.speculative.as_ref()
    }

    /// Returns an empty draft of the next entry, or `None` if this broker cannot evaluate requests.
    pub(super) fn new_draft(&self, now: MonotonicTime) -> Option<EntryDraft> {
        Some(EntryDraft::new(
            &self.speculative()?.machine,
            self.replica.next_index(),
            self.replica.log_time_ms(now),
            u64::try_from(self.replica.agreed_ms()).unwrap_or_default(),
        ))
    }

    /// Returns the size in bytes up to which an entry accepts further operations. Any single operation fits with normal
    /// settings, but tests may use smaller segments.
    pub(super) fn entry_bytes_max(&self) -> usize {
        ENTRY_BYTES_MAX.min(self.log().settings().entry_data_bytes_max())
    }

    /// Runs `step` on the draft entry, and charges its CPU cost to this event-loop iteration. If `step` panics,
    /// rebuilds the draft without its effects. `step` cannot modify the core, so nothing else has to be undone.
    pub(super) fn catch_and_roll_back<T>(
        &self,
        draft: &mut EntryDraft,
        step: impl FnOnce(&Self, &mut EntryDraft) -> T,
    ) -> Result<T, CaughtPanic> {
        let (kept, work_before, meter) = (draft.effects.len(), self.work_units.get(), CostMeter::start());
        let result = catch_panic::catch(|| step(self, draft));
        self.charge_measured(work_before, meter);
        if result.is_err() {
            draft.roll_back(
                kept,
                &self.speculative().expect("a draft is a copy of the speculative state").machine,
            );
            // Use up the CPU budget, which closes the entry. Otherwise each further panic would rebuild the draft
            // again.
            self.charge_work(WORK_PER_ITERATION_MAX);
        }
        result
    }

    /// Evaluates as many queued requests as the size limit and CPU budget of one entry allow.
    fn fill_draft(
        &mut self,
        now: MonotonicTime,
        draft: &mut EntryDraft,
        has_capacity: &dyn Fn(StreamId) -> bool,
    ) {
        let bytes_max = self.entry_bytes_max();
        while let Some(bytes) = self.queue.next_entry_bytes().filter(|_| !self.budget_exhausted()) {
            let is_membership_change = self.queue.next_is_membership_change();
            let is_full = is_membership_change || draft.bytes + bytes > bytes_max;
            if is_full && !draft.effects.is_empty() {
                break;
            }
            let Some(queued_request) = self.queue.pop() else { break };
            if queued_request.deadline < now {
                let log_time_ms = self.replica.log_time_ms(now);
                self.reply(
                    queued_request.caller,
                    Response::Rejected(Rejection::DeadlinePassed { log_time_ms }),
                );
                continue;
            }
            if let Some(producer) = self.queue.parked_producer(&queued_request.request) {
                self.queue.park(producer, queued_request);
                continue;
            }
            if let DecodedRequest::Write(Operation::Txn(transaction)) = &queued_request.request
                && !has_capacity(queued_request.caller.stream)
            {
                self.queue.park_until_capacity(transaction.ordering_id(), queued_request);
                continue;
            }
            self.report_operation_start(queued_request.name);
            match queued_request.request {
                DecodedRequest::Read(read) => {
                    draft.responses.push((queued_request.caller, PendingResponse::Read(read)));
                }
                task @ DecodedRequest::Write(_) => {
                    let QueuedRequest { caller, name, .. } = queued_request;
                    if let Err(panic) =
                        self.admit_write(now, draft, QueuedRequest { request: task, ..queued_request })
                    {
                        let rejection = self.panics.fail_request(name, panic);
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
        now: MonotonicTime,
        draft: &mut EntryDraft,
        mut queued_request: QueuedRequest,
    ) -> Result<(), CaughtPanic> {
        if let DecodedRequest::Write(Operation::KeepAlive(renewal)) = &mut queued_request.request {
            // Do not renew an expired lease whose removal panicked. Replace its ID with 0, which no session has, so
            // that the response reports it as expired.
            let expired =
                renewal.sessions.iter_mut().filter(|id| self.is_expiry_failing(**id, &draft.machine));
            expired.for_each(|id| *id = ProducerId(0));
        }
        let QueuedRequest {
            caller,
            retries,
            early_ack,
            name,
            request: DecodedRequest::Write(operation),
            tokens,
            ..
        } = &queued_request
        else {
            return Ok(());
        };
        let caller = *caller;
        let evaluation = match self
            .catch_and_roll_back(draft, |core, draft| core.evaluate(draft, &queued_request, operation))?
        {
            AdmissionResult::Evaluated(evaluation) => evaluation,
            AdmissionResult::Immediate(response) => {
                self.reply(caller, response);
                return Ok(());
            }
            AdmissionResult::NeedsDiskRead(producer, fetches) => {
                self.queue.park(producer, QueuedRequest { retries: retries.incremented(), ..queued_request });
                self.reads.wait_for_disk(DiskReadWaiter::Producer(producer), fetches);
                return Ok(());
            }
            AdmissionResult::Unreadable(error) => {
                self.halt(HaltReason::Log(error));
                return Ok(());
            }
        };
        if let Operation::ChangeMember(change_request) = operation
            && (matches!(evaluation, EvaluationResult::Write(_))
                || change_request.change == MemberChange::TransferLeadership)
            && !matches!(evaluation, EvaluationResult::Reject(_))
            && let Some(rejection) = self.check_membership_change(now, &draft.machine, change_request)
        {
            self.reply(caller, Response::Rejected(rejection));
            return Ok(());
        }
        if let (
            EvaluationResult::Reject(Rejection::TooMany { of: LimitedResourceKind::BulkDeletions, .. }),
            Some(leader),
        ) = (&evaluation, &mut self.leader_state)
        {
            leader.must_finish_bulk_deletions = true;
        }
        let pending = self.catch_and_roll_back(draft, |core, draft| {
            let pending = core.add_to_draft(draft, core.clients.principal(caller.client), tokens, evaluation);
            core.trigger_injected_panic(name);
            pending
        })?;
        if *early_ack && let PendingResponse::Write(Response::Append(appended)) = &pending {
            draft.early_acks.push((caller, Response::Accepted(appended.clone())));
        }
        if let Operation::KeepAlive(renewal) = operation
            && let PendingResponse::Write(Response::KeepAlive(_))
            | PendingResponse::NoWrite(Response::KeepAlive(_)) = pending
        {
            draft.renewed.extend(&renewal.sessions);
        }
        draft.responses.push((caller, pending));
        Ok(())
    }

    /// Evaluates a request against the draft without modifying it.
    fn evaluate(
        &self,
        draft: &EntryDraft,
        queued_request: &QueuedRequest,
        operation: &Operation,
    ) -> AdmissionResult {
        if let Some(principal) = self.clients.restricted_principal(queued_request.caller.client)
            && let Err(rejection) = draft.machine.check_access(principal, &operation.required_access())
        {
            return AdmissionResult::Evaluated(EvaluationResult::Reject(rejection));
        }
        if operation.feature_level() > draft.machine.level() {
            let what = ProtocolFeature::Level(operation.feature_level());
            return AdmissionResult::Immediate(Response::Rejected(Rejection::Unsupported { what }));
        }
        let values = self.applied().value_reader(queued_request.retries.blocking_policy());
        let values = values.with_draft(draft.machine.index(), &draft.values);
        let is_late = sequor_wal::injected_bugs::is_injected("compared-on-applied")
            && matches!(operation, Operation::Txn(_));
        let state = if is_late { self.state.machine() } else { &draft.machine };
        let evaluation = operation.evaluate(state, &values);
        match (values.into_fetches(), queued_request.request.producer()) {
            (Ok(fetches), Some(producer)) if !fetches.is_empty() => {
                return AdmissionResult::NeedsDiskRead(producer, fetches);
            }
            (Ok(_), _) => {}
            (Err(error), _) => return AdmissionResult::Unreadable(error),
        }
        // Respond without confirming leadership if no later entry can change the result, and the applied state gives
        // the same result.
        let unproven = sequor_wal::injected_bugs::is_injected("unproven-duplicate");
        let is_final = is_final(operation, &evaluation)
            && (unproven || self.state.machine().evaluate(operation) == evaluation);
        match evaluation {
            EvaluationResult::AlreadyApplied(response) if is_final => AdmissionResult::Immediate(response),
            EvaluationResult::Reject(rejection) if is_final => {
                AdmissionResult::Immediate(Response::Rejected(rejection))
            }
            evaluation => match self.replica.write_rejection(operation, &evaluation) {
                Some(rejection) => AdmissionResult::Immediate(Response::Rejected(rejection)),
                None => AdmissionResult::Evaluated(evaluation),
            },
        }
    }

    /// Returns whether a lease has expired in `state`, and the leader panicked when it tried to remove the lease.
    fn is_expiry_failing(&self, lease: ProducerId, state: &StateMachine) -> bool {
        self.leader_state.as_ref().is_some_and(|leader| leader.backoffs.is_expiry_failing(lease, state))
    }

    /// Adds an evaluation's effects and audit record to the draft, unless a fence or a quota rejects them.
    fn add_to_draft(
        &self,
        draft: &mut EntryDraft,
        principal: &Principal,
        tokens: &[Token],
        evaluation: EvaluationResult,
    ) -> PendingResponse {
        let state = &draft.machine;
        let effects = match &evaluation {
            EvaluationResult::Write(effect) => std::slice::from_ref(effect),
            EvaluationResult::Commit(effects, _) => effects,
            _ => &[],
        };
        let allowed = match &evaluation {
            EvaluationResult::Write(EntryEffect::OpenSession(_)) => state.check_lease_quota(principal),
            EvaluationResult::Write(_) => state.check_fencing_tokens(effects, tokens),
            EvaluationResult::Commit(..) => state
                .check_fencing_tokens(effects, tokens)
                .and_then(|()| state.check_key_quota(principal, effects)),
            _ => Ok(()),
        };
        let allowed = allowed.and_then(|()| {
            match self.leader_state.as_ref().is_some_and(|leader| leader.backoffs.is_empty()) {
                true => Ok(()),
                false => state.check_not_expired(effects, |lease| self.is_expiry_failing(lease, state)),
            }
        });
        let changes = state.audit_changes(principal, effects);
        self.charge_work(effects.iter().map(EntryEffect::key_write_count).sum::<usize>() * WORK_PER_WRITE);
        let pending = match allowed.map_or_else(EvaluationResult::Reject, |()| evaluation) {
            EvaluationResult::Write(effect) => PendingResponse::Write(draft.write(effect)),
            EvaluationResult::Commit(effects, response) => {
                for mut effect in effects {
                    draft.machine.assign_position(&mut effect);
                    draft.write(effect);
                }
                PendingResponse::Write(response)
            }
            EvaluationResult::AlreadyApplied(response) => PendingResponse::NoWrite(response),
            EvaluationResult::Reject(rejection) => PendingResponse::NoWrite(Response::Rejected(rejection)),
            // The batch resends sequence numbers with different batch boundaries. Its records are compared with the
            // stored ones later, once this broker has applied them.
            EvaluationResult::Rebatched(batch) => PendingResponse::Read(ReadRequest::Rebatched(batch)),
        };
        if matches!(pending, PendingResponse::Write(_))
            && let Some(note) = draft.machine.audit_effect(principal, self.replica.agreed_ms(), changes)
        {
            draft.write(note);
        }
        pending
    }

    /// Proposes the draft's entry. If the draft writes nothing, starts a ReadIndex round for its responses instead.
    pub(super) fn propose_draft(&mut self, now: MonotonicTime, draft: EntryDraft) {
        let Some(LeaderState { term, speculative: Some(head), window, deadlines, backoffs, .. }) =
            &mut self.leader_state
        else {
            return;
        };
        let (level, log_time_ms) = (draft.machine.level(), draft.machine.log_time_ms());
        if draft.effects.is_empty() {
            deadlines.renew(&draft.renewed, head.machine.sessions(), log_time_ms);
            if !draft.responses.is_empty() {
                let skip_read_index = sequor_wal::injected_bugs::is_injected("unproven-read");
                let needs = if skip_read_index { 0 } else { head.index };
                let round = self.pending_responses.wait_for_read_index(needs, draft.responses);
                if skip_read_index {
                    self.pending_responses.confirm_round(round, 0);
                }
                self.replica.request_read_index(round);
            }
            return;
        }
        let expected = (self.replica.next_index(), *term);
        let envelope = EntryDataHeader { level, log_time_ms, wall_ms: draft.machine.wall_ms() };
        let entry = entry_effects::encode(envelope, &draft.effects);
        match self.replica.propose(entry, head.machine.members(), draft.machine.members()) {
            Some(position) => {
                assert_eq!(
                    position, expected,
                    "Raft appended the entry at another index or term than it was evaluated for"
                );
                window.record_proposal(now, position.0, draft.bytes);
                head.index = position.0;
                head.kv_views.push_back((position.0, draft.machine.kv().clone()));
                head.machine = draft.machine;
                // Removals come first, because the same entry may grant and renew a new lease with the same id.
                for effect in &draft.effects {
                    if let EntryEffect::EndSession(end) = effect {
                        deadlines.remove(end.op.session);
                        backoffs.succeed(InternalOperation::LeaseExpiry(end.op.session));
                    }
                }
                deadlines.renew(&draft.renewed, head.machine.sessions(), log_time_ms);
                self.counters.proposals += 1;
                self.count_written(&draft.effects);
                self.pending_responses.wait_for_fsync(position.0, position.1, draft.early_acks);
                self.pending_responses.wait_for_commit(position.0, position.1, draft.responses);
            }
            None => {
                for (caller, _) in draft.responses {
                    self.reply(caller, Response::Rejected(Rejection::Unavailable));
                }
            }
        }
    }

    fn count_written(&mut self, effects: &[EntryEffect]) {
        for effect in effects {
            if let EntryEffect::Append(written) = effect {
                self.counters.batches += 1;
                self.counters.records += u64::from(written.op.batch.count());
            }
        }
    }
}

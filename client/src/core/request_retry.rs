//! Calls: requests that are retried until they get a response.
//!
//! Application requests, the requests that open a producer, keep-alives and aborts share this path. Each is sent to the
//! leader, is resent after a lost connection or a leader change, and backs off if the broker asks for that. A read that
//! any broker can serve is also sent to a further broker after each response timeout (a hedged request). Only batches,
//! which are ordered, and subscriptions, which have their own streams, are handled separately.

use super::{
    CallId, ClientCoreEvent, IoAction, LocalProducerId, MonotonicInstant, NotAppliedError,
    client_core::ClientCore,
    in_flight_requests::RequestOwner,
    open_producer::OpenProducerAction,
    pending_call::{CallOrigin, CallOutcome, PendingCall, TargetBroker},
    producer::ProducerOutput,
    ready_queues::RequestLane,
    request_attempts::RequestAttempts,
    routing::Route,
};
use crate::protocol::{FenceScope, InvalidRequestPart, Rejection, Request, RequestId, Response, TxnRequest};

impl ClientCore {
    /// Starts a call that is retried until it gets a response.
    pub(super) fn start_call(
        &mut self,
        origin: CallOrigin,
        target: TargetBroker,
        request: Request,
        attempts: RequestAttempts,
    ) -> CallId {
        let call = CallId(self.allocate_handle());
        let is_renewal = matches!(request, Request::KeepAlive(_));
        let lane = if is_renewal { RequestLane::Renewals } else { RequestLane::Calls(target) };
        self.scheduler.insert(call.0, lane, attempts.deadline());
        self.producer_control_calls.extend(origin.producer().map(|producer| (producer, call)));
        let pending = PendingCall {
            origin,
            target,
            request,
            extra_fencing_tokens: Vec::new(),
            fencing_token_cutoff: call.0,
            attempts,
        };
        self.calls.insert(call, pending.into());
        call
    }

    /// Starts the renewals of sessions that are due.
    pub(super) fn start_session_renewals(&mut self, now: MonotonicInstant) {
        while self.keep_alives.next_renewal_at() <= now {
            let (request, ttl) = self.keep_alives.start_renewal(now, CallId(self.last_allocated_handle + 1));
            self.start_call(
                CallOrigin::KeepAlive(ttl),
                TargetBroker::Leader,
                request.into(),
                RequestAttempts::new(MonotonicInstant::NEVER),
            );
        }
    }

    /// Sends the due calls of one queue (`lane`), oldest first, until one must wait for a connection or for capacity.
    /// Calls that do not go to the leader have their own routes, with generation 0.
    pub(super) fn flush_calls(&mut self, now: MonotonicInstant, lane: RequestLane, to_leader: Option<Route>) {
        while let Some(call) = self.scheduler.first_ready_handle(lane, 0).map(CallId) {
            let PendingCall { target, ref attempts, .. } = *self.calls[&call];
            if attempts.has_backoff_elapsed(now) {
                let route = match target {
                    TargetBroker::Leader => to_leader,
                    TargetBroker::Broker(broker) => {
                        let is_up = self.router.ensure_connected(now, broker, &mut self.pending_io_actions);
                        is_up.then_some(Route::direct(broker))
                    }
                    TargetBroker::Any { .. } => {
                        let has_copy = |broker| attempts.is_pending_at(broker);
                        self.router
                            .pick_read_broker(attempts.unsuccessful_count(), has_copy)
                            .map(Route::direct)
                    }
                };
                let Some(route) = route else { return };
                if attempts.needs_attempt(route) {
                    if self.in_flight.is_lane_full(route.broker, lane) {
                        return;
                    }
                    self.send_call(now, route, lane, call);
                }

                if matches!(target, TargetBroker::Any { .. }) {
                    let hedge_at = now.after(self.response_timeout(route.broker));
                    self.calls.entry(call).and_modify(|pending| pending.attempts.delay_until(hedge_at));
                }
            }

            self.scheduler.set_timer(call.0, self.calls[&call].attempts.next_wake(now));
            self.scheduler.set_ready(call.0, lane, false);
        }
    }

    fn send_call(&mut self, now: MonotonicInstant, route: Route, lane: RequestLane, call: CallId) {
        let pending = &self.calls[&call];
        // The deadline of this attempt. A keep-alive has none of its own, but is useless after the session's TTL.
        let until = if let CallOrigin::KeepAlive(ttl) = pending.origin {
            now.after(ttl)
        } else {
            pending.attempts.deadline()
        };
        let producer =
            pending.origin.producer().and_then(|key| self.producers.get(&key)?.fence_scope.as_ref());
        let request = pending.request.clone();
        let mut context = self.request_metadata(now, until);
        context.reads = pending.target.read_consistency();
        context.tokens =
            self.fencing_tokens.required_for_request(&request, producer, pending.fencing_token_cutoff);
        context.tokens.extend_from_slice(&pending.extra_fencing_tokens);

        let id = self.register_attempt(now, route, lane, RequestOwner::Call(call));
        self.pending_io_actions.push_back(IoAction::Request { broker: route.broker, id, context, request });
        if let Some(pending) = self.calls.get_mut(&call) {
            pending.attempts.record_sent(id, route.broker);
        }
    }

    pub(super) fn on_call_response(
        &mut self,
        now: MonotonicInstant,
        call: CallId,
        id: RequestId,
        response: Response,
    ) {
        self.in_flight.remove(id);
        let Some(pending) = self.calls.get_mut(&call) else { return };

        // A call such as `RetireRequest` has only the id of its producer. The client learns the producer name from the
        // rejection, and retries if it already held the fencing token for that name when the call started.
        if let Response::Rejected(Rejection::FencingTokenRequired { scope, token, is_held: true }) = &response
            && matches!(scope, FenceScope::Producer(_))
            && self.fencing_tokens.newest_for_scope(scope, pending.fencing_token_cutoff) == Some(*token)
            && !pending.extra_fencing_tokens.contains(token)
        {
            pending.extra_fencing_tokens.push(*token);
            return pending.attempts.mark_answered(id);
        }

        let routing = &mut self.router;
        let expired_at = match (&response, &pending.request) {
            (Response::Rejected(Rejection::DeadlinePassed { log_time_ms }), _) => Some(*log_time_ms),
            // The idempotency key expires too far in the future: log time stood still during an outage, while this
            // client's estimate kept advancing. Derive the actual log time from the rejection.
            (
                Response::Rejected(Rejection::TooLarge { what: InvalidRequestPart::Deadline, found, .. }),
                Request::Txn(TxnRequest { idempotency_key: Some(idempotency_key), .. }),
            ) => Some(idempotency_key.until_ms.saturating_sub(*found)),
            _ => None,
        };

        let response = expired_at
            .map_or(response, |log_time_ms| Response::Rejected(Rejection::DeadlinePassed { log_time_ms }));
        if let Some(outcome) = pending.on_response(now, id, response, |pauses| routing.retry_delay(pauses)) {
            return self.end_call(now, call, outcome);
        }

        if let Some(log_time_ms) = expired_at {
            self.last_reported_log_time_ms = (log_time_ms, now);
            self.renew_idempotency_key(now, call);
        }
    }

    /// Handles a transaction whose idempotency key was rejected as expired before the call's deadline. The client's
    /// estimate of log time was wrong, for example because a broker without a leader reported an old one. Retries with
    /// a new idempotency key, or ends the call with an unknown outcome if an earlier attempt may have been applied.
    fn renew_idempotency_key(&mut self, now: MonotonicInstant, call: CallId) {
        let Some(PendingCall {
            request: Request::Txn(TxnRequest { idempotency_key: Some(_), .. }),
            attempts,
            ..
        }) = self.calls.get(&call).map(|pending| &**pending)
        else {
            return;
        };

        if attempts.may_be_applied() {
            if !attempts.is_awaiting_response() {
                self.end_call(now, call, CallOutcome::TimedOut);
            }
            return;
        }

        let new_key = self.new_idempotency_key(now, attempts.deadline());
        if let Some(PendingCall { request: Request::Txn(TxnRequest { idempotency_key, .. }), .. }) =
            self.calls.get_mut(&call).map(|pending| &mut **pending)
        {
            *idempotency_key = Some(new_key);
        }
    }

    /// Ends a call if its deadline has passed.
    pub(super) fn expire_call_if_overdue(&mut self, now: MonotonicInstant, call: CallId) {
        if self.calls.get(&call).is_some_and(|pending| pending.attempts.deadline() <= now) {
            self.end_call(now, call, CallOutcome::TimedOut);
        }
    }

    /// Removes a call without an event. Late responses to it are ignored.
    pub(super) fn remove_call(&mut self, call: CallId) -> Option<Box<PendingCall>> {
        let pending = self.calls.remove(&call)?;
        self.scheduler.remove(call.0);
        if let Some(producer) = pending.origin.producer() {
            self.producer_control_calls.remove(&(producer, call));
        }
        self.cancel_attempts(pending.attempts.pending_request_ids());
        Some(pending)
    }

    fn end_call(&mut self, now: MonotonicInstant, call: CallId, outcome: CallOutcome) {
        let Some(mut pending) = self.remove_call(call) else { return };
        match pending.origin {
            CallOrigin::Caller => self.events.push_back(outcome_event(call, &pending, outcome)),
            CallOrigin::Opening(key) => {
                self.continue_opening_producer(now, key, &mut pending.attempts, outcome);
            }
            CallOrigin::KeepAlive(_) => match outcome {
                CallOutcome::Success(Response::KeepAlive(alive)) => {
                    self.keep_alives.finish_renewal(now, call, &alive.ttls_ms);
                }
                _ => self.keep_alives.finish_renewal(now, call, &[]),
            },
            CallOrigin::Abort(key) => {
                let mut output = ProducerOutput::default();
                if let Some(producer) = self.producers.get_mut(&key) {
                    producer.on_abort_finished(outcome, &mut output);
                }
                self.apply_producer_output(output);
                self.reschedule_handle(now, key.0);
            }
        }
    }

    fn continue_opening_producer(
        &mut self,
        now: MonotonicInstant,
        key: LocalProducerId,
        previous_attempts: &mut RequestAttempts,
        outcome: CallOutcome,
    ) {
        let Some(opening) = self.pending_producer_opens.get_mut(&key) else { return };
        match opening.on_phase_outcome(outcome, previous_attempts) {
            OpenProducerAction::Send { request, backs_off: pauses } => {
                let mut attempts = previous_attempts.for_next_request();
                if pauses {
                    let pause = self.router.retry_delay(attempts.backoff_count());
                    attempts.back_off(now, pause);
                }
                let call = self.start_call(CallOrigin::Opening(key), TargetBroker::Leader, request, attempts);
                self.reschedule_handle(now, call.0);
            }
            OpenProducerAction::Opened(state) => self.on_producer_opened(now, key, state),
            OpenProducerAction::Failed(reason) => {
                self.pending_producer_opens.remove(&key);
                self.events.push_back(ClientCoreEvent::OpenFailed { producer: key, reason });
            }
        }
    }

    /// Cancels all calls of a producer.
    pub(super) fn cancel_producer_calls(&mut self, producer: LocalProducerId) {
        let own = self.producer_control_calls.range((producer, CallId(0))..=(producer, CallId(u64::MAX)));
        let calls: Vec<_> = own.map(|(_, call)| *call).chain(self.keep_alives.remove(producer)).collect();
        calls.into_iter().for_each(|call| _ = self.remove_call(call));
    }
}

/// Converts the outcome of a call into an event. A rejection applies to one attempt, so an earlier attempt may still
/// have been applied.
fn outcome_event(call: CallId, pending: &PendingCall, outcome: CallOutcome) -> ClientCoreEvent {
    let may_be_applied = pending.request.is_write() && pending.attempts.may_be_applied();
    match outcome {
        CallOutcome::Success(response) => ClientCoreEvent::CallSucceeded { call, response },
        // Unlike other rejections, `AlreadyCommitted` proves that the producer's sequence numbers were written.
        CallOutcome::Rejected(rejection @ Rejection::AlreadyCommitted { .. }) => {
            ClientCoreEvent::CallFailed { call, reason: NotAppliedError::Rejected(rejection) }
        }
        CallOutcome::Rejected(rejection) if may_be_applied => {
            ClientCoreEvent::CallUnknown { call, last: Some(rejection) }
        }
        CallOutcome::Rejected(rejection) => {
            ClientCoreEvent::CallFailed { call, reason: NotAppliedError::Rejected(rejection) }
        }
        CallOutcome::TimedOut => {
            let last = pending.attempts.last_rejection().cloned();
            if may_be_applied {
                ClientCoreEvent::CallUnknown { call, last }
            } else {
                ClientCoreEvent::CallFailed { call, reason: NotAppliedError::TimedOut { last } }
            }
        }
    }
}

//! Requests that are sent until they are answered.
//!
//! A question of the caller, a step in the opening of a name, a keep-alive and a seal are the same on their way: each
//! is sent to whoever leads, again after a while or a change of leader, and not at once where a broker asks for
//! patience. Only batches, which have an order, and subscriptions, which have a stream, go ways of their own.

use super::{
    Call, Event, Failure, ProducerKey, Time, Transmit,
    asked::{Asked, Asker, Outcome, Whom},
    attempts::Attempts,
    opening::Next,
    owners::Owner,
    producer::News,
    routing::Route,
    schedule::Lane,
    session::Session,
};
use crate::protocol::{Field, Refusal, Request, RequestId, Response, Scope, Transact};

impl Session {
    /// Sends a request until it is answered.
    pub(super) fn ask(&mut self, asker: Asker, whom: Whom, request: Request, attempts: Attempts) -> Call {
        let call = Call(self.next_key());
        let is_renewal = matches!(request, Request::KeepAlive(_));
        let lane = if is_renewal { Lane::Renewals } else { Lane::Calls(whom) };
        self.schedule.insert(call.0, lane, attempts.deadline());
        self.calls_of_producers.extend(asker.producer().map(|producer| (producer, call)));
        let asked = Asked { asker, whom, request, tokens: Vec::new(), tokens_as_of: call.0, attempts };
        self.calls.insert(call, asked.into());
        call
    }

    /// Starts the renewals of sessions that are due.
    pub(super) fn begin_renewals(&mut self, now: Time) {
        while self.kept.next_due() <= now {
            let (request, ttl) = self.kept.begin(now, Call(self.last_key + 1));
            self.ask(Asker::Keeping(ttl), Whom::Leader, request.into(), Attempts::new(Time::NEVER));
        }
    }

    /// Sends the calls of a lane that are due, the oldest first, until one has to wait for a connection or for
    /// capacity. What is not asked of the leader has routes of its own, without turns.
    pub(super) fn flush_calls(&mut self, now: Time, lane: Lane, to_leader: Option<Route>) {
        while let Some(call) = self.schedule.first_ready(lane, 0).map(Call) {
            let asked = &self.calls[&call];
            if asked.attempts.is_due(now, to_leader.map_or(0, |route| route.turn)) {
                let route = match asked.whom {
                    Whom::Leader => to_leader,
                    Whom::Broker(broker) => {
                        let is_up = self.routing.link(now, broker, &mut self.transmits);
                        is_up.then_some(Route { broker, turn: 0 })
                    }
                    Whom::Any { .. } => {
                        let connected = self.routing.anybody(asked.attempts.unanswered());
                        connected.map(|broker| Route { broker, turn: 0 })
                    }
                };
                let Some(route) = route.filter(|route| !self.owners.is_full(route.broker, lane)) else {
                    return;
                };
                self.send_call(now, route, lane, call);
            }
            self.schedule.set_timer(call.0, self.calls[&call].attempts.wake(now));
            self.schedule.set_ready(call.0, lane, false);
        }
    }

    fn send_call(&mut self, now: Time, route: Route, lane: Lane, call: Call) {
        let asked = &self.calls[&call];
        // Until when an answer is of use.
        let until =
            if let Asker::Keeping(ttl) = asked.asker { now.after(ttl) } else { asked.attempts.deadline() };
        let producer = asked.asker.producer().and_then(|key| self.producers.get(&key)?.scope.as_ref());
        let (request, mut context) = (asked.request.clone(), self.context(now, until));
        context.reads = asked.whom.reads();
        context.tokens = self.tokens.needed(&request, producer, asked.tokens_as_of);
        context.tokens.extend_from_slice(&asked.tokens);
        let (id, give_up_at) = (self.own(now, route, lane, Owner::Call(call)), self.give_up_at(now));
        self.transmits.push_back(Transmit::Request { broker: route.broker, id, context, request });
        if let Some(asked) = self.calls.get_mut(&call) {
            asked.attempts.sent(id, route, give_up_at);
        }
    }

    pub(super) fn call_answered(&mut self, now: Time, call: Call, id: RequestId, response: Response) {
        self.owners.remove(id);
        let Some(asked) = self.calls.get_mut(&call) else { return };
        // A call such as `Retire` has only the id of its producer. The client learns the name from the rejection, and
        // retries if it had the fencing token for that name all along.
        if let Response::Refused(Refusal::Guarded { scope, token, is_held: true }) = &response
            && matches!(scope, Scope::Producer(_))
            && self.tokens.of_scope(scope, asked.tokens_as_of) == Some(*token)
            && !asked.tokens.contains(token)
        {
            asked.tokens.push(*token);
            return asked.attempts.close(id);
        }
        let routing = &mut self.routing;
        let late = match (&response, &asked.request) {
            (Response::Refused(Refusal::DeadlinePassed { log_time_ms }), _) => Some(*log_time_ms),
            // Log time has stood still during an outage, and this client has counted on.
            (
                Response::Refused(Refusal::TooLarge { what: Field::Deadline, found, .. }),
                Request::Transact(Transact { once: Some(once), .. }),
            ) => Some(once.until_ms.saturating_sub(*found)),
            _ => None,
        };
        let response =
            late.map_or(response, |log_time_ms| Response::Refused(Refusal::DeadlinePassed { log_time_ms }));
        if let Some(outcome) = asked.answered(now, id, response, |pauses| routing.pause(pauses)) {
            return self.end_call(now, call, outcome);
        }
        if let Some(log_time_ms) = late {
            self.log_time_ms = (log_time_ms, now);
            self.extend(now, call);
        }
    }

    /// A transaction was refused for its end, though its deadline is not over: this client was wrong about log time. A
    /// broker without a leader may have told an old one. Gives it another id and end, or ends it if an earlier copy may
    /// have been carried out: nobody will ever know.
    fn extend(&mut self, now: Time, call: Call) {
        let Some(Asked { request: Request::Transact(Transact { once: Some(_), .. }), attempts, .. }) =
            self.calls.get(&call).map(|asked| &**asked)
        else {
            return;
        };
        if attempts.is_open() {
            if !attempts.is_waiting() {
                self.end_call(now, call, Outcome::Overdue);
            }
            return;
        }
        let again = self.idempotency_key(now, attempts.deadline());
        if let Some(Asked { request: Request::Transact(Transact { once, .. }), .. }) =
            self.calls.get_mut(&call).map(|asked| &mut **asked)
        {
            *once = Some(again);
        }
    }

    /// Ends a call if its deadline has passed.
    pub(super) fn expire_call(&mut self, now: Time, call: Call) {
        if self.calls.get(&call).is_some_and(|asked| asked.attempts.deadline() <= now) {
            self.end_call(now, call, Outcome::Overdue);
        }
    }

    /// Removes a call without an event. Late responses to it are ignored.
    pub(super) fn remove_call(&mut self, call: Call) -> Option<Box<Asked>> {
        let asked = self.calls.remove(&call)?;
        self.schedule.remove(call.0);
        if let Some(producer) = asked.asker.producer() {
            self.calls_of_producers.remove(&(producer, call));
        }
        self.forget(asked.attempts.ids());
        Some(asked)
    }

    fn end_call(&mut self, now: Time, call: Call, outcome: Outcome) {
        let Some(mut asked) = self.remove_call(call) else { return };
        match asked.asker {
            Asker::Caller => self.events.push_back(told(call, &asked, outcome)),
            Asker::Opening(key) => self.go_on_opening(now, key, &mut asked.attempts, outcome),
            Asker::Keeping(_) => match outcome {
                Outcome::Answered(Response::Alive(alive)) => self.kept.end(now, call, &alive.ttls_ms),
                _ => self.kept.end(now, call, &[]),
            },
            Asker::Sealing(key) => {
                let mut news = News::default();
                if let Some(producer) = self.producers.get_mut(&key) {
                    producer.seal_ended(outcome, &mut news);
                }
                self.publish(news);
                self.reschedule(now, key.0);
            }
        }
    }

    fn go_on_opening(&mut self, now: Time, key: ProducerKey, before: &mut Attempts, outcome: Outcome) {
        let Some(opening) = self.openings.get_mut(&key) else { return };
        match opening.next(outcome, before) {
            Next::Ask { request, pauses } => {
                let mut attempts = before.anew();
                if pauses {
                    let pause = self.routing.pause(attempts.pauses());
                    attempts.pause(now, pause);
                }
                let call = self.ask(Asker::Opening(key), Whom::Leader, request, attempts);
                self.reschedule(now, call.0);
            }
            Next::Opened(state) => self.opened(now, key, state),
            Next::Failed(why) => {
                self.openings.remove(&key);
                self.events.push_back(Event::OpenFailed { producer: key, why });
            }
        }
    }

    /// Nobody wants answers for this producer any more.
    pub(super) fn forget_calls_of(&mut self, producer: ProducerKey) {
        let own = self.calls_of_producers.range((producer, Call(0))..=(producer, Call(u64::MAX)));
        let calls: Vec<_> = own.map(|(_, call)| *call).chain(self.kept.remove(producer)).collect();
        calls.into_iter().for_each(|call| _ = self.remove_call(call));
    }
}

/// What a caller is told of its call. A refusal is about one attempt: an earlier one may have been carried out.
fn told(call: Call, asked: &Asked, outcome: Outcome) -> Event {
    let may_be_done = asked.request.changes() && asked.attempts.is_open();
    match outcome {
        Outcome::Answered(response) => Event::Answered { call, response },
        // The exception: it says that the numbers of a producer were written.
        Outcome::Refused(refusal @ Refusal::AlreadyCommitted { .. }) => {
            Event::CallFailed { call, why: Failure::Refused(refusal) }
        }
        Outcome::Refused(refusal) if may_be_done => Event::CallUnknown { call, last: Some(refusal) },
        Outcome::Refused(refusal) => Event::CallFailed { call, why: Failure::Refused(refusal) },
        Outcome::Overdue => {
            let last = asked.attempts.last().cloned();
            if may_be_done {
                Event::CallUnknown { call, last }
            } else {
                Event::CallFailed { call, why: Failure::DeadlinePassed { last } }
            }
        }
    }
}

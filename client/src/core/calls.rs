//! Requests that are sent until they are answered.
//!
//! A question of the caller, a step in the opening of a name, a keep-alive and a seal are the same on their way: each
//! is sent to whoever leads, again after a while or a change of leader, and not at once where a broker asks for
//! patience. Only batches, which have an order, and subscriptions, which have a stream, go ways of their own.

use super::{
    Call, Event, Failure, ProducerKey, Time,
    asked::{Asked, Asker, Outcome, Whom},
    attempts::Attempts,
    opening::Next,
    producer::News,
    routing::Route,
    session::{Owner, Session},
};
use crate::protocol::{Field, Refusal, Request, RequestId, Response, Transact};

impl Session {
    /// Sends a request until it is answered.
    pub(super) fn ask(&mut self, asker: Asker, request: Request, attempts: Attempts) -> Call {
        let call = Call(self.next_key());
        let asked = Asked { asker, whom: Whom::Leader, request, tokens: Vec::new(), attempts };
        self.calls.insert(call, asked.into());
        call
    }

    /// Sends what is due. What is not asked of the leader has routes of its own, without turns.
    pub(super) fn flush_calls(&mut self, now: Time, route: Option<Route>) {
        let is_due = |asked: &Asked| match (asked.whom, route) {
            (Whom::Leader, Some(route)) => asked.attempts.is_due(now, route.turn),
            (Whom::Broker(_) | Whom::Any { .. }, None) => asked.attempts.is_due(now, 0),
            _ => false,
        };
        let due: Vec<_> =
            self.calls.iter().filter(|(_, asked)| is_due(asked)).map(|(call, _)| *call).collect();
        for call in due {
            let asked = &self.calls[&call];
            let route = match asked.whom {
                Whom::Leader => route,
                Whom::Broker(broker) => {
                    let is_up = self.routing.link(now, broker, &mut self.transmits);
                    is_up.then_some(Route { broker, turn: 0 })
                }
                Whom::Any { .. } => {
                    let connected = self.routing.anybody(asked.attempts.unanswered());
                    connected.map(|broker| Route { broker, turn: 0 })
                }
            };
            let Some(route) = route else { continue };
            let request = asked.request.clone();
            let mut context = self.context(now, call.0, self.until(now, asked));
            context.reads = asked.whom.reads();
            context.tokens.extend_from_slice(&asked.tokens);
            let id = self.send(now, route, Owner::Call(call), request, context);
            let give_up_at = self.give_up_at(now);
            if let Some(asked) = self.calls.get_mut(&call) {
                asked.attempts.sent(id, route, give_up_at);
            }
        }
    }

    /// Until when an answer is of use.
    fn until(&self, now: Time, asked: &Asked) -> Time {
        match asked.asker {
            Asker::Keeping(key) => self.kept.get(&key).map_or(now, |kept| now.after(kept.ttl)),
            _ => asked.attempts.deadline(),
        }
    }

    pub(super) fn call_answered(&mut self, now: Time, call: Call, id: RequestId, response: Response) {
        self.owners.remove(&id);
        let Some(asked) = self.calls.get_mut(&call) else { return };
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

    /// Ends the requests whose deadline has passed.
    pub(super) fn expire_calls(&mut self, now: Time) {
        let is_over = |asked: &Asked| asked.attempts.deadline() <= now;
        let over: Vec<_> =
            self.calls.iter().filter(|(_, asked)| is_over(asked)).map(|(call, _)| *call).collect();
        over.into_iter().for_each(|call| self.end_call(now, call, Outcome::Overdue));
    }

    fn end_call(&mut self, now: Time, call: Call, outcome: Outcome) {
        let Some(mut asked) = self.calls.remove(&call) else { return };
        self.forget(asked.attempts.ids().collect::<Vec<_>>());
        match asked.asker {
            Asker::Caller => self.events.push_back(told(call, &asked, outcome)),
            Asker::Opening(key) => self.go_on_opening(now, key, &mut asked.attempts, outcome),
            Asker::Keeping(key) => {
                if let (Outcome::Answered(Response::Alive(alive)), Some(kept)) =
                    (outcome, self.kept.get(&key))
                    && alive.ttls_ms != [0]
                {
                    let (request, attempts) = kept.next(now);
                    self.ask(asked.asker, request, attempts);
                }
            }
            Asker::Sealing(key) => {
                let mut news = News::default();
                if let Some(producer) = self.producers.get_mut(&key) {
                    producer.seal_ended(outcome, &mut news);
                }
                self.publish(news);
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
                self.ask(Asker::Opening(key), request, attempts);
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
        let is_its = |asked: &mut Asked| asked.asker.producer() == Some(producer);
        let ids = self
            .calls
            .extract_if(.., |_, asked| is_its(asked))
            .flat_map(|(_, asked)| asked.attempts.ids().collect::<Vec<_>>());
        let ids: Vec<_> = ids.collect();
        self.forget(ids);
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

//! What may be sent now, to whom, and when to look again.
//!
//! Everything goes to the target of the routing, but for questions that others may answer. Small things are sent as
//! soon as there is a connection. A producer sends one batch as a scout until the target is known to lead, and then its
//! window. The session visits only the items that are ready (`schedule.rs`), and sends only as many requests as may be
//! in flight (`owners.rs`).

use super::{
    Call, ProducerKey, SubscriptionKey, Time, Transmit, Whom,
    asked::Asker,
    attempts::Attempts,
    owners::{Owned, Owner},
    producer::Producer,
    routing::Route,
    schedule::Lane,
    session::Session,
};
use crate::protocol::{BrokerId, Context, RequestId, limits::DEADLINE_MS_MAX};

impl Session {
    /// Sends whatever may be sent now, and sets the alarm for the rest.
    pub(super) fn flush(&mut self, now: Time) {
        self.schedule.expired(now).into_iter().for_each(|key| self.reschedule(now, key));
        self.begin_renewals(now);
        let wanted = self.flush_direct_calls(now);
        if let Some(route) = self.routing.route(now, &mut self.transmits) {
            self.follow_route(now, route);
            self.flush_calls(now, Lane::Renewals, Some(route));
            self.flush_calls(now, Lane::Calls(Whom::Leader), Some(route));
            self.flush_producers(now, route);
            self.flush_subscriptions(now, route);
        }
        self.routing.stand_by(now, &mut self.transmits);
        self.wake = self.routing.wake(now, &wanted).min(self.schedule.next_timer()).min(self.kept.next_due());
    }

    /// Call this after each change of a call, producer or subscription. It makes the item ready, sets its timer, and
    /// starts the seal that a producer wants.
    pub(super) fn reschedule(&mut self, now: Time, key: u64) {
        let Some(lane) = self.schedule.lane(key) else { return };
        let timer = match lane {
            Lane::Renewals | Lane::Calls(_) => self.calls.get(&Call(key)).map(|it| it.attempts.wake(now)),
            Lane::Subscriptions => self.consumers.get(&SubscriptionKey(key)).map(|it| it.attempts.wake(now)),
            Lane::Producers => {
                let key = ProducerKey(key);
                if let Some((request, deadline)) = self.producers.get_mut(&key).and_then(Producer::next_seal)
                {
                    self.ask(Asker::Sealing(key), Whom::Leader, request, Attempts::new(deadline));
                }
                self.producers.get(&key).map(Producer::wake)
            }
        };
        self.schedule.set_timer(key, timer.unwrap_or(Time::NEVER));
        self.schedule.set_ready(key, lane, true);
    }

    pub(super) fn reschedule_all(&mut self, now: Time) {
        self.schedule.keys().into_iter().for_each(|key| self.reschedule(now, key));
    }

    /// After a new turn, or its confirmation, every item may have something to send.
    fn follow_route(&mut self, now: Time, route: Route) {
        let current = (route.turn, self.routing.is_confirmed());
        if std::mem::replace(&mut self.flushed_on, current) != current {
            if self.routing.is_confirmed() {
                self.leave_former_leaders(now, route.broker);
            }
            self.reschedule_all(now);
        }
    }

    /// Sends the calls that do not go to the leader. Returns the brokers that some of them are addressed to.
    fn flush_direct_calls(&mut self, now: Time) -> Vec<BrokerId> {
        let (mut lane, mut wanted) = (Lane::Calls(Whom::Leader), Vec::new());
        while let Some(next @ Lane::Calls(whom)) = self.schedule.ready_lane_after(lane) {
            lane = next;
            self.flush_calls(now, lane, None);
            wanted.extend(whom.broker());
        }
        wanted
    }

    /// The producers take turns, so that one with a full window cannot starve the others.
    fn flush_producers(&mut self, now: Time, route: Route) {
        let lane = Lane::Producers;
        let mut producers = std::mem::take(&mut self.producers);
        while !self.owners.is_full(route.broker, lane)
            && let Some(key) =
                self.schedule.first_ready(lane, self.next_producer).or(self.schedule.first_ready(lane, 0))
        {
            if let Some(producer) = producers.get_mut(&ProducerKey(key)) {
                self.flush_producer(now, route, producer);
                self.schedule.set_timer(key, producer.wake());
            }
            let is_full = self.owners.is_full(route.broker, lane);
            self.schedule.set_ready(key, lane, is_full);
            self.next_producer = if is_full { key + 1 } else { self.next_producer };
        }
        self.producers = producers;
    }

    fn flush_producer(&mut self, now: Time, route: Route, producer: &mut Producer) {
        let give_up_at = self.give_up_at(now);
        while !self.owners.is_full(route.broker, Lane::Producers)
            && let Some((request, as_of, deadline)) = producer.next_to_send(now, route.turn)
            && (self.routing.is_confirmed() || !producer.has_scout(route.turn))
        {
            let first = producer.sent(RequestId(self.last_id + 1), route, give_up_at);
            let id = self.own(now, route, Lane::Producers, Owner::Batch(producer.key, first));
            let tokens = self.tokens.needed(&request, producer.scope.as_ref(), as_of);
            let context = Context { tokens, ..self.context(now, deadline) };
            self.transmits.push_back(Transmit::Request { broker: route.broker, id, context, request });
        }
    }

    fn flush_subscriptions(&mut self, now: Time, route: Route) {
        let lane = Lane::Subscriptions;
        while let Some(key) = self.schedule.first_ready(lane, 0).map(SubscriptionKey) {
            self.schedule.set_ready(key.0, lane, false);
            if !self.consumers.get(&key).is_some_and(|consumer| consumer.wants_stream(now, route.turn)) {
                continue;
            }
            let id = self.own(now, route, lane, Owner::Subscription(key));
            let context = self.context(now, Time::NEVER);
            if let Some(consumer) = self.consumers.get_mut(&key) {
                consumer.opened(id, route.broker);
                let (broker, request) = (route.broker, consumer.request());
                self.transmits.push_back(Transmit::Subscribe { broker, id, context, request });
            }
        }
    }

    /// Streams of others than the leader are given up: one that is dead may take long to be known as such.
    fn leave_former_leaders(&mut self, now: Time, leader: BrokerId) {
        let streams = self.consumers.iter().filter_map(|(key, consumer)| Some((*key, consumer.stream()?)));
        let left: Vec<_> = streams.filter(|(_, (_, broker))| *broker != leader).collect();
        for (key, (id, broker)) in left {
            self.transmits.push_back(Transmit::Unsubscribe { broker, id });
            self.subscription_closed(now, key, id);
        }
    }

    /// Registers a new attempt. Its id is `last_id + 1`.
    pub(super) fn own(&mut self, now: Time, route: Route, lane: Lane, owner: Owner) -> RequestId {
        self.last_id += 1;
        let id = RequestId(self.last_id);
        self.owners.insert(id, Owned { owner, lane, broker: route.broker, turn: route.turn, sent_at: now });
        id
    }

    pub(super) fn give_up_at(&self, now: Time) -> Time {
        now.after(self.routing.patience(self.config.attempt_timeout))
    }

    /// The context of an attempt, without fencing tokens.
    pub(super) fn context(&self, now: Time, deadline: Time) -> Context {
        let left = u32::try_from(now.until(deadline).as_millis()).unwrap_or(u32::MAX);
        Context { deadline_ms: left.clamp(1, DEADLINE_MS_MAX), seen: self.seen, ..Context::default() }
    }
}

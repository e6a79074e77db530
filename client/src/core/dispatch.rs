//! What may be sent now, to whom, and when to look again.
//!
//! Everything goes to the target of the routing, but for questions that others may answer. Small things are sent as
//! soon as there is a connection. A producer sends one batch as a scout until the target is known to lead, and then its
//! window.

use std::collections::BTreeMap;

use super::{
    Time, Transmit,
    asked::Asker,
    attempts::Attempts,
    producer::Producer,
    routing::Route,
    session::{Owned, Owner, Session},
};
use crate::protocol::{BrokerId, Context, Request, RequestId, limits::DEADLINE_MS_MAX};

impl Session {
    /// Sends whatever may be sent now, and sets the alarm for the rest.
    pub(super) fn flush(&mut self, now: Time) {
        self.begin_seals();
        self.flush_calls(now, None);
        if let Some(route) = self.routing.route(now, &mut self.transmits) {
            self.flush_calls(now, Some(route));
            self.flush_producers(now, route);
            self.flush_subscriptions(now, route);
        }
        self.routing.stand_by(now, &mut self.transmits);
        self.wake = self.next_wake(now);
    }

    fn next_wake(&self, now: Time) -> Time {
        let wanted: Vec<_> = self.calls.values().filter_map(|asked| asked.whom.broker()).collect();
        let attempts = self.calls.values().map(|asked| &asked.attempts);
        let attempts = attempts.chain(self.consumers.values().map(|consumer| &consumer.attempts));
        let attempts = attempts.map(|attempts| attempts.wake(now)).min().unwrap_or(Time::NEVER);
        let producers = self.producers.values().map(Producer::wake).min().unwrap_or(Time::NEVER);
        self.routing.wake(now, &wanted).min(attempts).min(producers)
    }

    /// Asks for the seals that producers want.
    fn begin_seals(&mut self) {
        let seals =
            self.producers.iter_mut().filter_map(|(key, producer)| Some((*key, producer.next_seal()?)));
        for (key, (request, deadline)) in seals.collect::<Vec<_>>() {
            self.ask(Asker::Sealing(key), request, Attempts::new(deadline));
        }
    }

    fn flush_producers(&mut self, now: Time, route: Route) {
        let give_up_at = self.give_up_at(now);
        let mut producers = std::mem::take(&mut self.producers);
        for (key, producer) in &mut producers {
            while let Some((request, newest, deadline)) = producer.next_to_send(now, route.turn) {
                if !self.routing.is_confirmed() && producer.has_scout(route.turn) {
                    break;
                }
                let id = RequestId(self.last_id + 1);
                let first = producer.sent(id, route, give_up_at);
                let context = self.context(now, newest, deadline);
                let sent = self.send(now, route, Owner::Batch(*key, first), request, context);
                assert_eq!(sent, id, "ids are given in order");
            }
        }
        self.producers = producers;
    }

    fn flush_subscriptions(&mut self, now: Time, route: Route) {
        if self.routing.is_confirmed() {
            self.leave_former_leaders(now, route.broker);
        }
        for key in keys(&self.consumers, |consumer| consumer.wants_stream(now, route.turn)) {
            let id = self.own(now, route, Owner::Subscription(key));
            let context = self.context(now, key.0, Time::NEVER);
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

    pub(super) fn send(
        &mut self,
        now: Time,
        route: Route,
        owner: Owner,
        request: Request,
        context: Context,
    ) -> RequestId {
        let id = self.own(now, route, owner);
        self.transmits.push_back(Transmit::Request { broker: route.broker, id, context, request });
        id
    }

    fn own(&mut self, now: Time, route: Route, owner: Owner) -> RequestId {
        self.last_id += 1;
        let id = RequestId(self.last_id);
        let owned = Owned { owner, broker: route.broker, turn: route.turn, sent_at: now };
        self.owners.insert(id, owned);
        id
    }

    pub(super) fn give_up_at(&self, now: Time) -> Time {
        now.after(self.routing.patience(self.config.attempt_timeout))
    }

    /// The context of an attempt for what was handed over when `key` was the newest key.
    pub(super) fn context(&self, now: Time, key: u64, deadline: Time) -> Context {
        let left = u32::try_from(now.until(deadline).as_millis()).unwrap_or(u32::MAX);
        Context {
            deadline_ms: left.clamp(1, DEADLINE_MS_MAX),
            seen: self.seen,
            tokens: self.tokens.iter().filter(|(_, came)| **came <= key).map(|(token, _)| *token).collect(),
            ..Context::default()
        }
    }
}

/// The keys of what meets a condition.
fn keys<K: Copy + Ord, V>(map: &BTreeMap<K, V>, meets: impl Fn(&V) -> bool) -> Vec<K> {
    map.iter().filter(|(_, value)| meets(value)).map(|(key, _)| *key).collect()
}

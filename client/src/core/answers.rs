//! What each answer means: for the routing, and for whoever asked.
//!
//! ```text
//!   answer ─► the routing: who leads, who is alive, how far the log is
//!          └► its owner:   a call (`calls.rs`), a batch, a subscription
//! ```

use super::{
    Event, ProducerKey, SubscriptionFailure, SubscriptionKey, Time, Transmit,
    owners::{Owned, Owner},
    producer::{News, Producer},
    schedule::Lane,
    session::Session,
};
use crate::protocol::{
    self, Changes, Class, Delivery, Offset, Refusal, RequestId, Response, Revision, SeenUpTo, Sequence,
};

impl Session {
    /// Takes the answer to an attempt, or a frame of a subscription.
    pub(super) fn answered(&mut self, now: Time, id: RequestId, owned: Owned, response: Response) {
        self.learn(now, owned, &response);
        if !matches!(owned.owner, Owner::Subscription(_)) {
            self.routing.took(owned.sent_at.until(now));
        }
        match owned.owner {
            Owner::Batch(key, first) => self.batch_answered(now, (key, first), id, response),
            Owner::Call(call) => {
                self.call_answered(now, call, id, response);
                self.reschedule(now, call.0);
            }
            Owner::Subscription(key) => self.subscription_answered(now, key, owned, id, response),
        }
    }

    fn batch_answered(
        &mut self,
        now: Time,
        (key, first): (ProducerKey, Sequence),
        id: RequestId,
        response: Response,
    ) {
        if response.is_final() {
            self.owners.remove(id);
        }
        let mut news = News::default();
        if let Some(producer) = self.producers.get_mut(&key) {
            let routing = &mut self.routing;
            producer.answered(now, first, id, response, |pauses| routing.pause(pauses), &mut news);
        }
        self.publish(news);
        self.reschedule(now, key.0);
    }

    /// What an answer says about where to send, and about how far the log is.
    fn learn(&mut self, now: Time, owned: Owned, response: &Response) {
        match response {
            Response::Refused(Refusal::NotLeader { leader }) => {
                self.routing.turn_away(now, owned.turn, *leader);
            }
            Response::Refused(refusal) => match refusal.class() {
                Class::Elsewhere | Class::Unknown => self.routing.turn_away(now, owned.turn, None),
                Class::Later => {}
                Class::Final => self.routing.confirm(owned.turn),
            },
            Response::Appended(appended) => self.saw(owned, appended.end, Revision(0)),
            Response::Transacted(done) => self.saw(owned, done.end, done.revision),
            Response::Ranged(read) => self.saw(owned, read.end, read.revision),
            Response::End(end) | Response::Subscribed(end) => {
                self.saw(owned, end.end, end.revision);
            }
            Response::Delivery(delivery) => self.saw(owned, delivery.next, Revision(0)),
            Response::Changes(changes) => {
                let last = changes.items.iter().map(|changed| changed.now.modified).max();
                self.saw(owned, Offset(0), changes.until.or(last).unwrap_or_default());
            }
            _ => self.succeeded(owned),
        }
    }

    /// What was sent on no turn says nothing of who leads.
    fn succeeded(&mut self, owned: Owned) {
        match owned.turn {
            0 => self.routing.heard(owned.broker),
            _ => self.routing.succeeded(owned.broker),
        }
    }

    fn saw(&mut self, owned: Owned, end: Offset, revision: Revision) {
        self.succeeded(owned);
        let Some(lineage) = self.lineage else { return };
        let seen = self.seen.get_or_insert(SeenUpTo { lineage, ..SeenUpTo::default() });
        seen.end = seen.end.max(end);
        seen.revision = seen.revision.max(revision);
    }

    /// A producer's name is ours, or its session has begun.
    pub(super) fn opened(&mut self, now: Time, key: ProducerKey, state: protocol::Producer) {
        let Some(opening) = self.openings.remove(&key) else { return };
        if let Some(ttl) = opening.ttl() {
            self.kept.insert(now, key, state.id, ttl);
        }
        self.producers.insert(key, Producer::new(key, &state, opening.style));
        self.schedule.insert(key.0, Lane::Producers, Time::NEVER);
        self.events.push_back(Event::Opened { producer: key, state });
    }

    fn subscription_answered(
        &mut self,
        now: Time,
        subscription: SubscriptionKey,
        owned: Owned,
        id: RequestId,
        response: Response,
    ) {
        let Some(consumer) = self.consumers.get_mut(&subscription) else { return };
        match response {
            Response::Delivery(delivery) => {
                let (batches, sound) = consumer.delivered(&delivery);
                let (Delivery { names, end, .. }, next) = (delivery, consumer.position());
                let doubt = sound.err().map(|unsound| consumer.doubt(owned.broker, unsound));
                if doubt.is_none() || !batches.is_empty() {
                    self.events.push_back(Event::Records { subscription, batches, names, next, end });
                }
                match doubt {
                    None => {}
                    Some(Ok(())) => {
                        self.routing.disconnected(now, owned.broker);
                        self.give_up(now, owned.broker);
                    }
                    Some(Err(why)) => {
                        self.transmits.push_back(Transmit::Unsubscribe { broker: owned.broker, id });
                        self.end_subscription(subscription, id, why);
                    }
                }
            }
            Response::Refused(refusal) if refusal.class() == Class::Final => {
                self.end_subscription(subscription, id, SubscriptionFailure::Refused(refusal));
            }
            Response::Subscribed(_) => {} // the broker agrees: deliveries follow
            Response::Watching(consent) => {
                if let Some(watching) = &mut consumer.watching {
                    watching.consented(consent);
                }
            }
            Response::Changes(changes) => {
                let taken = consumer.watching.as_mut().and_then(|watching| watching.take(changes));
                consumer.attempts.resume();
                match taken {
                    Some(changes) if changes == Changes::default() => {}
                    Some(changes) => self.events.push_back(Event::Changes { subscription, changes }),
                    // Only a faulty broker tells something twice, or leaves something out.
                    None => {
                        self.routing.disconnected(now, owned.broker);
                        self.give_up(now, owned.broker);
                    }
                }
            }
            _ => self.subscription_closed(now, subscription, id),
        }
    }

    fn end_subscription(&mut self, subscription: SubscriptionKey, id: RequestId, why: SubscriptionFailure) {
        self.owners.remove(id);
        self.consumers.remove(&subscription);
        self.schedule.remove(subscription.0);
        self.events.push_back(Event::SubscriptionEnded { subscription, why });
    }

    pub(super) fn subscription_closed(&mut self, now: Time, subscription: SubscriptionKey, id: RequestId) {
        self.owners.remove(id);
        if let Some(consumer) = self.consumers.get_mut(&subscription)
            && consumer.closed(id)
        {
            let pause = self.routing.pause_of_many(consumer.attempts.pauses());
            consumer.attempts.pause(now, pause);
            self.reschedule(now, subscription.0);
        }
    }
}

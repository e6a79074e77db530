//! Selects the requests to send, their brokers, and the next wake-up time.
//!
//! All requests go to the router's target (the presumed leader), except reads that other brokers may serve. Calls are
//! sent as soon as there is a connection. A producer sends a single batch until the target is confirmed as the
//! leader, and then its whole window. The core visits only the items that are ready (`ready_queues.rs`), and
//! respects the limits on requests in flight (`in_flight_requests.rs`).

use std::time::Duration;

use super::{
    CallId, IoAction, LocalProducerId, LocalSubscriptionId, MonotonicInstant, TargetBroker,
    client_core::ClientCore,
    in_flight_requests::{RequestOwner, SentRequest},
    pending_call::CallOrigin,
    producer::Producer,
    ready_queues::RequestLane,
    request_attempts::RequestAttempts,
    routing::Route,
};
use crate::protocol::{BrokerId, RequestId, RequestMetadata, limits::DEADLINE_MS_MAX};

impl ClientCore {
    /// Queues all requests that can be sent now, and sets the next wake-up time.
    pub(super) fn flush(&mut self, now: MonotonicInstant) {
        self.scheduler.expired(now).into_iter().for_each(|key| self.reschedule(now, key));
        self.start_renewals(now);
        let wanted = self.flush_direct_calls(now);
        if let Some(route) = self.routing.route(now, &mut self.transmits) {
            self.on_route_change(now, route);
            self.flush_calls(now, RequestLane::Renewals, Some(route));
            self.flush_calls(now, RequestLane::Calls(TargetBroker::Leader), Some(route));
            self.flush_producers(now, route);
            self.flush_subscriptions(now, route);
            self.flush_probe(now, route);
        }
        self.routing.connect_standbys(now, &mut self.transmits);
        self.wake_at = self
            .routing
            .next_wake(now, &wanted)
            .min(self.scheduler.next_timer())
            .min(self.response_timer_expiry())
            .min(self.keep_alives.next_due());
    }

    /// Marks a call, producer or subscription as ready, sets its timer, and starts a producer's pending abort. Call
    /// this after every change to the item.
    pub(super) fn reschedule(&mut self, now: MonotonicInstant, key: u64) {
        let Some(lane) = self.scheduler.lane(key) else { return };
        let timer = match lane {
            RequestLane::Renewals | RequestLane::Calls(_) => {
                self.calls.get(&CallId(key)).map(|it| it.attempts.next_wake(now))
            }
            RequestLane::Subscriptions => {
                self.subscriptions.get(&LocalSubscriptionId(key)).map(|it| it.attempts.next_wake(now))
            }
            RequestLane::Producers => {
                let key = LocalProducerId(key);
                if let Some((request, deadline)) = self.producers.get_mut(&key).and_then(Producer::next_abort)
                {
                    self.start_call(
                        CallOrigin::Abort(key),
                        TargetBroker::Leader,
                        request,
                        RequestAttempts::new(deadline),
                    );
                }
                self.producers.get(&key).map(Producer::wake_at)
            }
            RequestLane::Probes => None,
        };
        self.scheduler.set_timer(key, timer.unwrap_or(MonotonicInstant::NEVER));
        self.scheduler.set_ready(key, lane, true);
    }

    pub(super) fn reschedule_all(&mut self, now: MonotonicInstant) {
        self.scheduler.handles().into_iter().for_each(|key| self.reschedule(now, key));
    }

    /// Reschedules all calls, producers and subscriptions if the router has switched brokers or confirmed its target as
    /// the leader.
    fn on_route_change(&mut self, now: MonotonicInstant, route: Route) {
        let current = (route.generation, route.is_confirmed);
        if std::mem::replace(&mut self.last_flush_route, current) != current {
            if route.is_confirmed {
                self.close_streams_on_non_leaders(now, route.broker);
            }
            self.reschedule_all(now);
        }
    }

    /// Sends the calls that do not go to the leader. Returns the specific brokers that these calls target.
    fn flush_direct_calls(&mut self, now: MonotonicInstant) -> Vec<BrokerId> {
        let (mut lane, mut wanted) = (RequestLane::Calls(TargetBroker::Leader), Vec::new());
        while let Some(next @ RequestLane::Calls(target)) = self.scheduler.ready_lane_after(lane) {
            lane = next;
            self.flush_calls(now, lane, None);
            wanted.extend(target.broker());
        }
        wanted
    }

    /// Flushes the producers round-robin, so that one with a full window cannot starve the others.
    fn flush_producers(&mut self, now: MonotonicInstant, route: Route) {
        let lane = RequestLane::Producers;
        let mut producers = std::mem::take(&mut self.producers);
        while !self.in_flight.is_full(route.broker, lane)
            && let Some(key) =
                self.scheduler.first_ready(lane, self.next_producer).or(self.scheduler.first_ready(lane, 0))
        {
            if let Some(producer) = producers.get_mut(&LocalProducerId(key)) {
                self.flush_producer(now, route, producer);
                self.scheduler.set_timer(key, producer.wake_at());
            }
            let is_full = self.in_flight.is_full(route.broker, lane);
            self.scheduler.set_ready(key, lane, is_full);
            self.next_producer = if is_full { key + 1 } else { self.next_producer };
        }
        self.producers = producers;
    }

    fn flush_producer(&mut self, now: MonotonicInstant, route: Route, producer: &mut Producer) {
        while !self.in_flight.is_full(route.broker, RequestLane::Producers)
            && let Some((request, as_of, deadline)) = producer.next_to_send(now, route)
            && (route.is_confirmed || !producer.has_batch_pending_at(route.broker))
        {
            let first = producer.record_sent(RequestId(self.last_request_id + 1), route.broker);
            let id = self.register_attempt(
                now,
                route,
                RequestLane::Producers,
                RequestOwner::Batch(producer.handle, first),
            );
            let tokens = self.tokens.required_for(&request, producer.scope.as_ref(), as_of);
            let context = RequestMetadata { tokens, ..self.request_metadata(now, deadline) };
            self.transmits.push_back(IoAction::Request { broker: route.broker, id, context, request });
        }
    }

    fn flush_subscriptions(&mut self, now: MonotonicInstant, route: Route) {
        let lane = RequestLane::Subscriptions;
        while let Some(key) = self.scheduler.first_ready(lane, 0).map(LocalSubscriptionId) {
            self.scheduler.set_ready(key.0, lane, false);
            if !self.subscriptions.get(&key).is_some_and(|consumer| consumer.wants_stream(now)) {
                continue;
            }
            let id = self.register_attempt(now, route, lane, RequestOwner::Subscription(key));
            let context = self.request_metadata(now, MonotonicInstant::NEVER);
            if let Some(consumer) = self.subscriptions.get_mut(&key) {
                consumer.on_stream_opened(id, route.broker, context.seen.unwrap_or_default().end);
                let (broker, request) = (route.broker, consumer.request());
                self.transmits.push_back(IoAction::Subscribe { broker, id, context, request });
            }
        }
    }

    /// Closes the stream of a subscription, and opens another one without a backoff.
    pub(super) fn reopen_stream(&mut self, now: MonotonicInstant, key: LocalSubscriptionId) {
        let Some(subscription) = self.subscriptions.get_mut(&key) else { return };
        let Some((id, broker)) = subscription.stream() else { return };
        subscription.on_stream_closed(id);
        self.in_flight.remove(id);
        self.transmits.push_back(IoAction::Unsubscribe { broker, id });
        self.reschedule(now, key.0);
    }

    /// Closes the subscription streams on all brokers but the leader, so that they are reopened there. A stream on a
    /// dead broker would otherwise stall until its connection times out.
    fn close_streams_on_non_leaders(&mut self, now: MonotonicInstant, leader: BrokerId) {
        let streams =
            self.subscriptions.iter().filter_map(|(key, consumer)| Some((*key, consumer.stream()?)));
        let stale: Vec<_> = streams.filter(|(_, (_, broker))| *broker != leader).collect();
        for (key, (id, broker)) in stale {
            self.transmits.push_back(IoAction::Unsubscribe { broker, id });
            self.on_subscription_closed(now, key, id);
        }
    }

    /// Registers a new attempt. Its id is `last_id + 1`.
    pub(super) fn register_attempt(
        &mut self,
        now: MonotonicInstant,
        route: Route,
        lane: RequestLane,
        owner: RequestOwner,
    ) -> RequestId {
        self.last_request_id += 1;
        let id = RequestId(self.last_request_id);
        self.in_flight.insert(
            id,
            SentRequest { owner, lane, broker: route.broker, generation: route.generation, sent_at: now },
        );
        id
    }

    /// Returns how long this broker may send nothing while a request waits for it.
    pub(super) fn response_timeout(&self, broker: BrokerId) -> Duration {
        self.routing.response_timeout(broker, self.config.response_timeout)
    }

    /// Builds the request metadata of an attempt, without fencing tokens.
    pub(super) fn request_metadata(
        &self,
        now: MonotonicInstant,
        deadline: MonotonicInstant,
    ) -> RequestMetadata {
        let remaining = u32::try_from(now.until(deadline).as_millis()).unwrap_or(u32::MAX);
        RequestMetadata {
            timeout_ms: remaining.clamp(1, DEADLINE_MS_MAX),
            seen: self.last_seen,
            ..RequestMetadata::default()
        }
    }
}

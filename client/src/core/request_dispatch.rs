//! Selects the requests to send, their brokers, and the next wake-up time.
//!
//! All requests go to the router's target (the presumed leader), except reads that other brokers may serve, and
//! subscriptions (`subscription_dispatch.rs`). Calls are sent as soon as there is a connection. A producer sends a
//! single batch until the target is confirmed as the leader, and then its whole window. The core visits only the items
//! that are ready (`ready_queues.rs`), and respects the limits on requests in flight (`in_flight_requests.rs`).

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
    pub(super) fn flush_ready_requests(&mut self, now: MonotonicInstant) {
        self.scheduler.expired_handles(now).into_iter().for_each(|key| self.reschedule_handle(now, key));
        self.start_session_renewals(now);
        let wanted = self.flush_non_leader_calls(now);
        if let Some(route) = self.router.try_route_to_leader(now, &mut self.pending_io_actions) {
            self.reschedule_if_route_changed(now, route);
            self.flush_calls(now, RequestLane::Renewals, Some(route));
            self.flush_calls(now, RequestLane::Calls(TargetBroker::Leader), Some(route));
            self.flush_producers(now, route);
            self.flush_subscriptions(now, route);
            self.send_probe_if_needed(now, route);
        }

        self.router.connect_standbys(now, &mut self.pending_io_actions);
        self.wake_at = self
            .router
            .next_wake(now, &wanted)
            .min(self.scheduler.next_timer())
            .min(self.response_timer_expiry())
            .min(self.follower_accept_deadline)
            .min(self.keep_alives.next_renewal_at());
    }

    /// Marks a call, producer or subscription as ready, sets its timer, and starts a producer's pending abort. Call
    /// this after every change to the item.
    pub(super) fn reschedule_handle(&mut self, now: MonotonicInstant, key: u64) {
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
                if let Some((request, deadline)) =
                    self.producers.get_mut(&key).and_then(Producer::next_abort_request)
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
        self.scheduler.handles().into_iter().for_each(|key| self.reschedule_handle(now, key));
    }

    /// Reschedules all calls, producers and subscriptions if the router has switched brokers or confirmed its target as
    /// the leader.
    fn reschedule_if_route_changed(&mut self, now: MonotonicInstant, route: Route) {
        let current = (route.routing_generation, route.is_broker_confirmed);
        if std::mem::replace(&mut self.last_flush_route, current) != current {
            self.reschedule_all(now);
        }
    }

    /// Sends the calls that do not go to the leader. Returns the specific brokers that these calls target.
    fn flush_non_leader_calls(&mut self, now: MonotonicInstant) -> Vec<BrokerId> {
        let mut lane = RequestLane::Calls(TargetBroker::Leader);
        let mut wanted = Vec::new();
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
        while !self.in_flight.is_lane_full(route.broker, lane)
            && let Some(key) = self
                .scheduler
                .first_ready_handle(lane, self.next_producer_to_flush)
                .or(self.scheduler.first_ready_handle(lane, 0))
        {
            if let Some(producer) = producers.get_mut(&LocalProducerId(key)) {
                self.flush_producer(now, route, producer);
                self.scheduler.set_timer(key, producer.wake_at());
            }
            let is_full = self.in_flight.is_lane_full(route.broker, lane);
            self.scheduler.set_ready(key, lane, is_full);
            self.next_producer_to_flush = if is_full { key + 1 } else { self.next_producer_to_flush };
        }
        self.producers = producers;
    }

    fn flush_producer(&mut self, now: MonotonicInstant, route: Route, producer: &mut Producer) {
        let batch_bytes = producer.batch_sizer.batch_bytes_limit(self.longest_round_trip());
        while !self.in_flight.is_lane_full(route.broker, RequestLane::Producers)
            && let Some((request, as_of, deadline)) = producer.next_request_to_send(now, route, batch_bytes)
            && (route.is_broker_confirmed || !producer.has_batch_pending_at(route.broker))
        {
            let first = producer.mark_batch_sent(RequestId(self.last_request_id + 1), route.broker);
            let id = self.register_attempt(
                now,
                route,
                RequestLane::Producers,
                RequestOwner::Batch(producer.handle, first),
            );

            let tokens =
                self.fencing_tokens.required_for_request(&request, producer.fence_scope.as_ref(), as_of);
            let context = RequestMetadata { tokens, ..self.request_metadata(now, deadline) };
            self.pending_io_actions.push_back(IoAction::Request {
                broker: route.broker,
                id,
                context,
                request,
            });
        }
    }

    /// Registers a new attempt. Its id is `last_request_id + 1`.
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
            SentRequest {
                owner,
                lane,
                broker: route.broker,
                routing_generation: route.routing_generation,
                sent_at: now,
            },
        );
        id
    }

    /// Returns how long this broker may send nothing while a request waits for it.
    pub(super) fn response_timeout(&self, broker: BrokerId) -> Duration {
        self.router.response_timeout(broker, self.config.response_timeout_min)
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
            seen: self.last_seen_position,
            ..RequestMetadata::default()
        }
    }
}

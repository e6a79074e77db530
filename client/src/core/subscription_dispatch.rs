//! Opens the streams of subscriptions and watches, and moves them between brokers.
//!
//! The streams of a client are on one follower if there is a usable one (`routing/followers.rs`). The leader serves
//! them otherwise, and always serves the watches of sequor's own keys. A stream on a follower starts with a
//! linearizable read, so it never starts in a state older than the one that the previous stream has reported.

use super::{
    IoAction, LocalSubscriptionId, MonotonicInstant,
    client_core::ClientCore,
    in_flight_requests::{RequestOwner, SentRequest},
    ready_queues::RequestLane,
    routing::Route,
    subscription::Subscription,
};
use crate::protocol::{BrokerId, ReadConsistency, RequestId, RequestMetadata};

/// Number of response timeouts within which a follower must accept a stream. It has to ask the leader first.
const SUBSCRIBE_RESPONSE_TIMEOUTS: u32 = 2;

/// The brokers that should serve a client's streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SubscriptionRoutes {
    to_leader: Route,
    follower: Option<BrokerId>,
}

impl SubscriptionRoutes {
    fn route(self, subscription: &Subscription) -> Route {
        self.follower.filter(|_| !subscription.needs_leader()).map_or(self.to_leader, Route::direct)
    }
}

impl ClientCore {
    /// Moves the streams if another broker should serve them, and opens those that are due.
    pub(super) fn flush_subscriptions(&mut self, now: MonotonicInstant, to_leader: Route) {
        if self.subscriptions.is_empty() {
            return;
        }

        let routes = SubscriptionRoutes { to_leader, follower: self.router.subscription_follower(now) };
        if self.subscription_routes.replace(routes) != Some(routes) {
            self.reroute_subscriptions(now, routes);
        }

        let lane = RequestLane::Subscriptions;
        while let Some(key) = self.scheduler.first_ready_handle(lane, 0).map(LocalSubscriptionId) {
            if let Some(subscription) = self.subscriptions.get(&key).filter(|it| it.should_open_stream(now)) {
                if subscription.may_start_with_bulk_data()
                    && self.router.start_or_check_follower_wait(now, &mut self.pending_io_actions)
                {
                    return;
                }
                self.open_subscription_stream(now, key, routes.route(subscription));
            }
            self.scheduler.set_ready(key.0, lane, false);
        }
    }

    fn open_subscription_stream(&mut self, now: MonotonicInstant, key: LocalSubscriptionId, route: Route) {
        let broker = route.broker;
        let is_follower = route == Route::direct(route.broker);
        let id =
            self.register_attempt(now, route, RequestLane::Subscriptions, RequestOwner::Subscription(key));
        let reads = if is_follower { ReadConsistency::Any } else { ReadConsistency::Leader };
        let context = RequestMetadata { reads, ..self.request_metadata(now, MonotonicInstant::NEVER) };
        if is_follower && self.follower_accept_deadline == MonotonicInstant::NEVER {
            self.restart_follower_accept_timer(now, broker);
        }
        if let Some(subscription) = self.subscriptions.get_mut(&key) {
            subscription.on_stream_opened(id, broker, context.seen.unwrap_or_default().end);
            let request = subscription.resume_request();
            self.pending_io_actions.push_back(IoAction::Subscribe { broker, id, context, request });
        }
    }

    /// Closes each stream that is not on the broker of its confirmed route, so that it is reopened there. A stream on a
    /// dead broker would otherwise stall until its connection times out.
    fn reroute_subscriptions(&mut self, now: MonotonicInstant, routes: SubscriptionRoutes) {
        let misplaced = self.subscriptions.iter().filter_map(|(key, subscription)| {
            let route = routes.route(subscription);
            let (id, broker) = subscription.active_stream()?;
            (route.is_broker_confirmed && route.broker != broker).then_some((*key, id, broker))
        });
        for (key, id, broker) in misplaced.collect::<Vec<_>>() {
            if self.router.leader() == Some(broker) {
                self.reopen_stream(now, key);
            } else {
                // The failure of a broker moves the streams of many clients at once, so they back off.
                self.pending_io_actions.push_back(IoAction::Unsubscribe { broker, id });
                self.on_subscription_closed(now, key, id);
            }
        }
    }

    /// Replaces the stream `id`, which the driver has stopped reading because the application was slow. The new stream
    /// starts after the last response that the core has received.
    pub fn resume_subscription(&mut self, now: MonotonicInstant, id: RequestId) {
        if let Some(key) = self.subscription_for_stream(id) {
            self.reopen_stream(now, key);
            self.schedule_flush(now);
        }
    }

    /// Closes the stream of a subscription, and opens another one without a backoff.
    pub(super) fn reopen_stream(&mut self, now: MonotonicInstant, key: LocalSubscriptionId) {
        let Some(subscription) = self.subscriptions.get_mut(&key) else { return };
        let Some((id, broker)) = subscription.active_stream() else { return };
        subscription.on_stream_closed(id);
        self.in_flight.remove(id);
        self.pending_io_actions.push_back(IoAction::Unsubscribe { broker, id });
        self.reschedule_handle(now, key.0);
    }

    /// Gives a follower more time to accept the next stream.
    pub(super) fn restart_follower_accept_timer(&mut self, now: MonotonicInstant, follower: BrokerId) {
        self.follower_accept_deadline =
            now.after(self.response_timeout(follower) * SUBSCRIBE_RESPONSE_TIMEOUTS);
    }

    /// Avoids a follower that has accepted no stream in time.
    pub(super) fn expire_follower_accept_timer(&mut self, now: MonotonicInstant) {
        if self.follower_accept_deadline > now {
            return;
        }
        self.follower_accept_deadline = MonotonicInstant::NEVER;
        let starting = self.subscriptions.values().filter(|subscription| !subscription.is_stream_accepted);
        let mut attempts =
            starting.filter_map(|subscription| self.in_flight.get(subscription.active_stream()?.0));
        if let Some(attempt) = attempts.find(SentRequest::bypasses_leader_routing) {
            self.router.avoid_follower(now, attempt.broker);
        }
    }
}

//! Handles a response: updates the router, and passes the response to the owner of the request.
//!
//! ```text
//!   response ─► the routing: the leader, broker liveness, the read watermark
//!            └► its owner:   a call (`request_retry.rs`), a batch, a subscription or a probe
//! ```

use super::{
    ClientCoreEvent, IoAction, LocalProducerId, LocalSubscriptionId, MonotonicInstant, SubscriptionFailure,
    client_core::ClientCore,
    in_flight_requests::{RequestOwner, SentRequest},
    producer::{Producer, ProducerOutput},
    ready_queues::RequestLane,
};
use crate::protocol::{
    self, LastSeenLogPosition, Offset, Rejection, RequestId, Response, RetryClass, Revision, Sequence,
    SubscriptionBatches, WatchBatch,
};

impl ClientCore {
    /// Handles the response to an attempt, or a frame of a subscription.
    pub(super) fn on_response(
        &mut self,
        now: MonotonicInstant,
        id: RequestId,
        attempt: SentRequest,
        response: Response,
    ) {
        if !matches!(attempt.owner, RequestOwner::Probe) {
            self.update_routing(now, attempt, &response);
        }
        if !matches!(attempt.owner, RequestOwner::Subscription(_)) {
            self.router.record_latency(attempt.broker, attempt.sent_at.until(now));
        }

        match attempt.owner {
            RequestOwner::Batch(key, first) => self.on_batch_response(now, (key, first), id, response),
            RequestOwner::Call(call) => {
                self.on_call_response(now, call, id, response);
                self.reschedule_handle(now, call.0);
            }
            RequestOwner::Subscription(key) => self.on_subscription_response(now, key, attempt, id, response),
            RequestOwner::Probe => {
                self.in_flight.remove(id);
                self.on_probe_response(now, attempt, &response);
            }
        }
    }

    fn on_batch_response(
        &mut self,
        now: MonotonicInstant,
        (key, first): (LocalProducerId, Sequence),
        id: RequestId,
        response: Response,
    ) {
        if response.is_final() {
            self.in_flight.remove(id);
        }

        let mut output = ProducerOutput::default();
        if let Some(producer) = self.producers.get_mut(&key) {
            let routing = &mut self.router;
            producer.on_response(now, first, id, response, |pauses| routing.retry_delay(pauses), &mut output);
        }
        self.apply_producer_output(output);
        self.reschedule_handle(now, key.0);
    }

    /// Updates the router, and the last seen log position (for monotonic reads), from a response.
    fn update_routing(&mut self, now: MonotonicInstant, attempt: SentRequest, response: &Response) {
        match response {
            Response::Rejected(Rejection::NotLeader { leader }) if attempt.bypasses_leader_routing() => {
                self.router.redirect_from(now, attempt.broker, *leader);
            }
            Response::Rejected(Rejection::NotLeader { leader }) => {
                self.router.redirect(now, attempt.routing_generation, *leader);
            }
            Response::Rejected(rejection) => match rejection.retry_class() {
                RetryClass::OtherBroker | RetryClass::Unknown => {
                    self.router.redirect(now, attempt.routing_generation, None);
                }
                RetryClass::Backoff => {}
                RetryClass::Permanent => self.router.confirm_presumed_leader(attempt.routing_generation),
            },
            Response::Append(appended) | Response::Stage(appended) => {
                self.advance_last_seen_position(attempt, appended.end, Revision(0));
            }
            Response::Txn(done) => self.advance_last_seen_position(attempt, done.end, done.revision),
            Response::Range(read) => self.advance_last_seen_position(attempt, read.end, read.revision),
            Response::GetEnd(end) | Response::Subscribe(end) => {
                self.advance_last_seen_position(attempt, end.end, end.revision);
            }
            Response::Delivery(delivery) => {
                // `next` may be a topic offset, which is only a lower bound for the end of the log.
                let last = delivery.batches().flatten().last().map(|stored| stored.position.offset.plus(1));
                self.advance_last_seen_position(
                    attempt,
                    delivery.next.max(last.unwrap_or_default()),
                    Revision(0),
                );
            }
            Response::Changes(changes) => {
                let last = changes.items.iter().map(|changed| changed.current.modified).max();
                self.advance_last_seen_position(
                    attempt,
                    Offset(0),
                    changes.until.or(last).unwrap_or_default(),
                );
            }
            _ => self.record_success(attempt),
        }
    }

    /// Records a successful response. A request that was sent directly to a broker (generation 0) says nothing about
    /// the leader.
    fn record_success(&mut self, attempt: SentRequest) {
        if attempt.bypasses_leader_routing() {
            self.router.mark_alive(attempt.broker);
        } else {
            self.router.record_success(attempt.broker);
        }
    }

    fn advance_last_seen_position(&mut self, attempt: SentRequest, end: Offset, revision: Revision) {
        self.record_success(attempt);
        let Some(timeline) = self.timeline else { return };
        let seen = self
            .last_seen_position
            .get_or_insert(LastSeenLogPosition { timeline, ..LastSeenLogPosition::default() });
        seen.end = seen.end.max(end);
        seen.revision = seen.revision.max(revision);
    }

    /// Completes the opening of a named producer or a session.
    pub(super) fn on_producer_opened(
        &mut self,
        now: MonotonicInstant,
        key: LocalProducerId,
        state: protocol::ProducerInfo,
    ) {
        let Some(opening) = self.pending_producer_opens.remove(&key) else { return };
        if let Some(ttl) = opening.session_ttl() {
            self.keep_alives.insert(now, key, state.id, ttl);
        }
        self.producers.insert(key, Producer::new(key, &state, opening.options));
        self.scheduler.insert(key.0, RequestLane::Producers, MonotonicInstant::NEVER);
        self.events.push_back(ClientCoreEvent::Opened { producer: key, state });
    }

    fn on_subscription_response(
        &mut self,
        now: MonotonicInstant,
        subscription: LocalSubscriptionId,
        attempt: SentRequest,
        id: RequestId,
        response: Response,
    ) {
        if attempt.bypasses_leader_routing()
            && matches!(response, Response::Subscribe(_) | Response::Watch(_))
        {
            self.restart_follower_accept_timer(now, attempt.broker);
        }
        let Some(consumer) = self.subscriptions.get_mut(&subscription) else { return };
        consumer.is_stream_accepted = true;

        match response {
            Response::Delivery(delivery) => {
                let (batches, validity) = consumer.on_delivery(&delivery);
                let SubscriptionBatches { names, end, .. } = delivery;
                let next = consumer.position();
                let retry = validity.err().map(|error| consumer.on_invalid_delivery(attempt.broker, error));
                if retry.is_none() || !batches.is_empty() {
                    self.events.push_back(ClientCoreEvent::Records {
                        subscription,
                        batches,
                        names,
                        next,
                        end,
                    });
                }

                match retry {
                    None => {}
                    Some(Ok(())) => {
                        self.router.on_disconnected(now, attempt.broker);
                        self.drop_connection(now, attempt.broker);
                    }
                    Some(Err(reason)) => {
                        self.pending_io_actions
                            .push_back(IoAction::Unsubscribe { broker: attempt.broker, id });
                        self.end_subscription(subscription, id, reason);
                    }
                }
            }
            Response::Rejected(rejection) if rejection.retry_class() == RetryClass::Permanent => {
                self.end_subscription(subscription, id, SubscriptionFailure::Rejected(rejection));
            }
            Response::Subscribe(bounds) => consumer.topic_id = consumer.topic_id.or(bounds.topic_id),
            Response::Watch(response) => {
                if let Some(watching) = &mut consumer.watch {
                    watching.on_started(response);
                }
            }
            Response::Changes(changes) => {
                let deduplicated =
                    consumer.watch.as_mut().and_then(|watching| watching.deduplicate_and_advance(changes));
                consumer.attempts.reset_backoff();

                match deduplicated {
                    Some(changes) if changes == WatchBatch::default() => {}
                    Some(changes) => {
                        self.events.push_back(ClientCoreEvent::Changes { subscription, changes });
                    }
                    // Only a faulty broker repeats or omits a change.
                    None => {
                        self.router.on_disconnected(now, attempt.broker);
                        self.drop_connection(now, attempt.broker);
                    }
                }
            }
            _ => self.on_stream_ended_by_broker(now, subscription, attempt, id),
        }
    }

    /// Handles a stream that its broker does not serve any longer. The subscription continues at another broker.
    pub(super) fn on_stream_ended_by_broker(
        &mut self,
        now: MonotonicInstant,
        subscription: LocalSubscriptionId,
        attempt: SentRequest,
        id: RequestId,
    ) {
        if attempt.bypasses_leader_routing() {
            self.router.avoid_follower(now, attempt.broker);
        }
        self.on_subscription_closed(now, subscription, id);
    }

    fn end_subscription(
        &mut self,
        subscription: LocalSubscriptionId,
        id: RequestId,
        reason: SubscriptionFailure,
    ) {
        self.in_flight.remove(id);
        self.subscriptions.remove(&subscription);
        self.scheduler.remove(subscription.0);
        self.events.push_back(ClientCoreEvent::SubscriptionEnded { subscription, reason });
    }

    pub(super) fn on_subscription_closed(
        &mut self,
        now: MonotonicInstant,
        subscription: LocalSubscriptionId,
        id: RequestId,
    ) {
        self.in_flight.remove(id);
        if let Some(consumer) = self.subscriptions.get_mut(&subscription)
            && consumer.on_stream_closed(id)
        {
            let pause = self.router.resubscribe_delay(consumer.attempts.backoff_count());
            consumer.attempts.back_off(now, pause);
            self.reschedule_handle(now, subscription.0);
        }
    }
}

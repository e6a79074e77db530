//! The entry point of the client core. It combines routing, producers, subscriptions and calls, and assigns request
//! ids.
//!
//! The driver runs a short loop: it reports what happened, performs every I/O action, delivers every event, and sleeps
//! until `next_timeout`. The methods take the current time, which must never decrease.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    CallId, ClientCoreEvent, EnqueueError, IoAction, LocalProducerId, LocalSubscriptionId, MonotonicInstant,
    NotAppliedError, ProducerOptions, SequenceMode, Transaction,
    fencing_tokens::FencingTokens,
    in_flight_requests::{InFlightRequests, RequestOwner},
    keep_alive::KeepAliveSchedule,
    leader_probe::ResponseTimer,
    open_producer::PendingProducerOpen,
    pending_call::{CallOrigin, PendingCall, TargetBroker},
    producer::{Producer, ProducerOutput},
    ready_queues::{RequestLane, RequestScheduler},
    request_attempts::RequestAttempts,
    routing::{BrokerRouter, ExponentialBackoff},
    subscription::Subscription,
    subscription_dispatch::SubscriptionRoutes,
};
use crate::protocol::{
    BrokerId, ClusterId, FenceScope, IdempotencyKey, Instance, InvalidRequestPart, LastSeenLogPosition,
    Member, Offset, ProtocolFeature, RecordFilter, Rejection, Request, RequestId, Response, Sequence,
    ServerHello, StageTarget, Timeline, Token, VERSION, VERSION_MIN, WatchQuery, batch::BatchBuilder,
    limits::DEADLINE_MS_MAX,
};

/// How much longer the brokers keep an idempotency key than the client retries its transaction.
const IDEMPOTENCY_MARGIN: Duration = Duration::from_secs(1);
/// The maximum request timeout. It also caps the lifetime of an idempotency key.
const TIMEOUT_MAX: Duration = Duration::from_millis(DEADLINE_MS_MAX as u64);

/// The configuration of the client core.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The bootstrap brokers, at least one. The client discovers the others from them.
    pub bootstrap_brokers: Vec<Member>,
    /// The minimum timeout for connecting, including the hellos. It grows with the round-trip time, and is doubled
    /// before the client's first success.
    pub connect_timeout_min: Duration,
    /// The minimum time for which a broker may send nothing while a request waits for it, before the client tries
    /// another broker. It grows with the round-trip time, the average latency and consecutive timeouts. A good value is
    /// slightly longer than an election.
    pub response_timeout_min: Duration,
    /// The initial retry backoff. It doubles with each retry.
    pub backoff_min: Duration,
    /// The maximum retry backoff.
    pub backoff_max: Duration,
}

impl Config {
    /// Creates a configuration with the default timeouts.
    #[must_use]
    pub fn new(cluster: ClusterId, bootstrap_brokers: Vec<Member>) -> Self {
        Self {
            cluster,
            bootstrap_brokers,
            connect_timeout_min: Duration::from_secs(2),
            response_timeout_min: Duration::from_millis(350),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(500),
        }
    }
}

/// The sans-io state machine of one client of a cluster.
///
/// Calls, producers and subscriptions are identified by *handles* from one counter (`last_allocated_handle`). Fencing
/// tokens draw from the same counter, which orders them relative to requests.
///
/// Invariants:
/// - each id in `in_flight` is an attempt whose response its owner still needs;
/// - every command that returns a handle gets exactly one final event (one per part, if a batch is split), unless the
///   caller closes the handle first;
/// - `scheduler` has an item for each entry of `calls`, `producers` and `subscriptions`.
#[derive(Debug)]
pub struct ClientCore {
    pub(super) config: Config,
    pub(super) rng: ChaCha8Rng,
    pub(super) router: BrokerRouter,
    pub(super) response_timer: Option<ResponseTimer>,
    pub(super) timeline: Option<Timeline>,
    pub(super) last_seen_position: Option<LastSeenLogPosition>,
    /// The last log time in milliseconds that a broker reported, and when it was received.
    pub(super) last_reported_log_time_ms: (u64, MonotonicInstant),
    pub(super) fencing_tokens: FencingTokens,
    pub(super) pending_producer_opens: BTreeMap<LocalProducerId, PendingProducerOpen>,
    pub(super) producers: BTreeMap<LocalProducerId, Producer>,
    pub(super) keep_alives: KeepAliveSchedule,
    /// The pending calls. They are boxed, because each removal from the map moves the neighbouring entries.
    pub(super) calls: BTreeMap<CallId, Box<PendingCall>>,
    /// The calls that open a producer or abort its sequence numbers.
    pub(super) producer_control_calls: BTreeSet<(LocalProducerId, CallId)>,
    pub(super) subscriptions: BTreeMap<LocalSubscriptionId, Subscription>,
    /// The routes to which the streams of the subscriptions were last moved.
    pub(super) subscription_routes: Option<SubscriptionRoutes>,
    /// The time by which the follower must accept another stream, if one waits for that.
    pub(super) follower_accept_deadline: MonotonicInstant,
    pub(super) in_flight: InFlightRequests,
    pub(super) scheduler: RequestScheduler,
    /// The routing generation at the last flush, and whether its target was confirmed as the leader.
    pub(super) last_flush_route: (u64, bool),
    /// The handle of the producer at which the round-robin resumes when there is capacity again.
    pub(super) next_producer_to_flush: u64,
    pub(super) last_request_id: u64,
    pub(super) last_allocated_handle: u64,
    pub(super) wake_at: MonotonicInstant,
    /// The time of the last input that has not been flushed yet.
    unflushed_input_at: Option<MonotonicInstant>,
    pub(super) pending_io_actions: VecDeque<IoAction>,
    pub(super) events: VecDeque<ClientCoreEvent>,
}

impl ClientCore {
    /// Creates a client core, which immediately requests its first connection. All randomness is derived from `seed`.
    ///
    /// # Panics
    ///
    /// Panics if the configuration has no brokers.
    #[must_use]
    pub fn new(config: Config, seed: u64, now: MonotonicInstant) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let backoff = ExponentialBackoff { min: config.backoff_min, max: config.backoff_max };
        let routing_rng = ChaCha8Rng::from_rng(&mut rng);
        let router =
            BrokerRouter::new(&config.bootstrap_brokers, backoff, config.connect_timeout_min, routing_rng);
        let mut core = Self {
            config,
            rng,
            router,
            response_timer: None,
            timeline: None,
            last_seen_position: None,
            last_reported_log_time_ms: (0, now),
            fencing_tokens: FencingTokens::default(),
            pending_producer_opens: BTreeMap::new(),
            producers: BTreeMap::new(),
            keep_alives: KeepAliveSchedule::default(),
            calls: BTreeMap::new(),
            producer_control_calls: BTreeSet::new(),
            subscriptions: BTreeMap::new(),
            subscription_routes: None,
            follower_accept_deadline: MonotonicInstant::NEVER,
            in_flight: InFlightRequests::default(),
            scheduler: RequestScheduler::default(),
            last_flush_route: (0, false),
            next_producer_to_flush: 0,
            last_request_id: 0,
            last_allocated_handle: 0,
            wake_at: now,
            unflushed_input_at: None,
            pending_io_actions: VecDeque::new(),
            events: VecDeque::new(),
        };
        core.schedule_flush(now);
        core
    }

    /// Opens a named producer. It starts at the producer's next sequence number or at an earlier one, in which case the
    /// committed records are compared and deduplicated. Ends with [`ClientCoreEvent::Opened`] or
    /// [`ClientCoreEvent::OpenFailed`].
    pub fn open_producer(
        &mut self,
        now: MonotonicInstant,
        name: &str,
        options: ProducerOptions,
        deadline: MonotonicInstant,
    ) -> LocalProducerId {
        let key = LocalProducerId(self.allocate_handle());
        let instance = Instance(self.rng.random());
        self.start_opening_producer(
            now,
            key,
            PendingProducerOpen::new(name.to_owned(), instance, options),
            deadline,
        );
        key
    }

    /// Opens an anonymous producer with a session of the given TTL. The client renews the session until the producer is
    /// closed. Its sequence numbers start at 0 and have no external meaning. Ends with [`ClientCoreEvent::Opened`] or
    /// [`ClientCoreEvent::OpenFailed`].
    pub fn open_anonymous_producer(
        &mut self,
        now: MonotonicInstant,
        ttl: Duration,
        options: ProducerOptions,
        deadline: MonotonicInstant,
    ) -> LocalProducerId {
        let key = LocalProducerId(self.allocate_handle());
        let instance = Instance(self.rng.random());
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let options =
            ProducerOptions { first_sequence: None, sequence_mode: SequenceMode::Internal, ..options };
        self.start_opening_producer(
            now,
            key,
            PendingProducerOpen::for_session(instance, ttl_ms, options),
            deadline,
        );
        key
    }

    fn start_opening_producer(
        &mut self,
        now: MonotonicInstant,
        key: LocalProducerId,
        opening: PendingProducerOpen,
        deadline: MonotonicInstant,
    ) {
        self.start_call(
            CallOrigin::Opening(key),
            TargetBroker::Leader,
            opening.current_request(),
            RequestAttempts::new(deadline),
        );
        self.pending_producer_opens.insert(key, opening);
        self.schedule_flush(now);
    }

    /// Assigns the producer's next sequence numbers to a batch, and queues it. Returns the first sequence number, which
    /// identifies the batch in events. The queue is unbounded, so the caller must apply backpressure. The time until
    /// `deadline` starts again whenever another batch of the producer is acknowledged.
    ///
    /// # Errors
    ///
    /// Returns [`EnqueueError`] if the batch is empty, or if the producer is not open, is fenced or is broken. The
    /// batch is then dropped.
    pub fn append(
        &mut self,
        now: MonotonicInstant,
        producer: LocalProducerId,
        batch: BatchBuilder,
        deadline: MonotonicInstant,
    ) -> Result<Sequence, EnqueueError> {
        self.enqueue_batch(now, producer, batch, None, deadline)
    }

    /// Like [`ClientCore::append`], but stages the batch in a transaction. The offsets in its outcome are lower bounds.
    ///
    /// # Errors
    ///
    /// Fails like [`ClientCore::append`].
    pub fn stage(
        &mut self,
        now: MonotonicInstant,
        producer: LocalProducerId,
        batch: BatchBuilder,
        target: StageTarget,
        deadline: MonotonicInstant,
    ) -> Result<Sequence, EnqueueError> {
        self.enqueue_batch(now, producer, batch, Some(target), deadline)
    }

    fn enqueue_batch(
        &mut self,
        now: MonotonicInstant,
        producer: LocalProducerId,
        batch: BatchBuilder,
        target: Option<StageTarget>,
        deadline: MonotonicInstant,
    ) -> Result<Sequence, EnqueueError> {
        if batch.is_empty() {
            return Err(EnqueueError::Empty);
        }
        let open = self.producers.get_mut(&producer).ok_or(EnqueueError::NotOpen)?;
        let first = open.append(now, self.last_allocated_handle, batch, target, deadline)?;
        self.reschedule_handle(now, producer.0);
        self.schedule_flush(now);
        Ok(first)
    }

    /// Assigns the producer's next sequence numbers to a transaction, and queues it after all earlier writes. Returns
    /// the first sequence number, which identifies the transaction in events.
    ///
    /// # Errors
    ///
    /// Returns [`EnqueueError`] if the producer is not open, is fenced or is broken. The transaction is then dropped.
    pub fn transact(
        &mut self,
        now: MonotonicInstant,
        producer: LocalProducerId,
        transaction: Transaction,
        deadline: MonotonicInstant,
    ) -> Result<Sequence, EnqueueError> {
        let token_cutoff = self.fencing_token_cutoff(&transaction);
        let open = self.producers.get_mut(&producer).ok_or(EnqueueError::NotOpen)?;
        let first = open.transact(now, token_cutoff, transaction, deadline)?;
        self.reschedule_handle(now, producer.0);
        self.schedule_flush(now);
        Ok(first)
    }

    /// Sends a transaction with an idempotency key instead of a producer, so that it is applied at most once. It must
    /// not append records, and the client must have connected before. Ends as [`ClientCore::call`] does.
    pub fn transact_idempotent(
        &mut self,
        now: MonotonicInstant,
        transaction: Transaction,
        deadline: MonotonicInstant,
    ) -> CallId {
        let idempotency_key = self.new_idempotency_key(now, deadline);
        let token_cutoff = self.fencing_token_cutoff(&transaction);
        let call = self.call(now, transaction.into_idempotent_request(idempotency_key), deadline);
        self.calls.entry(call).and_modify(|pending| pending.fencing_token_cutoff = token_cutoff);
        call
    }

    /// Returns the cutoff for a transaction's fencing tokens, as a value of the handle counter. Tokens added after it
    /// are not sent. The cutoff can be in the past, because the transaction may have been queued before it reached the
    /// core.
    fn fencing_token_cutoff(&self, transaction: &Transaction) -> u64 {
        let before = transaction
            .newest_token_at_submit
            .and_then(|newest| self.fencing_tokens.cutoff_excluding_newer(newest));
        before.unwrap_or(self.last_allocated_handle)
    }

    /// Creates an idempotency key that stays valid until the deadline.
    pub(super) fn new_idempotency_key(
        &mut self,
        now: MonotonicInstant,
        deadline: MonotonicInstant,
    ) -> IdempotencyKey {
        let (reported_ms, reported_at) = self.last_reported_log_time_ms;
        // The margin covers clock drift between the broker and this machine.
        let ahead = reported_at.until(now) + now.until(deadline).min(TIMEOUT_MAX) + IDEMPOTENCY_MARGIN;
        let until_ms = reported_ms + u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX);
        IdempotencyKey { id: self.rng.random(), until_ms }
    }

    /// Closes a producer and abandons its in-flight writes. It gets no further events.
    pub fn close_producer(&mut self, producer: LocalProducerId) {
        self.pending_producer_opens.remove(&producer);
        self.scheduler.remove(producer.0);
        self.cancel_producer_calls(producer);
        let open = self.producers.remove(&producer);
        self.cancel_attempts(open.into_iter().flat_map(|open| open.pending_request_ids()));
    }

    /// Sends a request to the leader. Ends with [`ClientCoreEvent::CallSucceeded`], [`ClientCoreEvent::CallFailed`] or,
    /// for a write, [`ClientCoreEvent::CallUnknown`].
    pub fn call(
        &mut self,
        now: MonotonicInstant,
        request: impl Into<Request>,
        deadline: MonotonicInstant,
    ) -> CallId {
        self.call_to(now, TargetBroker::Leader, request, deadline)
    }

    /// Sends a read to the given target. A write always goes to the leader. Ends as [`ClientCore::call`] does.
    pub fn call_to(
        &mut self,
        now: MonotonicInstant,
        target: TargetBroker,
        request: impl Into<Request>,
        deadline: MonotonicInstant,
    ) -> CallId {
        self.schedule_flush(now);
        let request = request.into();
        let to = if request.is_write() { TargetBroker::Leader } else { target };
        let call = self.start_call(CallOrigin::Caller, to, request, RequestAttempts::new(deadline));
        if let Some(broker) = target.broker().filter(|broker| !self.router.is_known_broker(*broker)) {
            self.remove_call(call);
            self.events.push_back(ClientCoreEvent::CallFailed {
                call,
                reason: NotAppliedError::NoSuchBroker { broker },
            });
        }
        call
    }

    /// Sets additional fencing tokens for one call.
    pub fn set_call_fencing_tokens(&mut self, call: CallId, tokens: Vec<Token>) {
        if let Some(pending) = self.calls.get_mut(&call) {
            pending.extra_fencing_tokens = tokens;
        }
    }

    /// Adds a fencing token to all later writes to these scopes. With no scopes, adds it to every write that a fence
    /// can cover. Does nothing if the client already has the token.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::TooLarge`] if `scopes` is empty and the client already has
    /// [`UNSCOPED_TOKENS_MAX`](crate::protocol::limits::UNSCOPED_TOKENS_MAX) unscoped tokens.
    pub fn add_fencing_token(&mut self, token: Token, scopes: Vec<FenceScope>) -> Result<(), Rejection> {
        let key = self.allocate_handle();
        self.fencing_tokens.insert(token, scopes, key)
    }

    /// Returns the fencing tokens that may belong to a scope: those for this scope, and the unscoped ones.
    pub fn fencing_tokens(&self, scope: &FenceScope) -> impl Iterator<Item = Token> {
        self.fencing_tokens.candidates_for_scope(scope)
    }

    /// Stops sending a fencing token.
    pub fn remove_fencing_token(&mut self, token: Token) {
        self.fencing_tokens.remove(token);
    }

    /// Subscribes to the log from an offset. Emits [`ClientCoreEvent::Records`] until the caller unsubscribes, or
    /// [`ClientCoreEvent::SubscriptionEnded`] on failure.
    pub fn subscribe(&mut self, now: MonotonicInstant, from: Offset) -> LocalSubscriptionId {
        self.subscribe_filtered(now, from, RecordFilter::default())
    }

    /// Like [`ClientCore::subscribe`], but skips batches in which no record matches the filter.
    pub fn subscribe_filtered(
        &mut self,
        now: MonotonicInstant,
        from: Offset,
        filter: RecordFilter,
    ) -> LocalSubscriptionId {
        self.add_subscription(now, Subscription::filtered(from, filter))
    }

    /// Makes a filtered subscription emit [`ClientCoreEvent::Records`] as soon as the log has reached this offset. It
    /// otherwise reports skipped records only about once per second.
    pub fn request_progress_at(
        &mut self,
        now: MonotonicInstant,
        subscription: LocalSubscriptionId,
        offset: Offset,
    ) {
        if self.subscriptions.get_mut(&subscription).is_some_and(|state| state.request_progress_at(offset)) {
            self.reopen_stream(now, subscription);
            self.schedule_flush(now);
        }
    }

    /// Watches keys. Emits [`ClientCoreEvent::Changes`] until the caller unsubscribes, or
    /// [`ClientCoreEvent::SubscriptionEnded`] on failure.
    pub fn watch(&mut self, now: MonotonicInstant, watch: WatchQuery) -> LocalSubscriptionId {
        self.add_subscription(now, Subscription::for_watch(watch))
    }

    fn add_subscription(&mut self, now: MonotonicInstant, state: Subscription) -> LocalSubscriptionId {
        let key = LocalSubscriptionId(self.allocate_handle());
        self.subscriptions.insert(key, state);
        self.scheduler.insert(key.0, RequestLane::Subscriptions, MonotonicInstant::NEVER);
        self.schedule_flush(now);
        key
    }

    /// Cancels a subscription. It gets no further events.
    pub fn unsubscribe(&mut self, subscription: LocalSubscriptionId) {
        self.scheduler.remove(subscription.0);
        let stream = self.subscriptions.remove(&subscription).and_then(|state| state.active_stream());
        if let Some((id, broker)) = stream {
            self.in_flight.remove(id);
            self.pending_io_actions.push_back(IoAction::Unsubscribe { broker, id });
        }
    }

    /// Reports that a requested connection is established, and passes the broker's hello.
    pub fn handle_connected(&mut self, now: MonotonicInstant, broker: BrokerId, hello: &ServerHello) {
        if let Err(reason) = self.check_hello(broker, hello) {
            self.pending_io_actions.push_back(IoAction::Disconnect { broker });
            self.events.push_back(ClientCoreEvent::HandshakeFailed { broker, reason });
            return self.handle_disconnected(now, broker);
        }

        if self.router.on_connected(now, broker, &hello.members, hello.leader) {
            self.timeline = Some(hello.timeline);
            self.last_reported_log_time_ms = (hello.log_time_ms, now);
            self.events.push_back(ClientCoreEvent::Connected { broker });
        }
        self.schedule_flush(now);
    }

    fn check_hello(&self, broker: BrokerId, hello: &ServerHello) -> Result<(), Rejection> {
        if !(VERSION_MIN..=VERSION).contains(&hello.version) {
            return Err(Rejection::Unsupported { what: ProtocolFeature::Version(hello.version) });
        }
        if hello.cluster != self.config.cluster || hello.broker != broker {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Hello });
        }

        match self.timeline {
            Some(expected) if expected != hello.timeline => {
                Err(Rejection::TimelineMismatch { expected, found: hello.timeline })
            }
            _ => Ok(()),
        }
    }

    /// Reports the round-trip time that the transport has measured on the connection to a broker. Without that, the
    /// core derives it from the duration of the handshake, which includes any other delay.
    pub fn handle_rtt_sample(&mut self, broker: BrokerId, round_trip: Duration) {
        self.router.record_round_trip(broker, round_trip);
    }

    /// Reports the members that a broker of the cluster has named.
    pub fn handle_member_list(&mut self, now: MonotonicInstant, members: &[Member]) {
        self.router.update_members(members);
        self.router.switch_if_slow_to_connect(now);
        self.schedule_flush(now);
    }

    /// Reports that a large response from a broker is still arriving. The reads that wait for this broker are then not
    /// hedged, because the response of another broker would have to share the slow link.
    pub fn handle_partial_response(&mut self, now: MonotonicInstant, broker: BrokerId) {
        let hedge_at = now.after(self.response_timeout(broker));
        for call in self.calls.values_mut() {
            if matches!(call.target, TargetBroker::Any { .. }) && call.attempts.is_pending_at(broker) {
                call.attempts.delay_until(hedge_at);
            }
        }
    }

    /// Reports that a connection was lost or could not be established.
    pub fn handle_disconnected(&mut self, now: MonotonicInstant, broker: BrokerId) {
        self.router.on_disconnected(now, broker);
        self.mark_in_flight_lost(now, broker);
        self.schedule_flush(now);
    }

    /// Closes a connection that the router no longer uses.
    pub(super) fn drop_connection(&mut self, now: MonotonicInstant, broker: BrokerId) {
        self.pending_io_actions.push_back(IoAction::Disconnect { broker });
        self.mark_in_flight_lost(now, broker);
    }

    /// Marks all attempts that were sent to this broker as lost.
    fn mark_in_flight_lost(&mut self, now: MonotonicInstant, broker: BrokerId) {
        // Return early if nothing was in flight. A broker that is down fails every reconnect, which must not trigger a
        // scan of all calls, producers and subscriptions.
        if !self.in_flight.remove_all_sent_to(broker) {
            return;
        }

        let mut output = ProducerOutput::default();
        self.producers.values_mut().for_each(|producer| producer.on_disconnected(broker, &mut output));
        self.calls.values_mut().for_each(|pending| pending.attempts.on_disconnected(broker));

        for state in self.subscriptions.values_mut() {
            if state.on_disconnected(broker) {
                let pause = self.router.resubscribe_delay(state.attempts.backoff_count());
                state.attempts.back_off(now, pause);
            }
        }

        self.apply_producer_output(output);
        self.reschedule_all(now);
    }

    /// Handles a response, a frame of a subscription, or an unsolicited message from a broker.
    pub fn handle_response(
        &mut self,
        now: MonotonicInstant,
        broker: BrokerId,
        id: RequestId,
        response: Response,
    ) {
        // A delivery may have been buffered for a long time, so it does not prove that the broker is alive.
        if !matches!(response, Response::Delivery(_) | Response::Changes(_)) {
            self.router.mark_alive(broker);
            self.stop_response_timer(broker);
        }

        if let Response::LeaderChanged(changed) = response {
            if self.router.on_leader_changed(now, broker, changed) {
                self.drop_connection(now, changed.leader);
            }
            return self.schedule_flush(now);
        }

        if let Response::MembersChanged(members) = &response {
            return self.handle_member_list(now, members);
        }
        if let Response::FollowerUnreachable(follower) = response {
            self.router.avoid_follower(now, follower);
            return self.schedule_flush(now);
        }
        self.dispatch_response(now, broker, id, response);
    }

    /// Fails a request that could not be encoded, with the rejection that any broker would send.
    pub fn handle_unencodable_request(
        &mut self,
        now: MonotonicInstant,
        broker: BrokerId,
        id: RequestId,
        rejection: Rejection,
    ) {
        self.dispatch_response(now, broker, id, Response::Rejected(rejection));
    }

    fn dispatch_response(
        &mut self,
        now: MonotonicInstant,
        broker: BrokerId,
        id: RequestId,
        response: Response,
    ) {
        let Some(attempt) = self.in_flight.get(id).filter(|attempt| attempt.broker == broker) else {
            return;
        };
        self.on_response(now, id, attempt, response);
        self.schedule_flush(now);
    }

    /// Reports that a subscription's stream was closed without a final response.
    pub fn handle_stream_closed(&mut self, now: MonotonicInstant, broker: BrokerId, id: RequestId) {
        let Some(attempt) = self.in_flight.get(id).filter(|attempt| attempt.broker == broker) else {
            return;
        };
        if let RequestOwner::Subscription(key) = attempt.owner {
            self.on_stream_ended_by_broker(now, key, attempt, id);
            self.schedule_flush(now);
        }
    }

    /// Processes the timers that have expired at `now`.
    pub fn handle_timeout(&mut self, now: MonotonicInstant) {
        for broker in self.router.expire_connect_attempts(now) {
            self.drop_connection(now, broker);
        }
        self.expire_response_timer(now);
        self.expire_follower_accept_timer(now);

        let mut output = ProducerOutput::default();
        let expired = self.scheduler.expired_handles(now);
        for &key in &expired {
            if let Some(producer) = self.producers.get_mut(&LocalProducerId(key)) {
                producer.handle_timeouts(now, &mut output);
            }
        }

        self.apply_producer_output(output);
        for key in expired {
            self.expire_call_if_overdue(now, CallId(key));
            self.reschedule_handle(now, key);
        }
        self.schedule_flush(now);
    }

    /// Returns the next I/O action, if any. Requests to one broker must be sent in this order.
    pub fn poll_transmit(&mut self) -> Option<IoAction> {
        if let Some(now) = self.unflushed_input_at.take() {
            self.flush_ready_requests(now);
        }
        self.pending_io_actions.pop_front()
    }

    /// Returns the next event, if any.
    pub fn poll_event(&mut self) -> Option<ClientCoreEvent> {
        self.events.pop_front()
    }

    /// Returns the latest time at which to call [`ClientCore::handle_timeout`], or [`MonotonicInstant::NEVER`] if no
    /// timer is set. Call this after [`ClientCore::poll_transmit`] has returned `None`. The result is then later than
    /// the last `now` passed to any method.
    #[must_use]
    pub fn next_timeout(&self) -> MonotonicInstant {
        self.wake_at
    }

    /// Returns the known brokers of the cluster, ordered by id.
    pub fn brokers(&self) -> impl Iterator<Item = Member> {
        self.router.members()
    }

    /// Returns the leader, or `None` if it is unknown or not connected.
    #[must_use]
    pub fn leader(&self) -> Option<BrokerId> {
        self.router.leader()
    }

    /// Returns the round-trip time to the most distant broker that the client has connected to, or zero before the
    /// first connection.
    #[must_use]
    pub fn longest_round_trip(&self) -> Duration {
        self.router.longest_round_trip()
    }

    /// Returns the subscription that owns the stream with this request id.
    #[must_use]
    pub fn subscription_for_stream(&self, id: RequestId) -> Option<LocalSubscriptionId> {
        match self.in_flight.get(id)?.owner {
            RequestOwner::Subscription(key) => Some(key),
            RequestOwner::Call(_) | RequestOwner::Batch(..) | RequestOwner::Probe => None,
        }
    }

    /// Checks that a producer accepts writes.
    ///
    /// # Errors
    ///
    /// Returns [`EnqueueError`] if the producer is not open, is fenced or is broken.
    pub fn check_writable(&self, producer: LocalProducerId) -> Result<(), EnqueueError> {
        self.producers.get(&producer).ok_or(EnqueueError::NotOpen)?.check_writable()
    }

    /// Returns the size in bytes that a producer's next batch should not exceed, so that it delays other writes only
    /// briefly. The size follows the rate at which the producer's batches are acknowledged.
    #[must_use]
    pub fn batch_bytes_limit(&self, producer: LocalProducerId) -> Option<usize> {
        Some(self.producers.get(&producer)?.batch_sizer.batch_bytes_limit(self.longest_round_trip()))
    }

    /// Returns whether a request belongs to a producer of large batches. The driver sends such requests on a stream of
    /// their own, so that the client's other requests do not wait behind them.
    #[must_use]
    pub fn is_bulk_request(&self, id: RequestId) -> bool {
        let Some(RequestOwner::Batch(key, _)) = self.in_flight.get(id).map(|sent| sent.owner) else {
            return false;
        };
        self.producers.get(&key).is_some_and(|producer| producer.has_sent_bulk_write)
    }

    /// Returns whether all batches of a producer have an outcome.
    #[must_use]
    pub fn is_producer_idle(&self, producer: LocalProducerId) -> bool {
        self.producers.get(&producer).is_none_or(Producer::is_idle)
    }

    /// Returns the first offset that a subscription has not delivered yet.
    #[must_use]
    pub fn subscription_position(&self, subscription: LocalSubscriptionId) -> Option<Offset> {
        self.subscriptions.get(&subscription).map(Subscription::position)
    }

    pub(super) fn apply_producer_output(&mut self, output: ProducerOutput) {
        self.events.extend(output.events);
        self.cancel_attempts(output.cancelled_attempts);
    }

    pub(super) fn cancel_attempts(&mut self, ids: impl IntoIterator<Item = RequestId>) {
        ids.into_iter().for_each(|id| self.in_flight.remove(id));
    }

    /// Schedules a flush. It runs once, in the next `poll_transmit`, after all inputs are handled.
    pub(super) fn schedule_flush(&mut self, now: MonotonicInstant) {
        self.unflushed_input_at = Some(now);
    }

    pub(super) fn allocate_handle(&mut self) -> u64 {
        self.last_allocated_handle += 1;
        self.last_allocated_handle
    }
}

//! The background task of a client. It owns the client core and the connections, and passes data, time and events
//! between them.
//!
//! ```text
//!   handles ── commands ──►             ── transmits ──► connections
//!                           ClientCore
//!   callers ◄── events ────             ◄─── events ──── connections
//! ```
//!
//! All decisions are made by the [`ClientCore`]. Each iteration of the event loop drains the inputs, performs the I/O
//! that the core requests, and sleeps until the next input or timer.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use sequor_transport::quic::IDLE_TIMEOUT;
use tokio::{
    sync::{mpsc, watch},
    task::AbortHandle,
    time::{Instant, Sleep, sleep_until, timeout},
};

use crate::{
    config::Config,
    core::{
        self, CallId, ClientCore, ClientCoreEvent, IoAction, LocalProducerId, LocalSubscriptionId,
        MonotonicInstant, NotAppliedError, OpenProducerFailure,
    },
    error::{AppendError, CallError, OpenProducerError},
    health::ConnectionHealth,
    locks::suspend_aware_clock::Stopwatch,
    network::{
        attempt_errors::AttemptErrors,
        connection::{
            ClientTransport, ConnectionEvent, ConnectionHandle, ConnectionTask, FRAMES_MAX, RequestStream,
        },
        connection_error::BrokerConnectionError,
        connector::Destination,
        driver_commands::{
            DriverCommand, DroppedHandle, OpenProducerResult, OpenedProducer, ProducerIdentity, ReplySender,
            SubscriptionSink, TailDelivery, WatchDelivery,
        },
        read_ahead::{DeliveryPermit, ReadAhead, ReadAheadBudget},
        subscription_task::SubscriptionTask,
    },
    protocol::{
        self, BrokerId, ClientHello, Request, RequestId, RequestMetadata, Response, StreamKind, VERSION,
        VERSION_MIN, frame::encode_request,
    },
    records::{append_result::AppendAck, record_accumulator::RecordAccumulator},
    stats::ClientStats,
    warning::{format_error_chain, warn_visibly},
};

/// Capacity of the queue of connection events. While it is full, the connections are not read.
const CONNECTION_EVENTS_MAX: usize = 4096;
/// Maximum number of messages taken from each queue in one event-loop iteration.
const MESSAGES_PER_ITERATION: usize = 256;
/// How long a closing client waits for its last datagrams to be sent, which tell the brokers that it is closing. Every
/// CLI command waits this long on exit, so the timeout must be short.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(1);
/// How long the client may be without a leader before it logs a warning.
const WARN_AFTER: Duration = Duration::from_secs(1);
/// Number of round trips that are added to [`WARN_AFTER`]: enough to connect to a follower, and then to the leader.
const WARN_AFTER_ROUND_TRIPS: u32 = 4;

/// Tracks a period without a leader: when it started, and whether a warning was logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderOutage {
    None,
    Since(MonotonicInstant),
    Reported,
}

/// A connection or a connection attempt. Dropping it closes the connection.
#[derive(Debug)]
struct BrokerLink {
    connection_id: u64,
    address: String,
    /// The errors of the paths that the connection attempt has tried.
    errors: Arc<AttemptErrors>,
    handle: Option<ConnectionHandle>,
    task: AbortHandle,
    subscription_tasks: BTreeMap<RequestId, AbortHandle>,
}

impl Drop for BrokerLink {
    fn drop(&mut self) {
        self.subscription_tasks.values().for_each(AbortHandle::abort);
        if let Some(handle) = &self.handle {
            handle.close();
        }
        self.task.abort();
    }
}

#[derive(Debug)]
struct ActiveSubscription {
    read_ahead: Arc<ReadAhead>,
    sink: SubscriptionSink,
}

/// Spawns the background task of a client.
pub(crate) fn spawn_driver(
    config: &Config,
    network: ClientTransport,
    commands: mpsc::Receiver<DriverCommand>,
    dropped: mpsc::UnboundedReceiver<DroppedHandle>,
    health: watch::Sender<ConnectionHealth>,
) {
    let started_at = Instant::now();
    let settings = core::Config::new(config.cluster, config.brokers.clone());
    let (events_tx, connection_events) = mpsc::channel(CONNECTION_EVENTS_MAX);
    let driver = ClientDriver {
        core: ClientCore::new(settings, config.random_seed(), MonotonicInstant(0)),
        config: config.clone(),
        started_at,
        suspend_stopwatch: Stopwatch::start(config),
        transport: Arc::new(network),
        hello: ClientHello {
            version_min: VERSION_MIN,
            version_max: VERSION,
            cluster: config.cluster,
            timeline: None,
            software: concat!("sequor-client ", env!("CARGO_PKG_VERSION")).into(),
            impersonates: config.impersonates.clone(),
        },
        links: BTreeMap::new(),
        last_connection_id: 0,
        events_tx,
        health,
        pending_producer_opens: BTreeMap::new(),
        accumulators: BTreeMap::new(),
        producers_to_poll: BTreeSet::new(),
        call_replies: BTreeMap::new(),
        subscriptions: BTreeMap::new(),
        read_ahead_budget: config.read_ahead_bytes.map(ReadAheadBudget::new),
        unreported_append_error: None,
        producer_close_waiters: Vec::new(),
        close_reply: None,
        outage: LeaderOutage::Since(MonotonicInstant(0)),
        stats: ClientStats::default(),
    };
    config.spawn(driver.run(commands, dropped, connection_events));
}

/// The state of the client's background task.
///
/// Invariants: `links` has an entry for each broker that the core considers connecting or connected. Each entry of
/// `pending_producer_opens`, `call_replies` and `subscriptions` belongs to a producer, call or subscription whose final
/// event is still pending.
struct ClientDriver {
    core: ClientCore,
    config: Config,
    started_at: Instant,
    /// Detects system suspends. It is restarted after each suspend that was handled.
    suspend_stopwatch: Stopwatch,
    transport: Arc<ClientTransport>,
    hello: ClientHello,
    links: BTreeMap<BrokerId, BrokerLink>,
    last_connection_id: u64,
    events_tx: mpsc::Sender<ConnectionEvent>,
    health: watch::Sender<ConnectionHealth>,
    pending_producer_opens: BTreeMap<LocalProducerId, (RecordAccumulator, ReplySender<OpenProducerResult>)>,
    accumulators: BTreeMap<LocalProducerId, RecordAccumulator>,
    /// The producers whose record accumulators changed since the last event-loop iteration or have an open batch. An
    /// iteration skips all other producers.
    producers_to_poll: BTreeSet<LocalProducerId>,
    call_replies: BTreeMap<CallId, ReplySender<Result<Response, CallError>>>,
    subscriptions: BTreeMap<LocalSubscriptionId, ActiveSubscription>,
    read_ahead_budget: Option<ReadAheadBudget>,
    /// The first failure of a closed or dropped producer that the application has not received.
    unreported_append_error: Option<AppendError>,
    /// The callers of [`Client::close`](crate::Client::close) that wait until all producers are closed.
    producer_close_waiters: Vec<ReplySender<Result<(), AppendError>>>,
    close_reply: Option<ReplySender<()>>,
    outage: LeaderOutage,
    stats: ClientStats,
}

impl Drop for ClientDriver {
    /// Runs early only if the runtime shuts down, usually because `main` has returned.
    fn drop(&mut self) {
        let queued: usize =
            self.accumulators.values().map(|accumulator| accumulator.waiters.pending_append_count()).sum();
        if queued > 0 {
            warn_visibly!(
                "the program has ended while {queued} or more appends were in flight, so they may be lost: await \
                 `Client::close` or `Producer::flush` first"
            );
        }
    }
}

impl ClientDriver {
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<DriverCommand>,
        mut dropped: mpsc::UnboundedReceiver<DroppedHandle>,
        mut connection_events: mpsc::Receiver<ConnectionEvent>,
    ) {
        let mut timer = pin!(sleep_until(self.started_at));
        let mut orphaned = false;
        let mut dropped_handles = Vec::new();
        while self.close_reply.is_none() {
            self.drive_core();
            if orphaned && self.accumulators.is_empty() {
                break;
            }
            self.reset_timer(timer.as_mut());

            // Poll in a fixed order, so that a simulated client is deterministic. No queue starves, because each is
            // drained again below.
            tokio::select! {
                biased;
                Some(event) = connection_events.recv() => self.handle_connection_event(event),
                command = commands.recv(), if !orphaned => match command {
                    Some(command) => self.handle_command(command),
                    None => orphaned = true,
                },
                Some(dropped) = dropped.recv() => dropped_handles.push(dropped),
                () = &mut timer => {}
            }
            (1..MESSAGES_PER_ITERATION)
                .map_while(|_| connection_events.try_recv().ok())
                .for_each(|event| self.handle_connection_event(event));
            dropped_handles.extend((1..MESSAGES_PER_ITERATION).map_while(|_| dropped.try_recv().ok()));

            // The drop of a handle must not overtake the commands that the handle has queued.
            let commands_max =
                if dropped_handles.is_empty() { MESSAGES_PER_ITERATION } else { commands.len() };
            (0..commands_max)
                .map_while(|_| commands.try_recv().ok())
                .for_each(|command| self.handle_command(command));
            dropped_handles.drain(..).for_each(|handle| self.on_handle_dropped(&handle));

            let now = self.now();
            if self.core.next_timeout() <= now {
                self.core.handle_timeout(now);
            }
        }
        self.close().await;
    }

    fn now(&self) -> MonotonicInstant {
        MonotonicInstant(0).after(self.started_at.elapsed())
    }

    fn to_monotonic(&self, at: Instant) -> MonotonicInstant {
        MonotonicInstant(0).after(at.saturating_duration_since(self.started_at))
    }

    fn reset_timer(&self, timer: Pin<&mut Sleep>) {
        // Capping the timeout at an hour is harmless, because the timer is reset in each iteration.
        let at = self.core.next_timeout().min(self.now().after(Duration::from_secs(3600)));
        let at = if let LeaderOutage::Since(since) = self.outage {
            at.min(since.after(self.outage_warning_delay()))
        } else {
            at
        };
        let at = self.started_at + Duration::from_micros(at.0);
        if timer.deadline() != at || timer.is_elapsed() {
            timer.reset(at);
        }
    }

    async fn close(mut self) {
        self.links.clear();
        self.accumulators.clear();
        let flush = async {
            for endpoint in self.transport.endpoints() {
                endpoint.wait_idle().await;
            }
        };

        // Without the timeout, this would wait for QUIC's whole draining period.
        let _timed_out = timeout(CLOSE_FLUSH_TIMEOUT, flush).await;
        if let Some(reply) = self.close_reply.take() {
            let _gone = reply.send(());
        }
    }

    fn handle_command(&mut self, command: DriverCommand) {
        let now = self.now();
        match command {
            DriverCommand::Open { identity, options, deadline, limits, reply } => {
                let deadline = self.to_monotonic(deadline);
                let key = match identity {
                    ProducerIdentity::Name(name) => self.core.open_producer(now, &name, options, deadline),
                    ProducerIdentity::Session(ttl) => {
                        self.core.open_anonymous_producer(now, ttl, options, deadline)
                    }
                };
                self.pending_producer_opens
                    .insert(key, (RecordAccumulator::new(key, limits, options.sequence_mode), reply));
            }
            DriverCommand::Write { producer, content, deadline, caller } => {
                let deadline = self.to_monotonic(deadline);
                if let Some(accumulator) = self.accumulators.get_mut(&producer) {
                    accumulator.submit(&mut self.core, now, content, deadline, caller);
                    self.producers_to_poll.insert(producer);
                }
            }
            DriverCommand::Flush { producer, reply } => {
                if let Some(accumulator) = self.accumulators.get_mut(&producer) {
                    accumulator.flush(&mut self.core, now, reply);
                    self.producers_to_poll.insert(producer);
                }
            }
            DriverCommand::TakeLost { producer, reply } => {
                if let Some(accumulator) = self.accumulators.get_mut(&producer) {
                    let _gone = reply.send(accumulator.waiters.take_lost_ranges());
                }
            }
            DriverCommand::Call { request, target, tokens, deadline, reply } => {
                let call = self.core.call_to(now, target, request, self.to_monotonic(deadline));
                self.core.set_call_fencing_tokens(call, tokens);
                self.call_replies.insert(call, reply);
            }
            DriverCommand::IdempotentTxn { transaction, deadline, reply } => {
                self.drop_links_after_suspend();
                let call = self.core.transact_idempotent(now, transaction, self.to_monotonic(deadline));
                self.call_replies.insert(call, reply);
            }
            DriverCommand::Tail { from, filter, sink, reply } => {
                let key = self.core.subscribe_filtered(now, from, filter);
                self.register_subscription(key, sink, reply);
            }
            DriverCommand::AwaitOffset { tail, offset } => self.core.request_progress_at(now, tail, offset),
            DriverCommand::Watch { watch, sink, reply } => {
                let key = self.core.watch(now, watch);
                self.register_subscription(key, sink, reply);
            }
            DriverCommand::AddToken { token, scopes, reply } => {
                // The token applies only to later writes, so send the accumulated records first.
                self.for_each_active_producer(|accumulator, core| accumulator.send_open_batch(core, now));
                let _gone = reply.send(self.core.add_fencing_token(token, scopes));
            }
            DriverCommand::GetTokens { scope, reply } => {
                _ = reply.send(self.core.fencing_tokens(&scope).collect());
            }
            DriverCommand::Brokers(reply) => _ = reply.send(self.core.brokers().collect()),
            DriverCommand::CloseProducers(reply) => {
                self.producers_to_poll.extend(self.accumulators.keys());
                self.for_each_active_producer(|accumulator, core| accumulator.start_closing(core, now));
                self.producer_close_waiters.push(reply);
            }
            DriverCommand::Close(reply) => self.close_reply = Some(reply),
        }
    }

    fn register_subscription(
        &mut self,
        key: LocalSubscriptionId,
        sink: SubscriptionSink,
        reply: ReplySender<LocalSubscriptionId>,
    ) {
        let read_ahead = Arc::new(ReadAhead::new(self.read_ahead_budget.clone()));
        self.subscriptions.insert(key, ActiveSubscription { read_ahead, sink });
        if reply.send(key).is_err() {
            self.on_handle_dropped(&DroppedHandle::Tail(key));
        }
    }

    fn on_handle_dropped(&mut self, dropped: &DroppedHandle) {
        match dropped {
            DroppedHandle::Producer(key) => {
                let now = self.now();
                if let Some(accumulator) = self.accumulators.get_mut(key) {
                    accumulator.mark_producer_dropped(&mut self.core, now);
                    self.producers_to_poll.insert(*key);
                }
            }
            DroppedHandle::Tail(key) => {
                self.core.unsubscribe(*key);
                self.subscriptions.remove(key);
            }
            DroppedHandle::Token(token) => self.core.remove_fencing_token(*token),
        }
    }

    /// Handles a connection event, unless the connection has been closed in the meantime.
    fn handle_connection_event(&mut self, event: ConnectionEvent) {
        let now = self.now();
        match event {
            ConnectionEvent::Connected { broker, connection_id: link, hello, handle, relay } => {
                let Some(link) = self.link_if_current(broker, link) else { return };
                let round_trip = link.handle.insert(handle).round_trip();
                self.health.send_modify(|health| match relay {
                    Some(route) => _ = health.relays.insert(broker, route),
                    None => _ = health.relays.remove(&broker),
                });
                self.core.handle_connected(now, broker, &hello);
                if let Some(round_trip) = round_trip {
                    self.core.handle_rtt_sample(broker, round_trip);
                }
            }
            ConnectionEvent::Response { broker, connection_id: link, id, response, mut permit } => {
                if self.link_if_current(broker, link).is_some() {
                    self.stats.rejections += u64::from(matches!(response, Response::Rejected(_)));
                    self.health.send_if_modified(|health| health.on_response(&response));
                    self.core.handle_response(now, broker, id, response);
                    self.dispatch_events(&mut permit);
                }
            }
            ConnectionEvent::StreamClosed { broker, connection_id: link, id } => {
                let Some(link) = self.link_if_current(broker, link) else { return };
                link.subscription_tasks.remove(&id);
                self.core.handle_stream_closed(now, broker, id);
            }
            ConnectionEvent::StreamResumable { broker, connection_id: link, id } => {
                if self.link_if_current(broker, link).is_some() {
                    self.core.resume_subscription(now, id);
                }
            }
            ConnectionEvent::PartialResponse { broker } => self.core.handle_partial_response(now, broker),
            ConnectionEvent::Members(members) => self.core.handle_member_list(now, &members),
            ConnectionEvent::Lost { broker, connection_id: link, error: reason } => {
                if self.link_if_current(broker, link).is_some() {
                    tracing::debug!(%broker, error = &reason as &dyn std::error::Error, "connection lost");
                    self.drop_connection(broker, reason);
                }
            }
        }
    }

    fn link_if_current(&mut self, broker: BrokerId, number: u64) -> Option<&mut BrokerLink> {
        self.links.get_mut(&broker).filter(|link| link.connection_id == number)
    }

    fn drop_connection(&mut self, broker: BrokerId, reason: BrokerConnectionError) {
        self.links.remove(&broker);
        self.record_link_error(broker, reason);
        self.core.handle_disconnected(self.now(), broker);
    }

    /// Drops all connections after a system suspend. The brokers have closed them, but QUIC does not know, because its
    /// clock was suspended too. A write on such a connection would have an unknown outcome.
    fn drop_links_after_suspend(&mut self) {
        if self.suspend_stopwatch.time_suspended() > IDLE_TIMEOUT {
            self.suspend_stopwatch = Stopwatch::start(&self.config);
            let brokers: Vec<_> = self.links.keys().copied().collect();
            brokers.into_iter().for_each(|broker| self.drop_connection(broker, BrokerConnectionError::Ended));
        }
    }

    fn record_link_error(&mut self, broker: BrokerId, reason: BrokerConnectionError) {
        self.health.send_modify(|health| _ = health.link_errors.insert(broker, Arc::new(reason)));
    }

    /// Delivers the client core's events and performs the I/O that it requests, until none is left.
    fn drive_core(&mut self) {
        loop {
            self.dispatch_events(&mut None);
            let now = self.now();
            self.for_each_active_producer(|accumulator, core| {
                accumulator.drive_batches_and_flushes(core, now);
            });

            let mut done = true;
            while let Some(transmit) = self.core.poll_transmit() {
                self.execute_io_action(transmit);
                done = false;
            }

            if done {
                break;
            }
        }

        let leader = self.core.leader();
        self.warn_on_leader_outage(leader);
        self.health.send_if_modified(|health| {
            health.stats = self.stats;
            health.longest_round_trip = self.core.longest_round_trip();
            health.set_leader(leader)
        });
        self.remove_finished_producers();
    }

    fn remove_finished_producers(&mut self) {
        self.producers_to_poll.retain(|key| {
            let Some(accumulator) = self.accumulators.get_mut(key) else { return false };
            if !accumulator.is_dropped_and_drained() {
                return accumulator.has_open_batch();
            }
            if let Some(error) = accumulator.waiters.failures.take_unreported() {
                warn_visibly!(
                    "a write of a closed or dropped producer has failed: {}",
                    format_error_chain(&error)
                );
                self.unreported_append_error.get_or_insert(error);
            }
            self.accumulators.remove(key);
            self.core.close_producer(*key);
            false
        });
        if self.accumulators.is_empty() {
            for reply in self.producer_close_waiters.drain(..) {
                let _gone = reply.send(self.unreported_append_error.clone().map_or(Ok(()), Err));
            }
        }
    }

    fn for_each_active_producer(&mut self, mut visit: impl FnMut(&mut RecordAccumulator, &mut ClientCore)) {
        for key in &self.producers_to_poll {
            if let Some(accumulator) = self.accumulators.get_mut(key) {
                visit(accumulator, &mut self.core);
            }
        }
    }

    fn outage_warning_delay(&self) -> Duration {
        WARN_AFTER + self.core.longest_round_trip() * WARN_AFTER_ROUND_TRIPS
    }

    /// Logs one warning for each prolonged period without a leader.
    fn warn_on_leader_outage(&mut self, leader: Option<BrokerId>) {
        let now = self.now();
        self.outage = match (self.outage, leader) {
            (outage, Some(leader)) => {
                if outage == LeaderOutage::Reported {
                    tracing::info!(target: "sequor_client::outage", %leader, "the cluster is reachable again");
                }
                LeaderOutage::None
            }
            (LeaderOutage::None, None) => LeaderOutage::Since(now),
            (LeaderOutage::Since(since), None) if now >= since.after(self.outage_warning_delay()) => {
                let cause =
                    self.health.borrow().most_serious_link_error().map(|error| format_error_chain(&error));
                tracing::warn!(target: "sequor_client::outage", cause, "cannot reach a leader");
                self.stats.outages += 1;
                LeaderOutage::Reported
            }
            (outage, None) => outage,
        };
    }

    fn execute_io_action(&mut self, transmit: IoAction) {
        match transmit {
            IoAction::Connect { broker, address } => self.connect(broker, address),
            IoAction::Disconnect { broker } => {
                // Either a connection attempt timed out, or an established connection is no longer usable.
                let timed_out = self.links.remove(&broker).filter(|link| link.handle.is_none());
                if let Some(link) = timed_out {
                    self.record_link_error(broker, link.errors.take_combined_error(&link.address));
                }
            }
            IoAction::Request { broker, id, context, request } => self.send(broker, id, &context, &request),
            IoAction::Subscribe { broker, id, context, request } => {
                self.open_subscription_stream(broker, id, &context, &request);
            }
            IoAction::Unsubscribe { broker, id } => {
                let stream = self.links.get_mut(&broker).and_then(|link| link.subscription_tasks.remove(&id));
                stream.into_iter().for_each(|stream| stream.abort());
            }
        }
    }

    fn connect(&mut self, broker: BrokerId, address: String) {
        self.last_connection_id += 1;
        let number = self.last_connection_id;
        let network = Arc::clone(&self.transport);
        let hello = self.hello.clone();
        let events = self.events_tx.clone();
        let errors = Arc::<AttemptErrors>::default();
        let relay_addresses = self.core.brokers().map(|member| member.address).collect();
        let destination =
            Destination { broker, address: address.clone(), relay_addresses, errors: Arc::clone(&errors) };
        let dial = ConnectionTask {
            destination,
            connection_id: number,
            transport: network,
            hello,
            events,
            health: self.health.subscribe(),
        };

        let task = self.config.spawn(dial.run()).abort_handle();
        self.links.insert(
            broker,
            BrokerLink {
                connection_id: number,
                address,
                errors,
                handle: None,
                task,
                subscription_tasks: BTreeMap::new(),
            },
        );
    }

    fn send(&mut self, broker: BrokerId, id: RequestId, context: &RequestMetadata, request: &Request) {
        let frame = match encode_request(id, context, request) {
            Ok(frame) => frame,
            // Reject locally what a broker would reject as invalid.
            Err(rejection) => {
                return self.core.handle_unencodable_request(self.now(), broker, id, rejection);
            }
        };

        let Some(handle) = self.links.get(&broker).and_then(|link| link.handle.as_ref()) else { return };
        self.stats.requests += 1;
        self.stats.request_bytes += frame.len() as u64;
        let stream = match request.stream() {
            StreamKind::Control => RequestStream::Control,
            _ if self.core.is_bulk_request(id) => RequestStream::Bulk,
            _ => RequestStream::Requests,
        };
        if !handle.send(frame, stream) {
            tracing::debug!(%broker, "the send queue of {FRAMES_MAX} frames is full, or the connection has just ended");
            self.drop_connection(broker, BrokerConnectionError::Ended);
        }
    }

    fn open_subscription_stream(
        &mut self,
        broker: BrokerId,
        id: RequestId,
        context: &RequestMetadata,
        subscribe: &Request,
    ) {
        let frame = match encode_request(id, context, subscribe) {
            Ok(frame) => frame,
            Err(rejection) => {
                return self.core.handle_unencodable_request(self.now(), broker, id, rejection);
            }
        };

        let subscription = self.core.subscription_for_stream(id).and_then(|key| self.subscriptions.get(&key));
        let Some(ActiveSubscription { read_ahead, .. }) = subscription else { return };
        let Some(link) = self.links.get_mut(&broker) else { return };
        let Some(handle) = &link.handle else { return };

        let task = SubscriptionTask {
            broker,
            connection_id: link.connection_id,
            id,
            read_ahead: Arc::clone(read_ahead),
            events: self.events_tx.clone(),
        };
        let task = self.config.spawn(task.run(handle.subscription_stream_source(), frame));
        link.subscription_tasks.insert(id, task.abort_handle());
    }

    /// Dispatches the client core's events to their receivers. The flow-control `permit` is moved into the tail or
    /// watch delivery, if there is one.
    fn dispatch_events(&mut self, permit: &mut Option<DeliveryPermit>) {
        while let Some(event) = self.core.poll_event() {
            self.dispatch_event(event, permit);
        }
    }

    fn dispatch_event(&mut self, event: ClientCoreEvent, permit: &mut Option<DeliveryPermit>) {
        let link_error = || self.health.borrow().most_serious_link_error();
        match event {
            ClientCoreEvent::Connected { broker } => {
                tracing::debug!(%broker, "connected");
                self.stats.connections += 1;
                self.health.send_modify(|health| {
                    health.has_ever_connected = true;
                    health.link_errors.remove(&broker);
                });
            }
            ClientCoreEvent::HandshakeFailed { broker, reason } => {
                let error = format_error_chain(&reason);
                tracing::warn!(%broker, %error, "the broker is incompatible with this client");
                self.record_link_error(broker, BrokerConnectionError::Hello(reason));
            }
            ClientCoreEvent::Opened { producer, state } => self.on_producer_opened(producer, state),
            ClientCoreEvent::OpenFailed { producer, reason } => {
                self.on_producer_open_failed(producer, reason);
            }
            ClientCoreEvent::Accepted { producer, first, response } => {
                if let Some(accumulator) = self.accumulators.get_mut(&producer) {
                    accumulator.waiters.handle_leader_ack(&AppendAck {
                        provisional: true,
                        ..AppendAck::from_response(first, response)
                    });
                }
            }
            ClientCoreEvent::WriteFinished { producer, first, count, outcome } => {
                if let core::BatchOutcome::Written(written) = &outcome {
                    self.stats.records_written += u64::from(written.count);
                }
                if let Some(accumulator) = self.accumulators.get_mut(&producer) {
                    accumulator.waiters.handle_outcome(first, count, outcome, link_error);
                    self.producers_to_poll.insert(producer);
                }
            }
            ClientCoreEvent::Records { subscription, batches, names, next, end } => {
                if let Some(ActiveSubscription { sink: SubscriptionSink::Log(tail), .. }) =
                    self.subscriptions.get(&subscription)
                {
                    let delivered = TailDelivery {
                        batches,
                        producer_names: names,
                        next_offset: next,
                        end_offset: end,
                        backpressure_permit: permit.take(),
                    };
                    // A tail that was just dropped is released in a later iteration.
                    let _gone = tail.send(Ok(delivered));
                }
            }
            ClientCoreEvent::Changes { subscription, changes } => {
                if let Some(ActiveSubscription { sink: SubscriptionSink::Keys(watcher), .. }) =
                    self.subscriptions.get(&subscription)
                {
                    let _gone =
                        watcher.send(Ok(WatchDelivery { changes, backpressure_permit: permit.take() }));
                }
            }
            ClientCoreEvent::SubscriptionEnded { subscription, reason } => {
                match self
                    .subscriptions
                    .remove(&subscription)
                    .map(|subscription_state| subscription_state.sink)
                {
                    Some(SubscriptionSink::Log(tail)) => _ = tail.send(Err(reason.into())),
                    Some(SubscriptionSink::Keys(watcher)) => _ = watcher.send(Err(reason.into())),
                    None => {}
                }
            }
            ClientCoreEvent::CallSucceeded { call, response } => self.complete_call(call, Ok(response)),
            ClientCoreEvent::CallUnknown { call, last } => {
                self.complete_call(call, Err(CallError::Unknown { last, source: link_error() }));
            }
            ClientCoreEvent::CallFailed { call, reason } => {
                self.complete_call(call, Err(self.to_call_error(reason)));
            }
        }
    }

    fn on_producer_opened(&mut self, producer: LocalProducerId, state: protocol::ProducerInfo) {
        let Some((mut accumulator, reply)) = self.pending_producer_opens.remove(&producer) else { return };
        let now = self.now();
        let opened = OpenedProducer { local_id: producer, state, shared: accumulator.shared() };
        if reply.send(Ok(opened)).is_err() || !self.producer_close_waiters.is_empty() {
            accumulator.start_closing(&mut self.core, now);
        }
        self.accumulators.insert(producer, accumulator);
        self.producers_to_poll.insert(producer);
    }

    fn on_producer_open_failed(&mut self, producer: LocalProducerId, reason: OpenProducerFailure) {
        let Some((_, reply)) = self.pending_producer_opens.remove(&producer) else { return };
        let _gone = reply.send(Err(match reason {
            OpenProducerFailure::TimedOut { last } => {
                OpenProducerError::TimedOut { last, source: self.health.borrow().most_serious_link_error() }
            }
            OpenProducerFailure::Rejected(rejection) => OpenProducerError::from_rejection(rejection),
            OpenProducerFailure::Gap { from, next } => OpenProducerError::Gap { from, next },
        }));
    }

    fn complete_call(&mut self, call: CallId, response: Result<Response, CallError>) {
        if let Some(reply) = self.call_replies.remove(&call) {
            // The caller may have dropped its future.
            let _gone = reply.send(response);
        }
    }

    fn to_call_error(&self, failure: NotAppliedError) -> CallError {
        match failure {
            NotAppliedError::Rejected(rejection) => CallError::Rejected(rejection),
            NotAppliedError::NoSuchBroker { broker } => CallError::NoSuchBroker { broker },
            NotAppliedError::TimedOut { last } => {
                CallError::TimedOut { last, source: self.health.borrow().most_serious_link_error() }
            }
            NotAppliedError::EarlierBatchFailed => CallError::TimedOut { last: None, source: None },
        }
    }
}

//! The simulated connections between clients and brokers.
//!
//! A connection carries frames in order, in both directions, with the same bytes as a real one. It ends if either side
//! closes it or crashes, and all frames in flight are then lost. The other side notices a crash only after an idle
//! timeout.

mod delivery_checker;
#[cfg(feature = "virtual")]
mod external_clients;

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use rand_chacha::{ChaCha8Rng, rand_core::Rng};
use sequor_broker::core::{BrokerCore, OutgoingResponse, RequestOrigin, StreamId, time::MonotonicTime};
use sequor_protocol::{
    AppendRequest, Epoch, ProducerId, Request, RequestId, RequestMetadata, Response, Sequence, ServerHello,
    batch::BatchBuilder,
    frame::{self, Frame, FrameDecoder, RawFrame},
    limits::DELIVERY_BYTES_MAX,
};
use sequor_state::cpu_cost;

use self::delivery_checker::DeliveryChecker;
#[cfg(feature = "virtual")]
pub(crate) use self::external_clients::ResponseSink;
use super::Endpoint;
use crate::{
    brokers::cluster::{charge_send_cpu_cost, machine_index},
    checks::{invariants::InvariantViolation, response_checker::ArrivalIndexes},
    faults::Fault,
    random::{chance_per_mille, random_in_range},
    world::{SimEvent, SimWorld},
};

/// Time until one side notices that the other side is unresponsive, in microseconds.
const IDLE_TIMEOUT_US: (u64, u64) = (1_000, 1_500_000);
/// Pause between two resets of all connections in a retry storm, in microseconds.
const RETRY_STORM_INTERVAL_US: (u64, u64) = (1_000, 100_000);
/// Approximate size of the records in one delivery, in bytes.
const DELIVERY_BYTES: usize = 8 << 10;
const _: () = assert!(DELIVERY_BYTES <= DELIVERY_BYTES_MAX);

/// A message to a broker.
#[derive(Debug)]
pub(crate) enum MessageToBroker {
    /// A client connects.
    Hello,
    /// An encoded request frame.
    Frame(Bytes),
    /// Bytes that no client library would send.
    Garbage(Bytes),
    /// The reader ends its subscription.
    Unsubscribe(RequestId),
    /// The client has closed or lost the connection.
    Closed,
}

/// A message to a client.
#[derive(Debug)]
pub(crate) enum MessageToClient {
    /// The broker has accepted the connection.
    Hello(Box<ServerHello>),
    /// An encoded response frame.
    Frame(Bytes),
    /// The broker has closed or lost the connection, or never accepted it.
    Closed,
}

/// The client side of a connection.
#[derive(Debug)]
pub(crate) enum ClientEnd {
    /// A simulated client, with its generation.
    Client { number: usize, generation: u64 },
    /// A program outside the simulator.
    #[cfg(feature = "virtual")]
    Program(Box<dyn ResponseSink>),
}

#[derive(Debug)]
struct Connection {
    client_end: ClientEnd,
    broker: u64,
    /// The arrival time of the last message to the broker. The next message must not overtake it.
    last_arrival_at_broker: MonotonicTime,
    last_arrival_at_client: MonotonicTime,
    /// Whether the client has dropped the connection.
    closed_by_client: bool,
    /// Whether the broker has closed the connection.
    closed_by_broker: bool,
    /// Whether a message to the broker was lost. If so, all later messages to it are dropped too.
    has_lost_message_to_broker: bool,
    has_lost_message_to_client: bool,
    /// The subscriptions on the connection. A log subscription has a checker for its deliveries; a watch has `None`.
    subscriptions: BTreeMap<RequestId, Option<DeliveryChecker>>,
}

impl Connection {
    /// Returns the two ends of the connection, if both are simulated nodes.
    fn endpoints(&self) -> Option<(Endpoint, Endpoint)> {
        match self.client_end {
            ClientEnd::Client { number, .. } => {
                Some((Endpoint::Client(number), Endpoint::Broker(self.broker)))
            }
            #[cfg(feature = "virtual")]
            ClientEnd::Program(_) => None,
        }
    }

    fn close_by_broker(&mut self) {
        self.closed_by_broker = true;
        self.subscriptions.clear();
    }
}

/// All client connections of the simulation.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open_by_id: BTreeMap<u64, Connection>,
    last_id: u64,
    /// The messages that are held back for each muted broker.
    #[cfg(feature = "virtual")]
    held_messages_by_broker: BTreeMap<u64, external_clients::HeldMessages>,
}

impl Connections {
    /// Returns the broker at the other end of a connection, or `None` if the broker has closed the connection.
    pub(crate) fn broker_of(&self, connection: u64) -> Option<u64> {
        self.open_by_id.get(&connection).filter(|open| !open.closed_by_broker).map(|open| open.broker)
    }

    fn delivery_checker_of(&mut self, subscription: RequestOrigin) -> Option<&mut DeliveryChecker> {
        self.open_by_id.get_mut(&subscription.stream.0)?.subscriptions.get_mut(&subscription.id)?.as_mut()
    }

    fn ids_for_broker(&self, broker: u64) -> Vec<u64> {
        self.open_by_id
            .iter()
            .filter(|(_, connection)| connection.broker == broker)
            .map(|(id, _)| *id)
            .collect()
    }

    fn ids_for_client(&self, client: usize) -> Vec<u64> {
        let is_theirs =
            |end: &ClientEnd| matches!(end, ClientEnd::Client { number, .. } if *number == client);
        self.open_by_id
            .iter()
            .filter(|(_, c)| is_theirs(&c.client_end) && !c.closed_by_client)
            .map(|(id, _)| *id)
            .collect()
    }
}

/// Returns whether this response starts a subscription.
fn starts_subscription(response: &Response) -> bool {
    matches!(response, Response::Subscribe(_) | Response::Watch(_))
}

impl SimWorld {
    /// Opens a connection to a broker.
    pub(crate) fn connect(&mut self, client_end: ClientEnd, broker: u64) -> u64 {
        self.connections.last_id += 1;
        let id = self.connections.last_id;
        let connection = Connection {
            client_end,
            broker,
            last_arrival_at_broker: self.now,
            last_arrival_at_client: self.now,
            closed_by_client: false,
            closed_by_broker: false,
            has_lost_message_to_broker: false,
            has_lost_message_to_client: false,
            subscriptions: BTreeMap::new(),
        };
        self.connections.open_by_id.insert(id, connection);
        self.send_to_broker(id, MessageToBroker::Hello);
        id
    }

    /// Sends a message to the broker of a connection. It arrives strictly after all earlier messages, because
    /// simultaneous events run in random order, but a stream must stay ordered.
    pub(crate) fn send_to_broker(&mut self, connection: u64, message: MessageToBroker) {
        let delay = self.network.random_delay_us(&mut self.random);
        let Some(open) = self.connections.open_by_id.get_mut(&connection) else { return };
        if let Some((client, broker)) = open.endpoints()
            && (open.has_lost_message_to_broker || self.network.is_cut(client, broker))
        {
            let is_first_loss = !mem::replace(&mut open.has_lost_message_to_broker, true);
            if matches!(message, MessageToBroker::Closed) {
                // The broker detects the dead connection by its own timeout.
                let notice = random_in_range(&mut self.random, IDLE_TIMEOUT_US);
                return self.schedule_after(notice, SimEvent::ToBroker { connection, message });
            }
            return self.record_lost_message(connection, is_first_loss);
        }

        open.last_arrival_at_broker = (open.last_arrival_at_broker + 1).max(self.now + delay);
        let at = open.last_arrival_at_broker;
        self.schedule_at(at, SimEvent::ToBroker { connection, message });
    }

    fn send_to_client(&mut self, connection: u64, message: MessageToClient) {
        let delay = self.network.random_delay_us(&mut self.random);
        let Some(open) = self.connections.open_by_id.get_mut(&connection) else { return };
        if let Some((client, broker)) = open.endpoints()
            && (open.has_lost_message_to_client || self.network.is_cut(broker, client))
        {
            let is_first_loss = !mem::replace(&mut open.has_lost_message_to_client, true);
            return self.record_lost_message(connection, is_first_loss);
        }

        open.last_arrival_at_client = (open.last_arrival_at_client + 1).max(self.now + delay);
        let at = open.last_arrival_at_client;
        self.schedule_at(at, SimEvent::ToClient { connection, message });
    }

    /// Records that a message was lost on a partitioned connection. The connection times out after a while.
    fn record_lost_message(&mut self, connection: u64, is_first_loss: bool) {
        if is_first_loss {
            self.coverage.record("client message lost");
            self.schedule_idle_timeout(connection);
        }
    }

    /// Closes a connection on the client side. The broker learns of it when the message arrives.
    pub(crate) fn close_connection(&mut self, connection: u64) {
        if let Some(open) = self.connections.open_by_id.get_mut(&connection) {
            open.closed_by_client = true;
        }
        self.send_to_broker(connection, MessageToBroker::Closed);
    }

    /// Closes all connections of a client that can no longer close them itself.
    pub(crate) fn close_client_connections(&mut self, client: usize) {
        for connection in self.connections.ids_for_client(client) {
            self.close_connection(connection);
        }
    }

    /// Returns whether a client has an open connection.
    pub(crate) fn is_connected(&self, client: usize) -> bool {
        !self.connections.ids_for_client(client).is_empty()
    }

    /// Breaks all connections of a client, which notices it at once.
    pub(crate) fn reset_client_connections(&mut self, client: usize) {
        for connection in self.connections.ids_for_client(client) {
            self.close_connection(connection);
            let Some(open) = self.connections.open_by_id.get(&connection) else { continue };
            match open.client_end {
                ClientEnd::Client { generation, .. } => {
                    self.handle_client_disconnected(client, generation, open.broker);
                }
                #[cfg(feature = "virtual")]
                ClientEnd::Program(_) => {}
            }
        }
        self.schedule_at(self.now, SimEvent::Wake { client });
    }

    /// Breaks the connections of all clients several times, so that all clients reconnect at the same time.
    pub(crate) fn inject_reconnect_storm(&mut self, times: u64) {
        for client in 0..self.clients.len() {
            self.reset_client_connections(client);
        }
        if times > 1 {
            let next = random_in_range(&mut self.random, RETRY_STORM_INTERVAL_US);
            self.schedule_after(next, SimEvent::Fault(Fault::RetryStorm { times: times - 1 }));
        }
    }

    /// Breaks all connections of a crashed broker. Its clients notice after a while.
    pub(crate) fn break_connections_of_broker(&mut self, broker: u64) {
        #[cfg(feature = "virtual")]
        self.drop_held_messages(broker);
        for connection in self.connections.ids_for_broker(broker) {
            let Some(open) = self.connections.open_by_id.get_mut(&connection) else { continue };
            if open.closed_by_client {
                self.connections.open_by_id.remove(&connection);
                continue;
            }
            open.close_by_broker();
            self.schedule_idle_timeout(connection);
        }
    }

    fn schedule_idle_timeout(&mut self, connection: u64) {
        let notice = self.now + random_in_range(&mut self.random, IDLE_TIMEOUT_US);
        self.schedule_at(notice, SimEvent::ToClient { connection, message: MessageToClient::Closed });
    }

    pub(crate) fn arrive_at_broker(
        &mut self,
        connection: u64,
        message: MessageToBroker,
    ) -> Result<(), InvariantViolation> {
        let Some(open) = self.connections.open_by_id.get(&connection) else { return Ok(()) };
        let broker = open.broker;
        let hung_up = open.closed_by_broker;
        match message {
            MessageToBroker::Closed => {
                self.connections.open_by_id.remove(&connection);
                self.handle_client_left(broker, connection);
            }
            // A running broker immediately resets a connection that it does not know.
            _ if hung_up && self.is_broker_running_unpaused(broker) => {
                self.send_to_client(connection, MessageToClient::Closed);
            }
            _ if hung_up => {}
            _ if self.core(broker).is_none() => self.schedule_idle_timeout(connection),
            MessageToBroker::Hello => {
                let hello = self.core(broker).map(|core| Box::new(core.server_hello()));
                hello
                    .into_iter()
                    .for_each(|hello| self.send_to_client(connection, MessageToClient::Hello(hello)));
            }
            MessageToBroker::Frame(bytes) => {
                self.receive_request(connection, broker, decode_frame(bytes)?)?;
            }
            MessageToBroker::Garbage(bytes) => self.receive_garbage(connection, broker, bytes)?,
            MessageToBroker::Unsubscribe(id) => {
                self.connections.open_by_id.get_mut(&connection).map(|open| open.subscriptions.remove(&id));
                if let Some(core) = self.core(broker) {
                    core.handle_unsubscribed(StreamId(connection), id);
                }
            }
        }
        Ok(())
    }

    fn receive_request(
        &mut self,
        connection: u64,
        broker: u64,
        frame: RawFrame,
    ) -> Result<(), InvariantViolation> {
        let (id, context, request) =
            frame.into_request().map_err(|(_, rejection)| unreadable_frame_violation(&rejection))?;
        let reader = match &request {
            Request::Subscribe(subscribe) => Some(Some(DeliveryChecker::new(subscribe))),
            Request::Watch(_) => Some(None),
            _ => None,
        };
        if let (Some(reader), Some(open)) = (reader, self.connections.open_by_id.get_mut(&connection)) {
            open.subscriptions.insert(id, reader);
        }

        let now = self.local_time(broker);
        let caller = RequestOrigin { stream: StreamId(connection), id, ..RequestOrigin::default() };
        self.response_checker.check_no_pending_duplicate(caller.stream, &request)?;
        self.record_request_for_checkers(broker, caller, &context, &request);
        self.cpu_cost_meter = cpu_cost::CostMeter::start();
        if let Some(core) = self.core(broker) {
            // The broker responds to some reads within this call.
            core.handle_request(now, caller, &context, request);
            self.block_for_used_cpu_time(broker);
        }

        self.schedule_loop_iteration(broker);
        Ok(())
    }

    /// Records a request so that the checkers can verify its response, if a simulated client sent it.
    fn record_request_for_checkers(
        &mut self,
        broker: u64,
        caller: RequestOrigin,
        context: &RequestMetadata,
        request: &Request,
    ) {
        let cluster_commit_index = self
            .machines
            .iter()
            .filter_map(|machine| machine.core.as_ref())
            .map(BrokerCore::commit_index)
            .max();

        let local_applied_index = self.core(broker).map(|core| core.applied_index());
        if let Some(&ClientEnd::Client { number, .. }) = self.client_end_of(caller.stream.0)
            && let Some(checker) = &mut self.flow_control_checker
            && request.is_write()
            && !self.clients[number].imports_bulk_data()
        {
            checker.on_small_write(caller, self.now);
        }

        if let (Some(ClientEnd::Client { .. }), Some(local_applied_index), Some(cluster_commit_index)) =
            (self.client_end_of(caller.stream.0), local_applied_index, cluster_commit_index)
        {
            self.session_expiry_checker.on_request(caller, request, self.now);
            self.response_checker.record_request(
                caller,
                context,
                request,
                ArrivalIndexes { local_applied_index, cluster_commit_index },
            );
        }
    }

    /// Handles garbage from a client. The broker responds to bytes that parse as a request, and closes the connection
    /// on anything else.
    fn receive_garbage(
        &mut self,
        connection: u64,
        broker: u64,
        bytes: Bytes,
    ) -> Result<(), InvariantViolation> {
        let mut decoder = FrameDecoder::new();
        decoder.push(bytes);
        if let Ok(Some(frame)) = decoder.next()
            && frame.clone().into_request().is_ok()
        {
            self.coverage.record("garbage decoded as a request");
            return self.receive_request(connection, broker, frame);
        }

        self.coverage.record("broker closed the connection on garbage");
        if let Some(open) = self.connections.open_by_id.get_mut(&connection) {
            open.close_by_broker();
        }
        self.handle_client_left(broker, connection);
        self.schedule_idle_timeout(connection);
        Ok(())
    }

    fn handle_client_left(&mut self, broker: u64, connection: u64) {
        if let Some(core) = self.core(broker) {
            core.handle_stream_closed(StreamId(connection));
        }
    }

    /// Makes a client send invalid bytes to a broker.
    pub(crate) fn send_garbage(&mut self, client: usize) {
        let Some(&connection) = self.connections.ids_for_client(client).first() else { return };
        let bytes = random_garbage(&mut self.random);
        self.send_to_broker(connection, MessageToBroker::Garbage(bytes));
    }

    /// Sends a broker's response to the client that sent the request.
    pub(crate) fn send_reply(&mut self, broker: u64, reply: &OutgoingResponse) {
        let now = self.local_time(broker);
        if let Some((commit, log_time_ms)) =
            self.core(broker).map(|core| (core.commit_index(), core.log_time_ms(now)))
        {
            self.response_checker.record_response(reply, commit, log_time_ms);
            self.session_expiry_checker.on_response(reply, self.now);
        }

        if let Some(checker) = &mut self.flow_control_checker {
            checker.check_response_latency(reply.caller, self.now);
        }

        let connection = reply.caller.stream.0;
        let id = reply.caller.id;
        let mine = |open: &&mut Connection| open.broker == broker && !open.closed_by_broker;
        let Some(open) = self.connections.open_by_id.get_mut(&connection).filter(mine) else {
            return self.handle_client_left(broker, connection);
        };

        let has_unsubscribed = starts_subscription(&reply.response) && !open.subscriptions.contains_key(&id);
        if matches!(reply.response, Response::Rejected(_)) {
            open.subscriptions.remove(&id);
        }
        if let Some(core) = self.core(broker).filter(|_| has_unsubscribed) {
            core.handle_unsubscribed(StreamId(connection), id);
        }
        self.send_response(connection, id, &reply.response);
    }

    /// Sends an unsolicited event to all clients of a broker.
    pub(crate) fn broadcast_to_clients(&mut self, broker: u64, event: &Response) {
        for connection in self.connections.ids_for_broker(broker) {
            if self.connections.broker_of(connection).is_some() {
                self.send_response(connection, RequestId::NONE, event);
            }
        }
    }

    fn send_response(&mut self, connection: u64, id: RequestId, response: &Response) {
        let frame = frame::encode_response(id, response).expect("a broker's responses are within the limits");
        let bytes = frame_to_bytes(frame);
        charge_send_cpu_cost(&bytes);
        self.send_to_client(connection, MessageToClient::Frame(bytes));
    }

    /// Sends the next deliveries to the readers.
    pub(crate) fn send_subscription_deliveries(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        while let Some(delivery) =
            self.core(broker).and_then(|core| core.poll_subscriber_delivery(DELIVERY_BYTES))
        {
            if let (Response::Delivery(records), Some(core)) =
                (&delivery.response, &self.machines[machine_index(broker)].core)
            {
                let checker = self.connections.delivery_checker_of(delivery.caller);
                let topic = checker.as_deref().and_then(DeliveryChecker::topic);
                delivery_checker::check_committed(records, core.state().readable_offsets(topic).end)?;
                if let Some(checker) = checker {
                    let dropped_records = checker.record_sent(records);
                    self.recorder.topic_checker.check_delivery(
                        core,
                        records,
                        dropped_records,
                        &mut self.coverage,
                    )?;
                }
            }

            if self.core(broker).is_some_and(|core| !core.is_leader()) {
                self.coverage.record(match delivery.response {
                    Response::Delivery(_) => "follower delivered records",
                    Response::Changes(_) => "follower delivered changes",
                    _ => "follower ended a subscription",
                });
            }
            self.send_reply(broker, &delivery);
        }
        Ok(())
    }

    /// Notifies the broker that a reader can accept another delivery.
    fn acknowledge_delivery(&mut self, connection: u64, id: RequestId) {
        let Some(broker) = self.connections.broker_of(connection) else { return };
        if let Some(core) = self.core(broker) {
            core.handle_delivery_consumed(StreamId(connection), id);
            self.schedule_loop_iteration(broker);
        }
    }

    pub(crate) fn arrive_at_client(
        &mut self,
        connection: u64,
        message: MessageToClient,
    ) -> Result<(), InvariantViolation> {
        let Some(open) = self.connections.open_by_id.get_mut(&connection) else { return Ok(()) };
        if open.closed_by_client {
            return Ok(());
        }

        let broker = open.broker;
        let (client, generation) = match open.client_end {
            ClientEnd::Client { number, generation } => (number, generation),
            #[cfg(feature = "virtual")]
            ClientEnd::Program(_) => return self.deliver_to_external_client(connection, message),
        };

        match message {
            MessageToClient::Hello(hello) => self.handle_client_connected(client, generation, &hello),
            MessageToClient::Frame(bytes) => {
                let (id, response) = decode_frame(bytes)?
                    .into_response()
                    .map_err(|error| unreadable_frame_violation(&error))?;
                if let (Response::Delivery(delivery), Some(Some(reader))) =
                    (&response, open.subscriptions.get_mut(&id))
                {
                    reader.check(delivery)?;
                }

                let is_chunk = matches!(response, Response::Delivery(_) | Response::Changes(_));
                if is_chunk || starts_subscription(&response) {
                    self.acknowledge_delivery(connection, id);
                }
                self.handle_client_response(client, generation, broker, id, response);
            }
            MessageToClient::Closed => {
                self.connections.open_by_id.remove(&connection);
                self.handle_client_disconnected(client, generation, broker);
            }
        }
        self.run_client_until_idle(client)
    }

    /// Returns the client side of a connection, or `None` if the connection has ended.
    pub(crate) fn client_end_of(&self, connection: u64) -> Option<&ClientEnd> {
        self.connections.open_by_id.get(&connection).map(|open| &open.client_end)
    }
}

/// Returns either random bytes, or a well-formed request with one bit flipped in its batch.
fn random_garbage(random: &mut ChaCha8Rng) -> Bytes {
    let noise: Vec<u8> =
        (0..random_in_range(random, (1, 300))).map(|_| random.next_u64().to_le_bytes()[0]).collect();
    if chance_per_mille(random, 500) {
        return noise.into();
    }

    let mut builder = BatchBuilder::new();
    builder.push_value(None, &noise, 0).expect("it is small");
    let producer = ProducerId(random_in_range(random, (0, 4)));
    let epoch = Epoch(random_in_range(random, (0, 3)));
    let sealed = builder.seal(producer, epoch, Sequence(random_in_range(random, (0, 1000))));
    let mut batch = sealed.to_vec();
    let at = usize::try_from(random.next_u64() % batch.len() as u64).expect("an index fits a usize");
    batch[at] ^= 1 << (random.next_u64() % 8);
    let append = AppendRequest::new(batch.into(), Sequence(0));
    let context = RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() };
    encode(RequestId(u64::MAX), &context, &Request::Append(append))
}

fn frame_to_bytes(frame: Frame) -> Bytes {
    frame.into_chunks().collect::<Vec<_>>().concat().into()
}

/// Encodes a request as the bytes of its frame.
pub(crate) fn encode(id: RequestId, context: &sequor_protocol::RequestMetadata, request: &Request) -> Bytes {
    frame_to_bytes(
        frame::encode_request(id, context, request).expect("the library's requests are within the limits"),
    )
}

fn decode_frame(bytes: Bytes) -> Result<RawFrame, InvariantViolation> {
    let mut decoder = FrameDecoder::new();
    decoder.push(bytes);
    let frame =
        decoder.next().map_err(|error| InvariantViolation(format!("cannot decode a frame: {error}")))?;
    frame.ok_or_else(|| InvariantViolation("a frame is incomplete".into()))
}

fn unreadable_frame_violation(reason: &dyn std::fmt::Display) -> InvariantViolation {
    InvariantViolation(format!("a frame has invalid contents: {reason}"))
}

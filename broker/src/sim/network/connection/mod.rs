//! The connections between clients and brokers.
//!
//! A connection carries frames in order, in both directions, with the same bytes as a real one. It ends if
//! either side closes it, or if one side dies. Then all frames on their way are lost. The other side notices
//! the death only after a while, as it would with a silent peer.

#[cfg(feature = "virtual")]
mod program;
mod reader;

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;
use sequor_protocol::batch::BatchBuilder;
use sequor_protocol::frame::{self, Decoder, Frame, RawFrame};
use sequor_protocol::limits::DELIVERY_BYTES_MAX;
use sequor_protocol::{Acks, Append, Context, Epoch, ProducerId, Request, RequestId, Response, Sequence, ServerHello, Subscribe};
use sequor_state::work;

use crate::sim::checks::answers::Since;
use crate::sim::chance::{chance, within};
use crate::sim::brokers::cluster::spend_for;
use crate::sim::faults::Fault;
use crate::sim::checks::judge::Violation;
use super::Node;
use crate::sim::world::{Event, World};
use crate::core::time::Time;
use crate::core::{Caller, Core, Reply, StreamId};

#[cfg(feature = "virtual")]
pub(crate) use self::program::Port;
use self::reader::Reader;

/// Time until one side notices that the other side is silent. Microseconds.
const SILENCE_US: (u64, u64) = (1_000, 1_500_000);
/// Pause between two breaks of all connections in a storm. Microseconds.
const STORM_US: (u64, u64) = (1_000, 100_000);
/// Approximate size of the records in one delivery. Bytes.
const DELIVERY_BYTES: usize = 8 << 10;
const _: () = assert!(DELIVERY_BYTES <= DELIVERY_BYTES_MAX);

/// A message to a broker.
#[derive(Debug)]
pub(in crate::sim) enum ToBroker {
    /// A client connects.
    Hello,
    /// A frame.
    Frame(Bytes),
    /// Bytes that no client library would send.
    Garbage(Bytes),
    /// The reader ends its subscription.
    Unsubscribe(RequestId),
    /// The client is gone.
    Closed,
}

/// A message to a client.
#[derive(Debug)]
pub(in crate::sim) enum ToClient {
    /// The broker has accepted the connection.
    Hello(Box<ServerHello>),
    /// A frame.
    Frame(Bytes),
    /// The broker is gone, or never answered.
    Closed,
}

/// The client side of a connection.
#[derive(Debug)]
pub(in crate::sim) enum End {
    /// A client of this world, with the number of its predecessors.
    Client { number: usize, generation: u64 },
    /// A program outside of this world.
    #[cfg(feature = "virtual")]
    Program(Box<dyn Port>),
}

#[derive(Debug)]
struct Connection {
    end: End,
    broker: u64,
    /// When the last message in each direction arrives. The next message must not overtake it.
    last_to_broker: Time,
    last_to_client: Time,
    /// The client has forgotten the connection.
    forgotten: bool,
    /// The broker has closed the connection.
    hung_up: bool,
    /// A message to the broker, or to the client, was lost. No later message in that direction may arrive.
    lost_to_broker: bool,
    lost_to_client: bool,
    /// The subscriptions on the connection. Readers of the log also store what has arrived; readers of keys
    /// have `None`.
    readers: BTreeMap<RequestId, Option<Reader>>,
}

impl Connection {
    /// The two ends of the connection, if both are in this world.
    fn link(&self) -> Option<(Node, Node)> {
        match self.end {
            End::Client { number, .. } => Some((Node::Client(number), Node::Broker(self.broker))),
            #[cfg(feature = "virtual")]
            End::Program(_) => None,
        }
    }

    fn hang_up(&mut self) {
        self.hung_up = true;
        self.readers.clear();
    }
}

/// All connections of the world.
#[derive(Debug, Default)]
pub(in crate::sim) struct Connections {
    open: BTreeMap<u64, Connection>,
    next: u64,
    /// The messages of muted brokers.
    #[cfg(feature = "virtual")]
    stuck: BTreeMap<u64, program::Stuck>,
}

impl Connections {
    /// The broker at the other end of a connection.
    pub(in crate::sim) fn broker_of(&self, connection: u64) -> Option<u64> {
        self.open.get(&connection).filter(|open| !open.hung_up).map(|open| open.broker)
    }

    fn of_broker(&self, broker: u64) -> Vec<u64> {
        self.open.iter().filter(|(_, connection)| connection.broker == broker).map(|(id, _)| *id).collect()
    }

    fn of_client(&self, client: usize) -> Vec<u64> {
        let is_theirs = |end: &End| matches!(end, End::Client { number, .. } if *number == client);
        self.open.iter().filter(|(_, c)| is_theirs(&c.end) && !c.forgotten).map(|(id, _)| *id).collect()
    }
}

/// Whether deliveries follow this answer.
fn begins_reading(response: &Response) -> bool {
    matches!(response, Response::Subscribed(_) | Response::Watching(_))
}

impl World {
    /// Opens a connection to a broker.
    pub(in crate::sim) fn connect(&mut self, end: End, broker: u64) -> u64 {
        self.connections.next += 1;
        let id = self.connections.next;
        let connection = Connection {
            end,
            broker,
            last_to_broker: self.now,
            last_to_client: self.now,
            forgotten: false,
            hung_up: false,
            lost_to_broker: false,
            lost_to_client: false,
            readers: BTreeMap::new(),
        };
        self.connections.open.insert(id, connection);
        self.send_to_broker(id, ToBroker::Hello);
        id
    }

    /// Sends a message to the broker of a connection. It arrives later than all earlier messages, because
    /// events of the same time happen in random order, but a stream must keep its order.
    pub(in crate::sim) fn send_to_broker(&mut self, connection: u64, what: ToBroker) {
        let delay = self.network.delay(&mut self.random);
        let Some(open) = self.connections.open.get_mut(&connection) else { return };
        if let Some((client, broker)) = open.link()
            && (open.lost_to_broker || self.network.is_cut(client, broker))
        {
            let is_news = !mem::replace(&mut open.lost_to_broker, true);
            if matches!(what, ToBroker::Closed) {
                // The broker notices the silence by itself.
                let notice = within(&mut self.random, SILENCE_US);
                return self.after(notice, Event::ToBroker { connection, what });
            }
            return self.starve(connection, is_news);
        }
        open.last_to_broker = (open.last_to_broker + 1).max(self.now + delay);
        let at = open.last_to_broker;
        self.at(at, Event::ToBroker { connection, what });
    }

    fn send_to_client(&mut self, connection: u64, what: ToClient) {
        let delay = self.network.delay(&mut self.random);
        let Some(open) = self.connections.open.get_mut(&connection) else { return };
        if let Some((client, broker)) = open.link()
            && (open.lost_to_client || self.network.is_cut(broker, client))
        {
            let is_news = !mem::replace(&mut open.lost_to_client, true);
            return self.starve(connection, is_news);
        }
        open.last_to_client = (open.last_to_client + 1).max(self.now + delay);
        let at = open.last_to_client;
        self.at(at, Event::ToClient { connection, what });
    }

    /// Notes that a message was lost on a cut connection. The connection is given up after a while of
    /// silence.
    fn starve(&mut self, connection: u64, is_news: bool) {
        if is_news {
            self.reached.note("lost between client and broker");
            self.fall_silent(connection);
        }
    }

    /// Lets the client forget a connection. The broker learns of it when the message arrives.
    pub(in crate::sim) fn forget_connection(&mut self, connection: u64) {
        if let Some(open) = self.connections.open.get_mut(&connection) {
            open.forgotten = true;
        }
        self.send_to_broker(connection, ToBroker::Closed);
    }

    /// Removes all connections of a client that can no longer close them itself.
    pub(in crate::sim) fn forget_connections(&mut self, client: usize) {
        for connection in self.connections.of_client(client) {
            self.forget_connection(connection);
        }
    }

    /// Whether a client has a connection that it knows of.
    pub(in crate::sim) fn is_connected(&self, client: usize) -> bool {
        !self.connections.of_client(client).is_empty()
    }

    /// Breaks all connections of a client, which notices it at once.
    pub(in crate::sim) fn reset_client(&mut self, client: usize) {
        for connection in self.connections.of_client(client) {
            self.forget_connection(connection);
            let Some(open) = self.connections.open.get(&connection) else { continue };
            match open.end {
                End::Client { generation, .. } => self.client_lost(client, generation, open.broker),
                #[cfg(feature = "virtual")]
                End::Program(_) => {}
            }
        }
        self.at(self.now, Event::Wake { client });
    }

    /// Breaks the connections of all clients several times, so that all clients reconnect at the same time.
    pub(in crate::sim) fn storm(&mut self, times: u64) {
        for client in 0..self.clients.len() {
            self.reset_client(client);
        }
        if times > 1 {
            let next = within(&mut self.random, STORM_US);
            self.after(next, Event::Fault(Fault::Storm { times: times - 1 }));
        }
    }

    /// Breaks all connections of a dead broker. Its clients notice it after a while.
    pub(in crate::sim) fn break_connections_of_broker(&mut self, broker: u64) {
        #[cfg(feature = "virtual")]
        self.forget_stuck(broker);
        for connection in self.connections.of_broker(broker) {
            let Some(open) = self.connections.open.get_mut(&connection) else { continue };
            if open.forgotten {
                self.connections.open.remove(&connection);
                continue;
            }
            open.hang_up();
            self.fall_silent(connection);
        }
    }

    fn fall_silent(&mut self, connection: u64) {
        let notice = self.now + within(&mut self.random, SILENCE_US);
        self.at(notice, Event::ToClient { connection, what: ToClient::Closed });
    }

    pub(in crate::sim) fn arrive_at_broker(&mut self, connection: u64, what: ToBroker) -> Result<(), Violation> {
        let Some(open) = self.connections.open.get(&connection) else { return Ok(()) };
        let (broker, hung_up) = (open.broker, open.hung_up);
        match what {
            ToBroker::Closed => {
                self.connections.open.remove(&connection);
                self.stop_reading(broker, connection);
            }
            // A running broker that does not know a connection says so at once.
            _ if hung_up && self.is_awake(broker) => self.send_to_client(connection, ToClient::Closed),
            _ if hung_up => {}
            _ if self.core(broker).is_none() => self.fall_silent(connection),
            ToBroker::Hello => {
                let hello = self.core(broker).map(|core| Box::new(core.hello()));
                hello.into_iter().for_each(|hello| self.send_to_client(connection, ToClient::Hello(hello)));
            }
            ToBroker::Frame(bytes) => self.take_request(connection, broker, decode(bytes)?)?,
            ToBroker::Garbage(bytes) => self.take_garbage(connection, broker, bytes)?,
            ToBroker::Unsubscribe(id) => {
                self.connections.open.get_mut(&connection).map(|open| open.readers.remove(&id));
                if let Some(core) = self.core(broker) {
                    core.handle_unsubscribed(StreamId(connection), id);
                }
            }
        }
        Ok(())
    }

    fn take_request(&mut self, connection: u64, broker: u64, frame: RawFrame) -> Result<(), Violation> {
        let (id, context, request) = frame.request().map_err(|(_, refusal)| unreadable(&refusal))?;
        let reader = match &request {
            Request::Subscribe(Subscribe { from, filter }) => {
                Some(filter.takes_all().then(|| Reader::new(*from)))
            }
            Request::Watch(_) => Some(None),
            _ => None,
        };
        if let (Some(reader), Some(open)) = (reader, self.connections.open.get_mut(&connection)) {
            open.readers.insert(id, reader);
        }
        let now = self.time_at(broker);
        let caller = Caller { stream: StreamId(connection), id, ..Caller::default() };
        self.note_request(broker, caller, &context, &request);
        self.meter = work::Meter::start();
        if let Some(core) = self.core(broker) {
            // Some questions are answered at once.
            core.handle_request(now, caller, &context, request);
            self.be_busy(broker);
        }
        self.request_pass(broker);
        Ok(())
    }

    /// Lets the judges check the answer to this request, if a client of this world sent it.
    fn note_request(&mut self, broker: u64, caller: Caller, context: &Context, request: &Request) {
        let committed =
            self.machines.iter().filter_map(|machine| machine.core.as_ref()).map(Core::commit).max();
        let applied = self.core(broker).map(|core| core.applied_index());
        if let (Some(End::Client { .. }), Some(applied), Some(committed)) =
            (self.end_of(caller.stream.0), applied, committed)
        {
            self.lifetimes.ask(caller, request, self.now);
            self.answers.ask(caller, context, request, Since { applied, committed });
        }
    }

    /// Handles garbage from a client. The broker answers bytes that have the form of a request, and closes
    /// the connection on anything else.
    fn take_garbage(&mut self, connection: u64, broker: u64, bytes: Bytes) -> Result<(), Violation> {
        let mut decoder = Decoder::new();
        decoder.push(bytes);
        if let Ok(Some(frame)) = decoder.next()
            && frame.clone().request().is_ok()
        {
            self.reached.note("garbage in the form of a request");
            return self.take_request(connection, broker, frame);
        }
        self.reached.note("broker hung up on garbage");
        if let Some(open) = self.connections.open.get_mut(&connection) {
            open.hang_up();
        }
        self.stop_reading(broker, connection);
        self.fall_silent(connection);
        Ok(())
    }

    fn stop_reading(&mut self, broker: u64, connection: u64) {
        if let Some(core) = self.core(broker) {
            core.handle_left(StreamId(connection));
        }
    }

    /// Sends bytes that the client library would never send.
    pub(in crate::sim) fn garble(&mut self, client: usize) {
        let Some(&connection) = self.connections.of_client(client).first() else { return };
        let bytes = garbage(&mut self.random);
        self.send_to_broker(connection, ToBroker::Garbage(bytes));
    }

    /// Sends a broker's answer to the client that sent the request.
    pub(in crate::sim) fn send_reply(&mut self, broker: u64, reply: &Reply) {
        let now = self.time_at(broker);
        if let Some((commit, log_time_ms)) =
            self.core(broker).map(|core| (core.commit(), core.log_time_ms(now)))
        {
            self.answers.give(reply, commit, log_time_ms);
            self.lifetimes.give(reply);
        }
        let (connection, id) = (reply.caller.stream.0, reply.caller.id);
        let mine = |open: &&mut Connection| open.broker == broker && !open.hung_up;
        let Some(open) = self.connections.open.get_mut(&connection).filter(mine) else {
            return self.stop_reading(broker, connection);
        };
        let has_unsubscribed = begins_reading(&reply.response) && !open.readers.contains_key(&id);
        if matches!(reply.response, Response::Refused(_)) {
            open.readers.remove(&id);
        }
        if let Some(core) = self.core(broker).filter(|_| has_unsubscribed) {
            core.handle_unsubscribed(StreamId(connection), id);
        }
        self.send_response(connection, id, &reply.response);
    }

    /// Tells all clients of a broker some news.
    pub(in crate::sim) fn announce(&mut self, broker: u64, news: &Response) {
        for connection in self.connections.of_broker(broker) {
            if self.connections.broker_of(connection).is_some() {
                self.send_response(connection, RequestId::NONE, news);
            }
        }
    }

    fn send_response(&mut self, connection: u64, id: RequestId, response: &Response) {
        let frame = frame::encode_response(id, response).expect("a broker's answers keep the limits");
        let bytes = flatten(frame);
        spend_for(&bytes);
        self.send_to_client(connection, ToClient::Frame(bytes));
    }

    /// Sends the next deliveries to the readers.
    pub(in crate::sim) fn deliver(&mut self, broker: u64) {
        while let Some(delivery) = self.core(broker).and_then(|core| core.poll_delivery(DELIVERY_BYTES)) {
            self.send_reply(broker, &delivery);
        }
    }

    /// Notes that a reader has room for another delivery.
    fn taken(&mut self, connection: u64, id: RequestId) {
        let Some(broker) = self.connections.broker_of(connection) else { return };
        if let Some(core) = self.core(broker) {
            core.handle_taken(StreamId(connection), id);
            self.request_pass(broker);
        }
    }

    pub(in crate::sim) fn arrive_at_client(&mut self, connection: u64, what: ToClient) -> Result<(), Violation> {
        let Some(open) = self.connections.open.get_mut(&connection) else { return Ok(()) };
        if open.forgotten {
            return Ok(());
        }
        let broker = open.broker;
        let (client, generation) = match open.end {
            End::Client { number, generation } => (number, generation),
            #[cfg(feature = "virtual")]
            End::Program(_) => return self.arrive_at_program(connection, what),
        };
        match what {
            ToClient::Hello(hello) => self.client_connected(client, generation, &hello),
            ToClient::Frame(bytes) => {
                let (id, response) = decode(bytes)?.response().map_err(|error| unreadable(&error))?;
                if let (Response::Delivery(delivery), Some(Some(reader))) =
                    (&response, open.readers.get_mut(&id))
                {
                    reader.take(delivery)?;
                }
                let is_piece = matches!(response, Response::Delivery(_) | Response::Changes(_));
                if is_piece || begins_reading(&response) {
                    self.taken(connection, id);
                }
                self.client_answered(client, generation, broker, id, response);
            }
            ToClient::Closed => {
                self.connections.open.remove(&connection);
                self.client_lost(client, generation, broker);
            }
        }
        self.wake(client)
    }

    /// The client side of a connection; `None` if the connection is over.
    pub(in crate::sim) fn end_of(&self, connection: u64) -> Option<&End> {
        self.connections.open.get(&connection).map(|open| &open.end)
    }
}

/// Either a valid request with a batch whose checksum is wrong, or random bytes.
fn garbage(random: &mut ChaCha8Rng) -> Bytes {
    let noise: Vec<u8> = (0..within(random, (1, 300))).map(|_| random.next_u64().to_le_bytes()[0]).collect();
    if chance(random, 500) {
        return noise.into();
    }
    let mut builder = BatchBuilder::new();
    builder.push_value(None, &noise, 0).expect("it is small");
    let (producer, epoch) = (ProducerId(within(random, (0, 4))), Epoch(within(random, (0, 3))));
    let sealed = builder.seal(producer, epoch, Sequence(within(random, (0, 1000))));
    let mut batch = sealed.to_vec();
    let at = usize::try_from(random.next_u64() % batch.len() as u64).expect("an index fits a usize");
    batch[at] ^= 1 << (random.next_u64() % 8);
    let append = Append { acks: Acks::Quorum, settled: Sequence(0), batch: batch.into() };
    let context = Context { deadline_ms: 1000, ..Context::default() };
    encode(RequestId(u64::MAX), &context, &Request::Append(append))
}

fn flatten(frame: Frame) -> Bytes {
    frame.into_chunks().collect::<Vec<_>>().concat().into()
}

/// The frame of a request, as bytes.
pub(in crate::sim) fn encode(id: RequestId, context: &sequor_protocol::Context, request: &Request) -> Bytes {
    flatten(frame::encode_request(id, context, request).expect("the library's requests keep the limits"))
}

fn decode(bytes: Bytes) -> Result<RawFrame, Violation> {
    let mut decoder = Decoder::new();
    decoder.push(bytes);
    let frame = decoder.next().map_err(|error| Violation(format!("a frame cannot be read: {error}")))?;
    frame.ok_or_else(|| Violation("a frame is not whole".into()))
}

fn unreadable(why: &dyn std::fmt::Display) -> Violation {
    Violation(format!("a frame does not hold what it should: {why}"))
}

//! One running broker, shared by all tasks of its thread. It holds the core and the clients.
//!
//! Everything here lives on one thread. A task that has an event for the core hands it over directly, and
//! then rings the bell. The driver (`driver.rs`) wakes after all such tasks have run, and makes one pass for
//! all their events. No task keeps a borrow of the core while it waits.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashMap},
    fmt,
    net::SocketAddr,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::{Connecting, ConnectionError, Endpoint, Incoming, ServerConfig};
use rustls::pki_types::CertificateDer;
use sequor_transport::address::Address;
use sequor_transport::close::Close;
use sequor_transport::transport::{self, Profile};
use sequor_protocol::{BrokerId, Callers, Context, Incarnation, Obstacle, Refusal, Request, Response, ServerHello, StreamKind};
use sequor_wal::Disk;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;

use super::{storage::bar, causes::with_causes, tls::{certificate::{common_name, expires}, credentials::{Changes, Credentials}}, net::{counted_socket::CountedSocket, door::Door}, clients::exchange::{Budget, Exchange}, limits::{ADMINISTRATORS_MORE, FAREWELL_TIMEOUT, TOTAL_IN_FLIGHT_BYTES_MAX}, monitor::{passes::Passes, spread::Spread}, peers::{peer_hello::Greeter, pins::{PinError, Pins}}};
use crate::core::{
    Caller, ClientId, Core, Observer, PeerHello, PeerMessage, Reply, Standing, StreamId, time::Time,
};

/// Certificates of clients that the metrics tell of. Count.
const CERTIFICATES_SHOWN_MAX: usize = 100;

/// Where the answers for a session go.
pub(super) enum Mailbox {
    /// To a stream of requests of this kind.
    Exchange(StreamKind, Rc<Exchange>),
    /// To a subscription.
    Subscription(mpsc::Sender<Response>),
}

/// The broker's access to the network. Only the credentials change during the life of the process.
#[derive(Debug)]
pub(super) struct Network {
    pub(super) endpoint: Endpoint,
    /// The socket under the endpoint.
    pub(super) socket: Arc<CountedSocket>,
    pub(super) listens_on: SocketAddr,
    /// The configuration for incoming connections, but for what [`Network::accept`] adds.
    pub(super) server: ServerConfig,
    /// Largest UDP payload that path discovery may try. Bytes.
    pub(super) mtu: u16,
    pub(super) credentials: watch::Sender<Rc<Credentials>>,
    /// Most clients that may be connected at once.
    pub(super) clients_max: usize,
    /// Whether metrics are told, so that answers are timed.
    pub(super) is_watched: bool,
}

impl Network {
    /// The credentials that are in use.
    pub(super) fn credentials(&self) -> Rc<Credentials> {
        Rc::clone(&self.credentials.borrow())
    }

    /// Tells of each change of the credentials from now on.
    pub(super) fn changes(&self) -> Changes {
        self.credentials.subscribe()
    }

    /// Ends all connections, and waits a moment for the other ends to hear it. `false` if some may not have.
    pub(super) async fn close(&self, code: Close, reason: &[u8]) -> bool {
        self.endpoint.close(code.code(), reason);
        timeout(FAREWELL_TIMEOUT, self.endpoint.wait_idle()).await.is_ok()
    }

    /// Takes a connection. The result ends when both have shown their certificates.
    ///
    /// # Errors
    /// If its first packet makes no sense.
    pub(super) fn accept(&self, incoming: Incoming) -> Result<Connecting, ConnectionError> {
        let mut server = self.server.clone();
        server.crypto = self.credentials().tls.server();
        server.transport_config(transport::config(Profile::Broker, self.mtu, incoming.remote_address()));
        incoming.accept_with(Arc::new(server))
    }
}

/// A running broker. See the file's header.
pub(super) struct Broker {
    id: BrokerId,
    core: RefCell<Core>,
    started: Instant,
    life: u64,
    bell: Rc<Notify>,
    passes: Arc<Passes>,
    mailboxes: RefCell<HashMap<StreamId, Mailbox>>,
    streams: Cell<u64>,
    requests: Rc<Budget>,
    controls: Rc<Budget>,
    pins: RefCell<Pins>,
    network: Network,
    stopping: Cell<bool>,
    panicked: Cell<bool>,
    /// Handshakes in progress.
    pub(super) handshakes: Gauge,
    /// Connected clients.
    pub(super) clients: Gauge,
    door: RefCell<Door>,
    /// The end and the name of each client's certificate, and on how many connections it is in use.
    certificates: RefCell<BTreeMap<(u64, String), usize>>,
}

impl Broker {
    /// A broker whose core was made at `started`, which is time 0 of the core's clock. The peers recognise
    /// the process by its `life`.
    pub(super) fn new(mut core: Core, started: Instant, life: u64, pins: Pins, network: Network) -> Rc<Self> {
        let passes = Arc::new(Passes::new());
        core.observe_with(Arc::clone(&passes) as Arc<dyn Observer>);
        Rc::new(Self {
            id: core.status().id,
            core: RefCell::new(core),
            started,
            life,
            bell: Rc::default(),
            passes,
            mailboxes: RefCell::default(),
            streams: Cell::new(0),
            requests: Budget::new(TOTAL_IN_FLIGHT_BYTES_MAX, network.is_watched),
            controls: Budget::new(usize::MAX, network.is_watched),
            pins: RefCell::new(pins),
            network,
            stopping: Cell::new(false),
            panicked: Cell::new(false),
            handshakes: Gauge::default(),
            clients: Gauge::default(),
            door: RefCell::default(),
            certificates: RefCell::default(),
        })
    }

    /// Runs a task beside the others. If the task panics, the broker stops, because the core may be left in
    /// an inconsistent state.
    pub(super) fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// tokio compiles its part of a task twice for each type of task. Here, all tasks have the same type.
    fn spawn_boxed(self: &Rc<Self>, task: Pin<Box<dyn Future<Output = ()>>>) {
        let fuse = Fuse(Rc::clone(self));
        tokio::task::spawn_local(async move {
            let _fuse = fuse;
            task.await;
        });
    }

    /// The id of this broker.
    pub(super) fn id(&self) -> BrokerId {
        self.id
    }

    /// The core. Only the driver may call this, and it must release the core before it waits.
    pub(super) fn core(&self) -> std::cell::RefMut<'_, Core> {
        self.core.borrow_mut()
    }

    /// Asks for the spare in progress to be made at full speed, because the broker is about to wait for its
    /// threads.
    pub(super) fn hasten(&self) {
        // If a task panicked while it used the core, the core stays borrowed. There is nothing left to tell
        // it.
        if let Ok(core) = self.core.try_borrow() {
            core.hasten();
        }
    }

    /// The current time on the core's clock.
    pub(super) fn now(&self) -> Time {
        Time(u64::try_from(self.started.elapsed().as_micros()).expect("half a million years of uptime"))
    }

    /// Converts a time of the core's clock to the clock of the machine.
    pub(super) fn instant(&self, time: Time) -> Instant {
        self.started + Duration::from_micros(time.0)
    }

    /// Waits until a task has rung the bell.
    pub(super) async fn rung(&self) {
        self.bell.notified().await;
    }

    /// Whoever rings it wakes the driver.
    pub(super) fn bell(&self) -> Rc<Notify> {
        Rc::clone(&self.bell)
    }

    /// Somebody with this name in its certificate has connected, to ask for itself or for another client.
    ///
    /// # Errors
    ///
    /// [`Refusal::AtLimit`].
    pub(super) fn meet(
        self: &Rc<Self>,
        chain: &[CertificateDer<'_>],
        impersonates: Option<&str>,
    ) -> Result<Guest, Refusal> {
        let name = name_of(chain);
        let met = self.core().meet(&name, impersonates);
        let id = met.inspect_err(|_| self.turn_away(Obstacle::Limit, impersonates.unwrap_or(&name)))?;
        let certificate = (chain.first().and_then(expires).unwrap_or(0), name);
        *self.certificates.borrow_mut().entry(certificate.clone()).or_default() += 1;
        Ok(Guest { broker: Rc::clone(self), id, certificate })
    }

    /// Whether there is room for one more client with this certificate.
    pub(super) fn has_place(&self, chain: &[CertificateDer<'_>]) -> bool {
        let free = (self.network.clients_max + ADMINISTRATORS_MORE).saturating_sub(self.clients.count());
        free > ADMINISTRATORS_MORE || free > 0 && self.core().is_administrator(&name_of(chain))
    }

    /// Whom this broker has turned away.
    pub(super) fn door(&self) -> std::cell::RefMut<'_, Door> {
        self.door.borrow_mut()
    }

    /// Notes that a client does not get in.
    pub(super) fn turn_away(&self, by: Obstacle, who: impl fmt::Display) {
        self.door().turn_away(by, who.to_string(), Instant::now());
    }

    /// Who is connected, and who is turned away.
    pub(super) fn callers(&self) -> Callers {
        let (door, now) = (self.door(), Instant::now());
        Callers {
            clients: self.clients.count() as u64,
            clients_max: self.network.clients_max as u64,
            clients_turned_away: door.clients(now),
            peers_turned_away: door.peers(now),
        }
    }

    /// The certificates of connected clients, those that expire first: the time in seconds since 1970, and the client's
    /// name.
    pub(super) fn client_certificates(&self) -> Vec<(u64, String)> {
        self.certificates.borrow().keys().take(CERTIFICATES_SHOWN_MAX).cloned().collect()
    }

    /// Counts a request of a client, before it is read.
    ///
    /// # Errors
    ///
    /// [`Refusal::AtLimit`].
    pub(super) fn charge(&self, client: ClientId, bytes: usize) -> Result<(), Refusal> {
        self.core().charge(self.now(), client, bytes)
    }

    /// Hands a client's request to the core.
    pub(super) fn handle_request(&self, caller: Caller, context: &Context, request: Request) {
        self.core().handle_request(self.now(), caller, context, request);
        self.bell.notify_one();
    }

    /// Hands a peer's message to the core.
    pub(super) fn handle_peer(&self, peer: BrokerId, message: PeerMessage) {
        self.core().handle_peer(self.now(), peer, message);
        self.passes.rests();
        self.bell.notify_one();
    }

    /// Tells the core that messages to this peer were lost.
    pub(super) fn handle_peer_lost(&self, peer: BrokerId) {
        self.core().handle_peer_lost(peer);
        self.bell.notify_one();
    }

    /// Tells the core that a subscription has sent a piece of the log, and has room for the next one.
    pub(super) fn handle_taken(&self, caller: Caller) {
        self.core().handle_taken(caller.stream, caller.id);
        self.bell.notify_one();
    }

    /// Hands an answer to the session that waits for it. `false` if the session has ended.
    pub(super) fn hand_out(&self, reply: Reply) -> bool {
        let Caller { stream, id, .. } = reply.caller;
        let mailboxes = self.mailboxes.borrow();
        let mailbox = mailboxes.get(&stream);
        match mailbox {
            Some(Mailbox::Exchange(_, exchange)) => exchange.answer(id, &reply.response),
            // The mailbox has room for everything that may be outstanding. So this fails only if the session
            // has ended.
            Some(Mailbox::Subscription(reader)) => drop(reader.try_send(reply.response)),
            None => {}
        }
        mailbox.is_some()
    }

    /// How long the driver's passes take.
    pub(super) fn passes(&self) -> &Passes {
        &self.passes
    }

    /// Whether a session takes another answer now. One that has ended takes all.
    pub(super) fn has_room(&self, stream: StreamId) -> bool {
        match self.mailboxes.borrow().get(&stream) {
            Some(Mailbox::Exchange(_, exchange)) => exchange.has_room_for_answer(),
            Some(Mailbox::Subscription(_)) | None => true,
        }
    }

    /// Tells all connected clients some news.
    pub(super) fn announce(&self, news: &Response) {
        for mailbox in self.mailboxes.borrow().values() {
            if let Mailbox::Exchange(StreamKind::Control, exchange) = mailbox {
                exchange.say(news);
            }
        }
    }

    /// Opens a mailbox with a new session number. It closes when the registration is dropped.
    pub(super) fn register(self: &Rc<Self>, mailbox: Mailbox) -> Registration {
        let stream = StreamId(self.streams.get());
        self.streams.set(stream.0 + 1);
        self.mailboxes.borrow_mut().insert(stream, mailbox);
        Registration { broker: Rc::clone(self), stream }
    }

    /// Whether all answers are written.
    pub(super) fn has_answered_all(&self) -> bool {
        self.mailboxes.borrow().values().all(|mailbox| match mailbox {
            Mailbox::Exchange(_, exchange) => exchange.is_written(),
            Mailbox::Subscription(_) => true,
        })
    }

    /// The budget for a stream of this kind. Small and urgent requests have their own, so they never wait for
    /// large ones.
    pub(super) fn budget(&self, kind: StreamKind) -> Rc<Budget> {
        Rc::clone(if kind == StreamKind::Control { &self.controls } else { &self.requests })
    }

    /// How long answers took: on the control streams, and on the others.
    pub(super) fn answer_times(&self) -> [Spread; 2] {
        [self.controls.times(), self.requests.times()]
    }

    /// This broker's hello to clients.
    pub(super) fn hello(&self) -> ServerHello {
        self.core().hello()
    }

    /// The address under which the cluster knows this broker.
    pub(super) fn known_at(&self) -> Option<Address> {
        let ServerHello { broker, members, .. } = self.hello();
        members.iter().find(|member| member.id == broker)?.address.parse().ok()
    }

    /// Bars this data directory: no broker may run on it again.
    pub(super) fn bar(&self, why: &str) {
        if let Err(error) = bar::set(self.pins.borrow().disk(), why) {
            tracing::error!(
                error = with_causes(&error),
                "do not start this broker again: it cannot remember it itself"
            );
        }
    }

    /// The disk with the files of the log.
    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        self.pins.borrow().shared_disk()
    }

    /// Whether a peer was removed from the cluster.
    pub(super) fn has_dismissed(&self, peer: BrokerId) -> bool {
        self.core().has_dismissed(peer)
    }

    /// Takes the word of a peer that this broker was removed from the cluster.
    pub(super) fn handle_dismissal(&self) {
        self.core().handle_dismissal();
        self.bell.notify_one();
    }

    /// The access to the network.
    pub(super) fn network(&self) -> &Network {
        &self.network
    }

    /// Whether this broker refuses all new connections because it stops.
    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Refuses all new connections from now on.
    pub(super) fn close_door(&self) {
        self.stopping.set(true);
    }

    /// Whether a task panicked.
    pub(super) fn has_panicked(&self) -> bool {
        self.panicked.get()
    }
}

impl Greeter for Broker {
    fn peer_hello(&self) -> PeerHello {
        self.core().peer_hello(self.life)
    }

    fn check_pin(&self, peer: BrokerId, incarnation: Incarnation) -> Result<(), PinError> {
        self.pins.borrow_mut().check(peer, incarnation)
    }

    fn standing(&self) -> Option<Standing> {
        self.core().standing()
    }
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("network", &self.network).finish_non_exhaustive()
    }
}

/// A connected client. It has left when this is dropped.
#[derive(Debug)]
pub(super) struct Guest {
    broker: Rc<Broker>,
    pub(super) id: ClientId,
    certificate: (u64, String),
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut certificates = self.broker.certificates.borrow_mut();
        if let Some(count) = certificates.get_mut(&self.certificate) {
            *count -= 1;
        }
        certificates.retain(|_, count| *count > 0);
        // As below.
        if let Ok(mut core) = self.broker.core.try_borrow_mut() {
            core.leave(self.id);
        }
    }
}

/// The name of a client. TLS has already rejected those without a certificate. One without a name has no rules, and may
/// do nothing.
fn name_of(chain: &[CertificateDer<'_>]) -> String {
    chain.first().and_then(common_name).unwrap_or_default()
}

/// An open mailbox.
#[derive(Debug)]
pub(super) struct Registration {
    broker: Rc<Broker>,
    stream: StreamId,
}

impl Registration {
    pub(super) fn stream(&self) -> StreamId {
        self.stream
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.broker.mailboxes.borrow_mut().remove(&self.stream);
        // If a task panicked while it used the core, the core stays borrowed. There is nothing left to tell
        // it.
        if let Ok(mut core) = self.broker.core.try_borrow_mut() {
            core.handle_left(self.stream);
        }
    }
}

/// Counts how many of something exist at the moment.
#[derive(Clone, Debug, Default)]
pub(super) struct Gauge(Rc<Cell<usize>>);

/// Counts as one in its gauge until it is dropped.
#[derive(Debug)]
pub(super) struct Inside(Gauge);

impl Gauge {
    pub(super) fn count(&self) -> usize {
        self.0.get()
    }

    pub(super) fn enter(&self) -> Inside {
        self.0.set(self.0.get() + 1);
        Inside(self.clone())
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        let gauge = &self.0.0;
        gauge.set(gauge.get() - 1);
    }
}

/// Stops the broker if its task panics.
struct Fuse(Rc<Broker>);

impl Drop for Fuse {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.panicked.set(true);
            self.0.bell.notify_one();
        }
    }
}

//! The state that all tasks of a running broker share: the core and the connected clients.
//!
//! All of these tasks run on one thread. A task that has an event for the core passes it in directly, and then notifies
//! the driver (`event_loop.rs`). The driver wakes after all such tasks have run, and handles all their events in one
//! event-loop iteration. No task holds a borrow of the core across an `await`.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    fmt,
    net::SocketAddr,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::{Connecting, ConnectionError, Endpoint, Incoming, ServerConfig};
use rustls::pki_types::CertificateDer;
use sequor_protocol::{
    BrokerId, CertificateExpiry, CertificateKind, ConnectionRejectReason, ConnectionStats, DuplicateProcess,
    Rejection, Request, RequestMetadata, Response, ServerHello, StreamKind,
};
use sequor_state::cluster::authorization::Principal;
use sequor_transport::{
    address::Address,
    client_certificates::{CertificateInUse, ClientCertificates},
    close_codes::CloseCode,
    quic::{self, QuicEndpointRole, QuicSettings},
    relay::TunnelLayer,
    small_buffer_socket::open_endpoint,
};
use sequor_wal::Disk;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::timeout,
};

use super::{
    clients::in_flight_requests::{InFlightBudget, InFlightRequests},
    error_chain::format_error_chain,
    iteration_pacer::IterationPacer,
    limits::{ADMIN_RESERVED_CONNECTIONS, CLOSE_TIMEOUT, TOTAL_IN_FLIGHT_BYTES_MAX},
    monitor::{event_loop_timer::LoopTimer, histogram::Histogram},
    net::{rejected_connections::RejectionLog, socket_metrics::CountedSocket},
    peers::{address_book::AddressBook, handshake::LocalPeer, peer_incarnations::IncarnationPins},
    storage::data_loss_marker::Marker,
    tls::{
        certificate::{chain_expiry_unix_secs, common_name},
        credentials::{Credentials, CredentialsWatch},
    },
};
use crate::core::{
    BrokerCore, ClientId, OperationStartCallback, OutgoingResponse, PeerHello, PeerMessage, RaftStateReport,
    RequestOrigin, SnapshotReport, StreamId, time::MonotonicTime,
};

/// Maximum number of client certificates that the metrics report.
const REPORTED_CERTIFICATES_MAX: usize = 100;

/// The destination of the responses for one client stream.
pub(super) enum ResponseSink {
    /// A request stream of the given kind.
    Requests(StreamKind, Rc<InFlightRequests>),
    /// A subscription stream.
    Subscription(mpsc::Sender<Response>),
}

/// The broker's network endpoint and its settings. Only the credentials change while the process runs.
#[derive(Debug)]
pub(super) struct BrokerEndpoint {
    pub(super) endpoint: Endpoint,
    /// The UDP socket that the QUIC endpoint uses.
    pub(super) socket: Arc<CountedSocket>,
    pub(super) local_address: SocketAddr,
    /// The base configuration for incoming connections. [`BrokerEndpoint::accept`] adds the TLS and transport settings.
    pub(super) quic_server_config: ServerConfig,
    pub(super) settings: QuicSettings,
    /// Whether the host allows further sockets for outgoing connections.
    pub(super) may_open_extra_sockets: bool,
    pub(super) credentials: watch::Sender<Rc<Credentials>>,
    /// Maximum number of clients connected at once.
    pub(super) clients_max: usize,
    /// Whether metrics are served, in which case request latencies are measured.
    pub(super) metrics_enabled: bool,
}

impl Drop for BrokerEndpoint {
    fn drop(&mut self) {
        // The endpoint lives on until its connections have drained, but its successor already uses the same socket.
        self.socket.stop_receiving();
    }
}

impl BrokerEndpoint {
    /// Returns the current credentials.
    pub(super) fn credentials(&self) -> Rc<Credentials> {
        Rc::clone(&self.credentials.borrow())
    }

    /// Subscribes to changes of the credentials.
    pub(super) fn watch_credentials(&self) -> CredentialsWatch {
        self.credentials.subscribe()
    }

    /// Opens an endpoint for outgoing connections, with the broker's IP address and a new port. It is closed after
    /// its last connection. Returns `None` if that is not possible.
    pub(super) fn open_with_new_port(&self) -> Option<Endpoint> {
        let mut address = self.may_open_extra_sockets.then_some(self.local_address)?;
        address.set_port(0);
        let config = quic::endpoint_config(self.settings.mtu);
        open_endpoint(config, quic::bind_socket(address).ok()?).ok()
    }

    /// Closes all connections, and waits briefly for the remote ends to be notified. Returns `false` on timeout.
    pub(super) async fn close(&self, code: CloseCode, reason: &[u8]) -> bool {
        self.endpoint.close(code.code(), reason);
        timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await.is_ok()
    }

    /// Accepts a connection. The returned future completes with the mutual TLS handshake.
    ///
    /// # Errors
    /// Fails if the initial packet is invalid.
    pub(super) fn accept(&self, incoming: Incoming) -> Result<Connecting, ConnectionError> {
        let mut server = self.quic_server_config.clone();
        server.crypto = self.credentials().tls.server_config();
        server.transport_config(match TunnelLayer::from_incoming(&incoming) {
            Some(layer) => layer.transport_config(QuicEndpointRole::Broker, self.settings),
            None => quic::direct_transport_config(
                QuicEndpointRole::Broker,
                self.settings,
                incoming.remote_address(),
            ),
        });
        incoming.accept_with(Arc::new(server))
    }
}

/// A running broker: the core, and the state that the tasks of its thread share.
pub(super) struct Broker {
    id: BrokerId,
    core: RefCell<BrokerCore>,
    started_at: Instant,
    boot_id: u64,
    event_loop_wakeup: Rc<Notify>,
    pub(super) pacer: Arc<IterationPacer>,
    loop_timer: Arc<LoopTimer>,
    response_sinks: RefCell<HashMap<StreamId, ResponseSink>>,
    next_stream_id: Cell<u64>,
    request_stream_budget: Rc<InFlightBudget>,
    control_stream_budget: Rc<InFlightBudget>,
    address_book: RefCell<AddressBook>,
    incarnation_pins: RefCell<IncarnationPins>,
    network: BrokerEndpoint,
    is_stopping: Cell<bool>,
    has_panicked: Cell<bool>,
    /// Handshakes in progress.
    pub(super) pending_handshakes: Gauge,
    /// Connected clients.
    pub(super) connected_clients: Gauge,
    rejected_connections: RefCell<RejectionLog>,
    client_certificates: ClientCertificates,
}

impl Broker {
    /// Creates a broker. `started_at` is time 0 of the core's clock. `boot_id` identifies this run of the process to
    /// peers.
    pub(super) fn new(
        mut core: BrokerCore,
        started_at: Instant,
        boot_id: u64,
        pins: IncarnationPins,
        network: BrokerEndpoint,
        pacer: Arc<IterationPacer>,
    ) -> Rc<Self> {
        let loop_timer = Arc::new(LoopTimer::new());
        core.set_operation_start_callback(Arc::clone(&loop_timer) as Arc<dyn OperationStartCallback>);
        Rc::new(Self {
            id: core.status().id,
            core: RefCell::new(core),
            started_at,
            boot_id,
            event_loop_wakeup: Rc::default(),
            pacer,
            loop_timer,
            response_sinks: RefCell::default(),
            next_stream_id: Cell::new(0),
            request_stream_budget: InFlightBudget::new(TOTAL_IN_FLIGHT_BYTES_MAX, network.metrics_enabled),
            control_stream_budget: InFlightBudget::new(usize::MAX, network.metrics_enabled),
            address_book: RefCell::new(AddressBook::load(pins.disk())),
            incarnation_pins: RefCell::new(pins),
            network,
            is_stopping: Cell::new(false),
            has_panicked: Cell::new(false),
            pending_handshakes: Gauge::default(),
            connected_clients: Gauge::default(),
            rejected_connections: RefCell::default(),
            client_certificates: ClientCertificates::default(),
        })
    }

    /// Spawns a local task. If the task panics, the broker stops, because the core may be left in an inconsistent
    /// state.
    pub(super) fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Spawns a local task from a boxed future. Boxing reduces code size, because tokio instantiates its task code
    /// twice for each future type.
    fn spawn_boxed(self: &Rc<Self>, task: Pin<Box<dyn Future<Output = ()>>>) {
        let panic_guard = PanicGuard(Rc::clone(self));
        tokio::task::spawn_local(async move {
            let _panic_guard = panic_guard;
            task.await;
        });
    }

    /// Returns the ID of this broker.
    pub(super) fn id(&self) -> BrokerId {
        self.id
    }

    /// Borrows the core. The caller must release the borrow before an `await`.
    pub(super) fn core(&self) -> std::cell::RefMut<'_, BrokerCore> {
        self.core.borrow_mut()
    }

    /// Returns the current time on the core's clock.
    pub(super) fn now(&self) -> MonotonicTime {
        MonotonicTime(
            u64::try_from(self.started_at.elapsed().as_micros()).expect("half a million years of uptime"),
        )
    }

    /// Converts a time on the core's clock to an `Instant`.
    pub(super) fn to_instant(&self, time: MonotonicTime) -> Instant {
        self.started_at + Duration::from_micros(time.0)
    }

    /// Waits until a task wakes the driver.
    pub(super) async fn wait_for_wakeup(&self) {
        self.event_loop_wakeup.notified().await;
    }

    /// Returns the `Notify` that wakes the driver.
    pub(super) fn event_loop_wakeup(&self) -> Rc<Notify> {
        Rc::clone(&self.event_loop_wakeup)
    }

    /// Registers a newly connected client under the name in its certificate, or under the name that it impersonates.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::QuotaExceeded`] if the principal has reached its connection quota.
    pub(super) fn register_client(
        self: &Rc<Self>,
        chain: &[CertificateDer<'_>],
        impersonates: Option<&str>,
    ) -> Result<ConnectedClient, Rejection> {
        let name = certificate_common_name(chain);
        // The gauge already counts this connection.
        let open_count = self.connected_clients.count().saturating_sub(1) as u64;
        let principal = Principal::new(&name, impersonates);
        let checked =
            self.core().check_connection_share(&principal, open_count, self.network.clients_max as u64);
        let registered = checked.and_then(|()| self.core().register_client(&name, impersonates));
        let id = registered.inspect_err(|_| {
            self.record_rejected_connection(
                ConnectionRejectReason::QuotaExceeded,
                impersonates.unwrap_or(&name),
            );
        })?;
        let certificate = self.client_certificates.register(name, chain_expiry_unix_secs(chain).unwrap_or(0));
        Ok(ConnectedClient { broker: Rc::clone(self), id, _certificate: certificate })
    }

    /// Returns whether the connection limit admits one more client with this certificate.
    pub(super) fn has_connection_slot(&self, chain: &[CertificateDer<'_>]) -> bool {
        let free = (self.network.clients_max + ADMIN_RESERVED_CONNECTIONS)
            .saturating_sub(self.connected_clients.count());
        free > ADMIN_RESERVED_CONNECTIONS
            || free > 0 && self.core().is_administrator(&certificate_common_name(chain))
    }

    /// Borrows the log of rejected connections.
    pub(super) fn rejected_connections(&self) -> std::cell::RefMut<'_, RejectionLog> {
        self.rejected_connections.borrow_mut()
    }

    /// Records a rejected client connection.
    pub(super) fn record_rejected_connection(
        &self,
        reason: ConnectionRejectReason,
        client: impl fmt::Display,
    ) {
        self.rejected_connections().record_client(reason, client.to_string(), Instant::now());
    }

    /// Returns the number of connected clients, and the recently rejected clients and peers.
    pub(super) fn connection_stats(&self, duplicate_processes: Vec<DuplicateProcess>) -> ConnectionStats {
        let rejections = self.rejected_connections();
        let now = Instant::now();
        ConnectionStats {
            clients: self.connected_clients.count() as u64,
            clients_max: self.network.clients_max as u64,
            clients_rejected: rejections.recent_rejected_clients(now),
            peers_rejected: rejections.recent_rejected_peers(now),
            duplicate_processes,
        }
    }

    /// Returns the broker's certificates, and those of its clients that expire first.
    pub(super) fn certificate_expiries(&self) -> Vec<CertificateExpiry> {
        let mut all = self.network.credentials().certificate_expiries();
        let clients = self.client_certificates.first_to_expire(REPORTED_CERTIFICATES_MAX, Instant::now());
        let of_client = |(expires, name)| CertificateExpiry { kind: CertificateKind::Client(name), expires };
        all.extend(clients.into_iter().map(of_client));
        all
    }

    /// Charges a request against the client's quota, before the request is decoded.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::QuotaExceeded`] if the quota is exceeded.
    pub(super) fn charge_quota(&self, client: ClientId, bytes: usize) -> Result<(), Rejection> {
        self.core().charge_rate_limits(self.now(), client, bytes)
    }

    /// Passes a client's request to the core.
    pub(super) fn handle_request(&self, caller: RequestOrigin, context: &RequestMetadata, request: Request) {
        self.core().handle_request(self.now(), caller, context, request);
        self.event_loop_wakeup.notify_one();
    }

    /// Passes a peer's message to the core.
    pub(super) fn handle_peer_message(&self, peer: BrokerId, message: PeerMessage) {
        self.core().handle_peer_message(self.now(), peer, message);
        self.loop_timer.pause();
        self.event_loop_wakeup.notify_one();
    }

    /// Notifies the core that messages to this peer were lost.
    pub(super) fn handle_peer_lost(&self, peer: BrokerId) {
        self.core().handle_peer_lost(peer);
        self.event_loop_wakeup.notify_one();
    }

    /// Notifies the core that a subscription has sent a chunk of the log and can accept the next one.
    pub(super) fn handle_delivery_sent(&self, caller: RequestOrigin) {
        self.core().handle_delivery_consumed(caller.stream, caller.id);
        self.event_loop_wakeup.notify_one();
    }

    /// Routes a response to the stream that waits for it. Returns `false` if the stream has ended.
    pub(super) fn dispatch_response(&self, reply: OutgoingResponse) -> bool {
        let RequestOrigin { stream, id, .. } = reply.caller;
        let sinks = self.response_sinks.borrow();
        let sink = sinks.get(&stream);
        match sink {
            Some(ResponseSink::Requests(_, exchange)) => exchange.respond(id, &reply.response),
            // The channel has capacity for all outstanding responses, so this fails only if the stream has ended.
            Some(ResponseSink::Subscription(reader)) => drop(reader.try_send(reply.response)),
            None => {}
        }
        sink.is_some()
    }

    /// Returns the timer of the event-loop iterations.
    pub(super) fn loop_timer(&self) -> &LoopTimer {
        &self.loop_timer
    }

    /// Returns whether a stream can accept another response now. A stream that has ended accepts and discards all.
    pub(super) fn can_accept_response(&self, stream: StreamId) -> bool {
        match self.response_sinks.borrow().get(&stream) {
            Some(ResponseSink::Requests(_, exchange)) => exchange.can_accept_response(),
            Some(ResponseSink::Subscription(_)) | None => true,
        }
    }

    /// Sends an unsolicited event to all connected clients.
    pub(super) fn broadcast_to_clients(&self, event: &Response) {
        for sink in self.response_sinks.borrow().values() {
            if let ResponseSink::Requests(StreamKind::Control, exchange) = sink {
                exchange.send_event(event);
            }
        }
    }

    /// Registers a response sink under a new stream ID, until the returned registration is dropped.
    pub(super) fn register_stream(self: &Rc<Self>, sink: ResponseSink) -> StreamRegistration {
        let stream = StreamId(self.next_stream_id.get());
        self.next_stream_id.set(stream.0 + 1);
        self.response_sinks.borrow_mut().insert(stream, sink);
        StreamRegistration { broker: Rc::clone(self), stream }
    }

    /// Returns whether all queued responses are written.
    pub(super) fn all_responses_written(&self) -> bool {
        self.response_sinks.borrow().values().all(|sink| match sink {
            ResponseSink::Requests(_, exchange) => exchange.all_responses_written(),
            ResponseSink::Subscription(_) => true,
        })
    }

    /// Returns the in-flight budget for a stream of this kind. Control streams have their own budget, so small and
    /// urgent requests never wait behind large ones.
    pub(super) fn in_flight_budget(&self, kind: StreamKind) -> Rc<InFlightBudget> {
        Rc::clone(if kind == StreamKind::Control {
            &self.control_stream_budget
        } else {
            &self.request_stream_budget
        })
    }

    /// Returns the request latency histograms of the control streams and of the other streams.
    pub(super) fn request_latencies(&self) -> [Histogram; 2] {
        [self.control_stream_budget.request_latencies(), self.request_stream_budget.request_latencies()]
    }

    /// Returns the handshake message that this broker sends to clients.
    pub(super) fn server_hello(&self) -> ServerHello {
        self.core().server_hello()
    }

    /// Returns this broker's address in the cluster membership.
    pub(super) fn advertised_address(&self) -> Option<Address> {
        self.address_book.borrow().address_of(self.id)?.parse().ok()
    }

    /// Writes a marker into the data directory, and logs a failure.
    pub(super) fn write_marker(&self, marker: Marker, reason: &str) {
        if let Err(error) = marker.write(self.incarnation_pins.borrow().disk(), reason) {
            tracing::error!(
                error = format_error_chain(&error),
                ?marker,
                "cannot write a marker file; do not start this broker again"
            );
        }
    }

    /// Returns the disk that stores the log.
    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        self.incarnation_pins.borrow().shared_disk()
    }

    /// Returns whether a peer was removed from the cluster.
    pub(super) fn is_removed_peer(&self, peer: BrokerId) -> bool {
        self.core().is_removed_peer(peer)
    }

    /// Handles a peer's report that this broker was removed from the cluster.
    pub(super) fn handle_removal_notice(&self) {
        self.core().handle_removal_notice();
        self.event_loop_wakeup.notify_one();
    }

    pub(super) fn network(&self) -> &BrokerEndpoint {
        &self.network
    }

    /// Returns whether this broker is shutting down, and therefore rejects new connections.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// Rejects all new connections from now on.
    pub(super) fn stop_accepting(&self) {
        self.is_stopping.set(true);
    }

    /// Returns whether a task has panicked.
    pub(super) fn has_panicked(&self) -> bool {
        self.has_panicked.get()
    }
}

impl LocalPeer for Broker {
    fn peer_hello(&self) -> PeerHello {
        self.core().peer_hello(self.boot_id, self.address_book.borrow().registered(self.id).cloned())
    }

    fn incarnation_pins(&self) -> &RefCell<IncarnationPins> {
        &self.incarnation_pins
    }

    fn address_book(&self) -> &RefCell<AddressBook> {
        &self.address_book
    }

    fn is_quarantined(&self) -> bool {
        self.core().quarantine_reason().is_some()
    }

    fn raft_state_report(&self) -> Option<RaftStateReport> {
        self.core().raft_state_report()
    }

    fn handle_snapshot_request(&self, peer: BrokerId, log_end: Option<sequor_wal::LogEnd>) {
        self.core().handle_snapshot_request(self.now(), peer, log_end);
    }

    fn handle_snapshot_report(&self, peer: BrokerId, report: SnapshotReport) {
        self.core().handle_snapshot_report(self.now(), peer, report);
    }
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("network", &self.network).finish_non_exhaustive()
    }
}

/// A connected client. Dropping this value unregisters the client.
#[derive(Debug)]
pub(super) struct ConnectedClient {
    broker: Rc<Broker>,
    pub(super) id: ClientId,
    _certificate: CertificateInUse,
}

impl Drop for ConnectedClient {
    fn drop(&mut self) {
        // If a task panicked while it used the core, the core stays borrowed and need not be notified.
        if let Ok(mut core) = self.broker.core.try_borrow_mut() {
            core.unregister_client(self.id);
        }
    }
}

/// Returns the common name in a client's certificate. TLS has already rejected clients without a certificate. A client
/// without a name matches no ACL, and may do nothing.
fn certificate_common_name(chain: &[CertificateDer<'_>]) -> String {
    chain.first().and_then(common_name).unwrap_or_default()
}

/// Keeps a response sink registered until it is dropped.
#[derive(Debug)]
pub(super) struct StreamRegistration {
    broker: Rc<Broker>,
    stream: StreamId,
}

impl StreamRegistration {
    pub(super) fn stream(&self) -> StreamId {
        self.stream
    }
}

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        self.broker.response_sinks.borrow_mut().remove(&self.stream);
        // If a task panicked while it used the core, the core stays borrowed and need not be notified.
        if let Ok(mut core) = self.broker.core.try_borrow_mut() {
            core.handle_stream_closed(self.stream);
        }
    }
}

/// A count of live objects, such as connections.
#[derive(Clone, Debug, Default)]
pub(super) struct Gauge(Rc<Cell<usize>>);

/// Adds one to its gauge until it is dropped.
#[derive(Debug)]
pub(super) struct GaugeGuard(Gauge);

impl Gauge {
    pub(super) fn count(&self) -> usize {
        self.0.get()
    }

    pub(super) fn increment_scoped(&self) -> GaugeGuard {
        self.0.set(self.0.get() + 1);
        GaugeGuard(self.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        let gauge = &self.0.0;
        gauge.set(gauge.get() - 1);
    }
}

/// Stops the broker if its task panics.
struct PanicGuard(Rc<Broker>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.has_panicked.set(true);
            self.0.event_loop_wakeup.notify_one();
        }
    }
}

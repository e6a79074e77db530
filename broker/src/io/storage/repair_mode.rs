//! A broker that is repairing itself. It has no core, so it neither votes nor acknowledges entries. It sends repair
//! requests to its peers, and serves theirs (`repair_requests.rs`).
//!
//! A repairing broker connects to the members that it knows, and to the registered address of any peer that connects
//! to it. So it finds its peers even if it cannot read a checkpoint that lists them. Like a running broker, it serves
//! only verified processes (`peers/verification.rs`).

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::pending,
    io,
    rc::Rc,
    sync::Arc,
    time::Instant,
};

use quinn::Connection;
use sequor_protocol::{BrokerId, ClusterId, Incarnation, SnapshotProgress, Timeline};
use sequor_state::{cluster::members::ClusterMembership, feature_level::supported_feature_level};
use sequor_transport::{close_codes::CloseCode, relay::TunnelLayer};
use sequor_wal::{BrokerIdentity, Disk, Index};
use tokio::{
    sync::{Mutex, Notify},
    task::spawn_local,
    time::{sleep, timeout},
};

use super::{repair::LOG_TARGET, repair_requests};
use crate::{
    core::{PEER_VERSIONS, PeerHello, RaftStateReport, SnapshotReport},
    io::{
        ServeError,
        error_chain::format_error_chain,
        host_environment::HostEnvironment,
        limits::{
            REPAIR_BACKOFF, REPAIR_LOG_INTERVAL, REPAIR_RESPONSE_TIMEOUT, SNAPSHOT_LOG_INTERVAL,
            SNAPSHOT_REPORT_INTERVAL,
        },
        monitor::MonitorHandle,
        peers::{
            address_book::AddressBook,
            handshake::{self, LocalPeer},
            inbound_connection,
            outbound_connection::{EstablishedConnection, LinkError, PeerLink, is_closed_as_removed},
            peer_incarnations::IncarnationPins,
        },
        shared_broker_state::BrokerEndpoint,
        startup,
        tls::{ConnectionRole, alpn_protocol_of, certificate_chain_of},
    },
};

/// The network side of a broker that is repairing itself: sends and serves repair requests.
pub(in crate::io) struct RecoveringBroker {
    disk: Arc<dyn Disk>,
    hello: PeerHello,
    network: BrokerEndpoint,
    incarnation_pins: RefCell<IncarnationPins>,
    address_book: RefCell<AddressBook>,
    /// The Raft state (term and membership) to report to peers that have also lost their votes. Set only if this
    /// broker's own log is intact.
    raft_state: RefCell<Option<RaftStateReport>>,
    peer_connections: RefCell<BTreeMap<BrokerId, Rc<RepairConnection>>>,
    /// The report that all peers get periodically while this broker is fetching a snapshot.
    pub(super) snapshot_report: Cell<Option<SnapshotReport>>,
    /// Notified when a peer reports that this broker was removed from the cluster.
    pub(super) removal_signal: Notify,
}

/// The link to one peer, and its open connection, if any.
struct RepairConnection {
    link: PeerLink,
    connection: Mutex<Option<EstablishedConnection>>,
    /// Whether a snapshot report to this peer is in flight.
    is_sending_snapshot_report: Cell<bool>,
}

impl LocalPeer for RecoveringBroker {
    fn peer_hello(&self) -> PeerHello {
        let registered_address = self.address_book.borrow().registered(self.hello.broker).cloned();
        PeerHello { registered_address, ..self.hello.clone() }
    }

    fn incarnation_pins(&self) -> &RefCell<IncarnationPins> {
        &self.incarnation_pins
    }

    fn address_book(&self) -> &RefCell<AddressBook> {
        &self.address_book
    }

    fn raft_state_report(&self) -> Option<RaftStateReport> {
        self.raft_state.borrow().clone()
    }
}

impl RecoveringBroker {
    /// Creates the broker, and starts accepting connections from peers.
    ///
    /// # Errors
    ///
    /// Fails if the operating system provides no random bytes.
    pub(in crate::io) fn new(
        disk: Arc<dyn Disk>,
        identity: &BrokerIdentity,
        network: BrokerEndpoint,
        incarnation_pins: IncarnationPins,
    ) -> Result<Rc<Self>, ServeError> {
        let hello = PeerHello {
            protocol_versions: PEER_VERSIONS,
            cluster: ClusterId(identity.cluster_id),
            timeline: Timeline(identity.timeline_id),
            broker: BrokerId(identity.broker_id),
            incarnation: Incarnation(
                identity.incarnation.expect("the incarnation is generated before the log is first opened"),
            ),
            boot_id: u64::from_le_bytes(startup::random_bytes()?),
            feature_level: supported_feature_level(),
            first_index: 0,
            last_entry: (0, 0, 0),
            registered_address: None,
        };

        let incarnation_pins = incarnation_pins.into();
        let raft_state = RefCell::default();
        let peer_connections = RefCell::default();
        let recovering = Rc::new(Self {
            address_book: AddressBook::load(&*disk).into(),
            disk,
            hello,
            network,
            incarnation_pins,
            raft_state,
            peer_connections,
            snapshot_report: Cell::new(None),
            removal_signal: Notify::new(),
        });
        spawn_local(send_snapshot_reports(Rc::clone(&recovering)));
        spawn_local(listen(Rc::clone(&recovering)));
        Ok(recovering)
    }

    /// Sets the Raft state (term and membership) to report to peers that have lost their votes.
    pub(in crate::io) fn set_raft_state(&self, raft_state: &RaftStateReport) {
        self.raft_state.replace(Some(raft_state.clone()));
    }

    /// Adds the members as of the entry `index` as peers, or updates their addresses.
    pub(in crate::io) fn add_members(&self, members: &ClusterMembership, index: Index) {
        self.address_book.borrow_mut().record_members(members, index);
        for entry in members.iter() {
            self.update_peer(entry.member.id);
        }
    }

    /// Adds a peer, or updates its address. Returns `None` for this broker, and for an unknown address.
    fn update_peer(&self, peer: BrokerId) -> Option<Rc<RepairConnection>> {
        let address = self.address_book.borrow().address_of(peer).filter(|_| peer != self.hello.broker)?;
        let mut peer_connections = self.peer_connections.borrow_mut();
        let state = peer_connections.entry(peer).or_insert_with(|| RepairConnection::new(peer, &address));
        state.link.set_address(&address);
        Some(Rc::clone(state))
    }

    /// Returns the IDs of the known peers.
    pub(in crate::io) fn peers(&self) -> Vec<BrokerId> {
        self.peer_connections.borrow().keys().copied().collect()
    }

    /// Runs a request against a peer, connecting first if necessary. The error describes why there is no response.
    pub(in crate::io) async fn request_from_peer<T>(
        &self,
        peer: BrokerId,
        send_request: impl AsyncFnOnce(&Connection) -> io::Result<T>,
    ) -> Result<T, String> {
        let connection_state =
            self.peer_connections.borrow().get(&peer).cloned().ok_or("its address is unknown")?;
        let connection = self.connect(&connection_state).await?;
        send_request(&connection).await.map_err(|error| {
            self.signal_if_removed(&connection);
            CloseCode::Done.close(&connection, "a repair request has failed");
            format_error_chain(&error)
        })
    }

    /// Returns the open connection to a peer, or a new one. All requests share it.
    async fn connect(&self, state: &RepairConnection) -> Result<Connection, String> {
        let mut current = state.connection.lock().await;
        if let Some(open) = current.as_ref()
            && open.connection.close_reason().is_none()
            && state.link.verifier.is_verified(open.process.boot_id)
        {
            return Ok(open.connection.clone());
        }

        let established = self.dial(&state.link).await.map_err(|error| format_error_chain(&error))?;
        Ok(current.insert(established).connection.clone())
    }

    /// Connects to a peer's registered address, which verifies the process that responds there.
    async fn dial(&self, link: &PeerLink) -> Result<EstablishedConnection, LinkError> {
        let connected = Box::pin(link.connect(self, &self.network)).await;
        match &connected {
            Ok(established) => link.verifier.record_response(&established.process),
            Err(LinkError::SelfRemoved) => self.removal_signal.notify_one(),
            Err(_) => {}
        }
        connected
    }

    fn signal_if_removed(&self, connection: &Connection) {
        if is_closed_as_removed(connection) {
            self.removal_signal.notify_one();
        }
    }

    /// Verifies the sender of `hello`, and serves its repair requests.
    async fn serve_peer(self: Rc<Self>, hello: &PeerHello, connection: &Connection) {
        let peer = hello.broker;
        if let Some(announced) = &hello.registered_address {
            self.address_book.borrow_mut().record_announcement(peer, announced);
        }
        let Some(state) = self.update_peer(peer) else {
            return inbound_connection::close_as_unknown(connection);
        };

        let dial = async {
            while self.dial(&state.link).await.is_err() {
                sleep(REPAIR_BACKOFF).await;
            }
            pending().await
        };
        let is_verified = tokio::select! {
            biased;
            is_verified = inbound_connection::verify(&*self, &state.link, hello, connection) => is_verified,
            never = dial => never,
        };

        if is_verified {
            let disk = Arc::clone(&self.disk);
            tokio::select! {
                biased;
                () = inbound_connection::close_when_revoked(&state.link, hello.boot_id, connection) => {}
                () = repair_requests::serve(self, disk, peer, connection.clone()) => {}
            }
        }
    }

    /// Closes all connections.
    pub(in crate::io) async fn close(&self) {
        self.network.close(CloseCode::Done, b"this broker is restarting").await;
    }
}

impl RepairConnection {
    fn new(peer: BrokerId, address: &str) -> Rc<Self> {
        Rc::new(Self {
            link: PeerLink::new(peer, address),
            connection: Mutex::default(),
            is_sending_snapshot_report: Cell::new(false),
        })
    }
}

/// Sends the current snapshot report to all peers, periodically. An unreachable peer does not delay the others.
async fn send_snapshot_reports(recovering: Rc<RecoveringBroker>) {
    loop {
        sleep(SNAPSHOT_REPORT_INTERVAL).await;
        let Some(report) = recovering.snapshot_report.get() else { continue };

        let peers = recovering.peer_connections.borrow().clone();
        for (peer, state) in
            peers.into_iter().filter(|(_, state)| !state.is_sending_snapshot_report.replace(true))
        {
            let recovering = Rc::clone(&recovering);
            spawn_local(async move {
                let send = async |connection: &Connection| {
                    repair_requests::report_snapshot_progress(connection, report).await
                };
                // The next report replaces a lost one.
                let _lost =
                    recovering.request_from_peer(peer, async |connection| Ok(send(connection).await)).await;
                state.is_sending_snapshot_report.set(false);
            });
        }
    }
}

/// Serves the repair requests of peers that are also repairing themselves. Rejects clients.
async fn listen(recovering: Rc<RecoveringBroker>) {
    while let Some(incoming) = recovering.network.endpoint.accept().await {
        if TunnelLayer::from_incoming(&incoming) == Some(TunnelLayer::Carrier) {
            incoming.refuse();
            continue;
        }

        let recovering = Rc::clone(&recovering);
        spawn_local(async move {
            let Ok(Ok(connection)) =
                timeout(REPAIR_RESPONSE_TIMEOUT, async { recovering.network.accept(incoming)?.await }).await
            else {
                return;
            };

            let credentials = recovering.network.credentials();
            let now = credentials.tls.time_provider().now();
            match credentials.tls.connection_role(
                alpn_protocol_of(&connection).as_deref(),
                &certificate_chain_of(&connection),
                now,
            ) {
                Ok(ConnectionRole::Peer(peer)) => {
                    match handshake::accept(&*recovering, peer, &connection, None).await {
                        Ok(hello) => recovering.serve_peer(&hello, &connection).await,
                        Err(error) => error.close_code().close(&connection, &format_error_chain(&error)),
                    }
                }
                Ok(ConnectionRole::Client) => {
                    CloseCode::Stopping.close(&connection, "this broker is repairing itself");
                }
                Err(error) => CloseCode::WrongRole.close(&connection, &format_error_chain(&error)),
            }
        });
    }
}

/// Paces the retries of a repair, and reports which peers it is waiting for and why: immediately, on each change, and
/// periodically.
pub(in crate::io) struct RepairRetries<'a> {
    monitor: &'a MonitorHandle,
    host: &'a dyn HostEnvironment,
    /// A description of the repair, such as "repairing its log".
    repair_description: String,
    last_logged_missing_peers: Option<(Instant, Vec<BrokerId>)>,
    progress_logged_at: Option<Instant>,
}

impl<'a> RepairRetries<'a> {
    pub(in crate::io) fn new(
        monitor: &'a MonitorHandle,
        host: &'a dyn HostEnvironment,
        repair_description: impl Into<String>,
    ) -> Self {
        let repair_description = repair_description.into();
        monitor.set_not_serving_reason(&repair_description);
        host.report_repair(&repair_description);
        Self { monitor, host, repair_description, last_logged_missing_peers: None, progress_logged_at: None }
    }

    /// Reports the progress of a snapshot transfer from the broker `source`.
    pub(in crate::io) fn report_snapshot_progress(&mut self, source: BrokerId, progress: SnapshotProgress) {
        let text = format!("receiving a snapshot from broker {source}: {progress}");
        self.monitor.set_not_serving_reason(&text);
        if self.progress_logged_at.is_none_or(|at| at.elapsed() >= SNAPSHOT_LOG_INTERVAL) {
            self.progress_logged_at = Some(Instant::now());
            tracing::info!(target: LOG_TARGET, "{text}");
            self.host.report_repair(&text);
        }
    }

    /// Reports the peers that did not respond, each with the reason, and sleeps before the next attempt.
    pub(in crate::io) async fn report_and_back_off(&mut self, missing: &BTreeMap<BrokerId, String>) {
        let names: Vec<String> = missing.keys().map(ToString::to_string).collect();
        let waiting_for = match names.as_slice() {
            [] => "any other broker".to_owned(),
            [one] => format!("broker {one}"),
            all => format!("brokers {}", all.join(", ")),
        };

        let ids: Vec<BrokerId> = missing.keys().copied().collect();
        let is_old = |at: Instant| at.elapsed() >= REPAIR_LOG_INTERVAL;
        if self.last_logged_missing_peers.as_ref().is_none_or(|(at, logged)| is_old(*at) || *logged != ids) {
            let reason: Vec<_> = missing.iter().map(|(id, reason)| format!("{id}: {reason}")).collect();
            tracing::warn!(
                why = reason.join("; "),
                "this broker is {}, and waiting for {waiting_for}",
                self.repair_description
            );
            self.last_logged_missing_peers = Some((Instant::now(), ids));
        }

        let text = format!("{}, and waiting for {waiting_for}", self.repair_description);
        self.monitor.set_not_serving_reason(&text);
        self.host.report_repair(&text);
        sleep(REPAIR_BACKOFF).await;
    }
}

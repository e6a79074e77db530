//! The outgoing link to one peer: a connection that reconnects automatically, and a bounded queue for each of its two
//! streams.
//!
//! ```text
//!  core ─► send ─► urgent queue ─► stream, high priority ─┐
//!               └► bulk queue   ─► stream, low priority  ─┴─► one connection
//! ```
//!
//! Raft retransmits a message until it gets a response. So a full queue may drop messages, and a broken connection may
//! lose those in flight. In both cases the link notifies the core, which resumes replication from the peer's last known
//! log position.
//!
//! A peer that was killed and restarted does not respond on the old connection. Two followers rarely exchange messages,
//! so they would notice the dead connection only when one of them starts an election. But a restarted peer connects to
//! this broker immediately, and its hello carries a new boot ID. This broker then dials the registered address again,
//! and replaces the old connection if another process responds (`verification.rs`). It also skips the current backoff,
//! and restarts a connection attempt that started before the peer was up.
//!
//! The link's timeouts grow with the round-trip time of the peer's connections. Otherwise two distant brokers would
//! restart each other's attempts for ever.
//!
//! When this broker reloads its certificates, the link reconnects with them. The old connection carries messages until
//! the new one is established. If the peer rejects the new certificate, the old connection stays in use.
//!
//! A broker dials from the socket on which it listens, unless the peer responds only to another source port. Retries
//! from the same port would keep a stale NAT entry alive for ever.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    net::SocketAddr,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quinn::{ConnectError, Connection, ConnectionError, Endpoint, WriteError};
use rustls::pki_types::UnixTime;
use sequor_protocol::{ALPN_PEER, BrokerId};
use sequor_transport::{
    address::{self, DnsResolver, ParseAddressError},
    cert_error::CertificateProblem,
    close_codes::CloseCode,
    quic::{self, QuicEndpointRole},
};
use thiserror::Error;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{
    connectivity,
    handshake::{self, LocalPeer, PeerHandshakeError},
    stream_framing::{stream_kind_byte, with_length_prefix},
    verification::{ProcessVerifier, VerifiedProcess},
};
use crate::{
    core::{PeerMessage, PeerStreamKind},
    io::{
        error_chain::format_error_chain,
        limits::{
            HANDSHAKE_TIMEOUT, PEER_CONNECT_ROUND_TRIPS, PEER_CONNECT_TIMEOUT, PEER_QUEUE_BYTES_MAX,
            PEER_RESPONSE_GRACE, RECONNECT_BACKOFF_MAX, RECONNECT_BACKOFF_MIN, ROUND_TRIP_SAMPLE_INTERVAL,
        },
        shared_broker_state::{Broker, BrokerEndpoint},
        tls::{
            ConnectionRoleError, certificate_chain_of,
            credentials::{self, Credentials},
            server_name,
        },
    },
};

/// The `tracing` target of this module's log lines.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// The close reason sent to a broker that was removed from the cluster.
const REMOVED_REASON: &str = "this broker was removed from the cluster";

/// The value of `owner` in `LinkError::Certificate` when this broker rejected the peer's certificate.
const OWNER_PEER: &str = "the peer";

/// The reason why there is no connection to a peer.
#[derive(Debug, Error)]
pub(in crate::io) enum LinkError {
    /// The peer's address is invalid.
    #[error(transparent)]
    Address(#[from] ParseAddressError),
    /// The peer's host name cannot be resolved.
    #[error("cannot resolve {address}")]
    Resolve {
        /// The peer's address.
        address: String,
        /// The error of the resolver.
        source: std::io::Error,
    },
    /// This broker's socket cannot reach the peer's address family.
    #[error(
        "{address} cannot be reached from a socket on {local_address}: set `listen` to [::] with the same port, \
         which reaches IPv4 and IPv6"
    )]
    Unreachable {
        /// The peer's address.
        address: String,
        /// The address of this broker's socket.
        local_address: SocketAddr,
    },
    /// The connection could not be started.
    #[error("cannot connect to the peer")]
    Connect(#[from] ConnectError),
    /// The connection broke.
    #[error("the connection was lost")]
    Connection(#[from] ConnectionError),
    /// One side rejected the other's certificate.
    #[error("the certificate of {owner} was rejected: {flaw}")]
    Certificate {
        /// The owner of the certificate.
        owner: &'static str,
        /// The problem with the certificate.
        flaw: CertificateProblem,
        /// The TLS error.
        source: ConnectionError,
    },
    /// The connection attempt timed out.
    #[error("the peer did not respond in time")]
    Timeout,
    /// The broker that responded is not the one that was dialed.
    #[error("a different broker responded at the peer's address")]
    WrongRole(#[from] ConnectionRoleError),
    /// The handshake failed.
    #[error("the handshake with the peer failed")]
    Handshake(#[from] PeerHandshakeError),
    /// The peer was dialed at an address that is no longer its own.
    #[error("the peer's address has changed")]
    AddressChanged,
    /// The peer does not count this process as a member, for the given reason.
    #[error("the peer rejects this broker: {0}")]
    SelfUnverified(String),
    /// The peer reports that this broker was removed from the cluster.
    #[error("this broker was removed from the cluster")]
    SelfRemoved,
    /// The peer was removed from the cluster.
    #[error("the peer was removed from the cluster")]
    PeerRemoved,
    /// The peer accepts no more messages.
    #[error("the peer no longer accepts messages")]
    Write(#[from] WriteError),
}

/// A connection to a peer that has completed the handshake.
#[derive(Debug)]
pub(in crate::io) struct EstablishedConnection {
    pub(in crate::io) connection: Connection,
    pub(in crate::io) process: VerifiedProcess,
    established_at: UnixTime,
    /// The credentials with which the connection was established.
    credentials: Rc<Credentials>,
}

/// The outgoing link to one peer.
#[derive(Debug)]
pub(in crate::io) struct PeerLink {
    pub(super) peer: BrokerId,
    address: RefCell<String>,
    pub(in crate::io) verifier: ProcessVerifier,
    /// The socket address of `address` at which the peer last responded.
    last_remote_address: Cell<Option<SocketAddr>>,
    connection: RefCell<Option<Connection>>,
    /// The socket addresses that this broker last tried for the peer.
    candidate_addresses: RefCell<Vec<SocketAddr>>,
    resolver: DnsResolver,
    /// The latest round-trip time of a connection from or to the peer. Zero before the first connection.
    round_trip: Cell<Duration>,
    urgent_queue: PeerSendQueue,
    bulk_queue: PeerSendQueue,
    /// The boot ID of the connected peer process, or `None` if there is no connection.
    connected_boot_id: Cell<Option<u64>>,
    /// Notified when a new process of the peer connects to this broker, and when the peer's address changes.
    peer_started_signal: Notify,
    /// Whether the peer was removed from the cluster.
    is_removed: Cell<bool>,
}

/// A size-bounded queue of the framed messages for one peer stream, oldest first.
#[derive(Debug, Default)]
struct PeerSendQueue {
    chunks: RefCell<Vec<Bytes>>,
    /// Size of `chunks` in bytes, plus the bytes that the writer has taken but not written yet.
    bytes: Cell<usize>,
    not_empty: Notify,
}

impl PeerLink {
    /// Creates the link to a peer. It stays disconnected until [`PeerLink::keep_connected`] runs.
    pub(in crate::io) fn new(peer: BrokerId, address: &str) -> Self {
        Self {
            peer,
            address: RefCell::new(address.to_owned()),
            verifier: ProcessVerifier::default(),
            last_remote_address: Cell::new(None),
            connection: RefCell::default(),
            candidate_addresses: RefCell::default(),
            resolver: DnsResolver::default(),
            round_trip: Cell::default(),
            urgent_queue: PeerSendQueue::default(),
            bulk_queue: PeerSendQueue::default(),
            connected_boot_id: Cell::new(None),
            peer_started_signal: Notify::new(),
            is_removed: Cell::new(false),
        }
    }

    /// Returns whether the link is connected.
    pub(in crate::io) fn is_connected(&self) -> bool {
        self.connected_boot_id.get().is_some()
    }

    /// Returns the link's connection, if it is connected.
    pub(in crate::io) fn connection(&self) -> Option<Connection> {
        self.connection.borrow().clone()
    }

    /// Returns the boot ID of the process to which the link is connected.
    pub(super) fn connected_boot_id(&self) -> Option<u64> {
        self.connected_boot_id.get()
    }

    /// Returns the address that the link dials.
    pub(super) fn address(&self) -> String {
        self.address.borrow().clone()
    }

    /// Updates the peer's address. A working connection is kept until another process responds at the new address.
    pub(in crate::io) fn set_address(&self, address: &str) {
        if self.address.replace(address.to_owned()) != address {
            self.last_remote_address.set(None);
            self.peer_started_signal.notify_waiters();
        }
        if !self.is_connected() {
            self.revoke_if_moved();
        }
    }

    /// Ends the connections to and from a process that was verified at a previous address of the peer.
    pub(super) fn revoke_if_moved(&self) {
        self.verifier.revoke_unless_at(&self.address.borrow());
    }

    /// Returns whether this is a known address of the peer.
    pub(in crate::io) fn has_address(&self, candidate: SocketAddr) -> bool {
        self.candidate_addresses.borrow().iter().any(|known| {
            (known.ip().to_canonical(), known.port()) == (candidate.ip().to_canonical(), candidate.port())
        })
    }

    /// Shuts the link down permanently, and notifies the peer that it was removed from the cluster.
    pub(in crate::io) fn mark_removed(&self) {
        self.is_removed.set(true);
        self.verifier.revoke();
    }

    /// Returns whether the peer was removed from the cluster.
    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.get()
    }

    /// Records that a process has connected to this broker as the peer. A process that was rejected before has no
    /// effect, or its retries could restart each connection attempt.
    pub(super) fn record_inbound_connection(&self, boot_id: u64, round_trip: Duration) {
        if self.connected_boot_id.get() != Some(boot_id) && !self.verifier.was_rejected(boot_id) {
            self.round_trip.set(round_trip.max(self.round_trip.get()));
            self.peer_started_signal.notify_waiters();
        }
    }

    /// Completes once the current connection attempt is stale: the peer has come up since the attempt started, and the
    /// grace period has passed. The caller then starts a new attempt, which is faster than waiting for QUIC's
    /// exponential retransmission backoff.
    async fn wait_until_dial_is_stale(&self) {
        self.peer_started_signal.notified().await;
        sleep(self.rtt_adjusted_timeout(PEER_RESPONSE_GRACE)).await;
    }

    /// Extends a timeout by the round trips that a connection attempt needs.
    pub(super) fn rtt_adjusted_timeout(&self, timeout: Duration) -> Duration {
        timeout + self.round_trip.get() * PEER_CONNECT_ROUND_TRIPS
    }

    /// Queues a message. Returns `false` if the link is connected, but the message was dropped because the queue is
    /// full.
    #[must_use]
    pub(in crate::io) fn send(&self, message: &PeerMessage) -> bool {
        self.connected_boot_id.get().is_none()
            || self.queue(message.stream_kind()).push(with_length_prefix(message.encode()))
    }

    /// Keeps the link connected until the peer is removed from the cluster.
    pub(in crate::io) async fn keep_connected(self: Rc<Self>, broker: Rc<Broker>) {
        let mut backoff = RECONNECT_BACKOFF_MIN;
        let mut last_error = String::new();
        let mut replacement = None;
        let mut is_rejected = false;
        while !self.is_removed.get() {
            let connected = match replacement.take() {
                Some(replacement) => Ok(replacement),
                None => tokio::select! {
                    connected = self.connect(&*broker, broker.network()) => connected,
                    () = self.wait_until_dial_is_stale() => continue,
                },
            };

            let address = self.address.borrow().clone();
            let (error, was_up) = match connected {
                Ok(established) => {
                    if !is_rejected {
                        tracing::info!(peer = %self.peer, address = %established.connection.remote_address(),
                            "connected to peer");
                    }
                    match self.run(&broker, &established).await {
                        Ok(next) => {
                            replacement = Some(next);
                            self.mark_down(&broker, true);
                            continue;
                        }
                        Err(error) => (error, true),
                    }
                }
                Err(error) => (error, false),
            };

            self.mark_down(&broker, was_up);
            if matches!(error, LinkError::SelfRemoved) {
                broker.handle_removal_notice();
            }
            if let Some(reason) = local_rejection_reason(&error) {
                broker.rejected_connections().record_peer(self.peer, reason, Instant::now());
            }

            // Log each error only once, because an unreachable peer would flood the log. At shutdown all links end
            // anyway.
            let message = format_error_chain(&error);
            is_rejected = matches!(error, LinkError::SelfUnverified(_));
            if !broker.is_stopping() && (was_up && !is_rejected || last_error != message) {
                if is_graceful_shutdown(&error) {
                    tracing::info!(peer = %self.peer, address, "the peer is shutting down");
                } else if matches!(error, LinkError::PeerRemoved) {
                    tracing::info!(peer = %self.peer, address, "the peer was removed from the cluster");
                } else {
                    tracing::warn!(peer = %self.peer, address, error = message, "no connection to peer");
                }
                last_error = message;
            }

            backoff = next_backoff(backoff, was_up, &error);
            let is_awaited = was_up && !is_rejected && self.verifier.has_request();
            if !is_awaited && !matches!(error, LinkError::AddressChanged) {
                // The backoff ends early as soon as the peer is up.
                let _either = timeout(backoff, self.peer_started_signal.notified()).await;
            }
        }
    }

    /// Connects to the peer's registered address, and performs the handshake.
    pub(in crate::io) async fn connect(
        &self,
        broker: &dyn LocalPeer,
        network: &BrokerEndpoint,
    ) -> Result<EstablishedConnection, LinkError> {
        let address = self.address();
        let dialed_at = tokio::time::Instant::now();
        let credentials = network.credentials();
        let connection = self.dial(network, &credentials).await?;
        match handshake::initiate(broker, self.peer, &connection).await {
            Ok(_) if self.is_removed() => {
                close_as_removed(&connection);
                Err(LinkError::PeerRemoved)
            }
            Ok(_) if address != self.address() => Err(LinkError::AddressChanged),
            Ok(boot_id) => {
                self.last_remote_address.set(Some(address::canonical(connection.remote_address())));
                let process = VerifiedProcess { boot_id, address, dialed_at };
                let established_at = credentials.tls.time_provider().now();
                Ok(EstablishedConnection { connection, process, established_at, credentials })
            }
            Err(_) if let Some(rejection) = remote_rejection(&connection) => Err(rejection),
            // The peer verifies this broker's certificate only after this side has finished its part of the TLS
            // handshake.
            Err(_) if let Some(rejected) = connection.close_reason().and_then(certificate_error) => {
                Err(rejected)
            }
            Err(error) => {
                error.close_code().close(&connection, &error.to_string());
                Err(error.into())
            }
        }
    }

    /// Opens a QUIC connection to the peer, without exchanging handshake messages. If the peer does not respond, tries
    /// a new source port too.
    async fn dial(
        &self,
        network: &BrokerEndpoint,
        credentials: &Credentials,
    ) -> Result<Connection, LinkError> {
        let from_own_port = || self.dial_from(&network.endpoint, network, credentials);
        match from_own_port().await {
            Err(LinkError::Timeout) if let Some(endpoint) = network.open_with_new_port() => {
                let from_new_port = self.dial_from(&endpoint, network, credentials).await?;
                // The peer may have started only now. It recognizes this broker by the port on which it listens.
                Ok(from_own_port().await.unwrap_or(from_new_port))
            }
            result => result,
        }
    }

    async fn dial_from(
        &self,
        endpoint: &Endpoint,
        network: &BrokerEndpoint,
        credentials: &Credentials,
    ) -> Result<Connection, LinkError> {
        let name = server_name(self.peer);
        let candidates = timeout(PEER_CONNECT_TIMEOUT, self.resolve_addresses(network.local_address)).await;
        let attempts = candidates.map_err(|_| LinkError::Timeout)??.into_iter().map(async |candidate| {
            let mut config = credentials.peer_client_config.clone();
            config.transport_config(quic::direct_transport_config(
                QuicEndpointRole::Peer,
                network.settings,
                candidate,
            ));
            let mut connecting = endpoint.connect_with(config, candidate, &name)?;

            // Only the first response must be quick. If it is an error, the handshake reports it below.
            let first_response =
                timeout(self.rtt_adjusted_timeout(PEER_CONNECT_TIMEOUT), connecting.handshake_data());
            drop(first_response.await.map_err(|_| LinkError::Timeout)?);
            let connected = timeout(HANDSHAKE_TIMEOUT, connecting).await.map_err(|_| LinkError::Timeout)?;
            connected
                .map_err(|error| certificate_error(error.clone()).unwrap_or(LinkError::Connection(error)))
        });

        let connection =
            address::race_staggered_attempts(attempts).await.map_err(|mut errors: Vec<LinkError>| {
                errors.pop().expect("there is at least one candidate address")
            })?;
        if let Err(error) =
            credentials.tls.verify_peer_identity(self.peer, &certificate_chain_of(&connection))
        {
            CloseCode::WrongRole.close(&connection, &format_error_chain(&error));
            return Err(error.into());
        }
        Ok(connection)
    }

    /// Returns the socket addresses at which the peer may be reachable: at least one.
    async fn resolve_addresses(&self, local_address: SocketAddr) -> Result<Vec<SocketAddr>, LinkError> {
        let address = self.address.borrow().clone();
        let found = self.resolver.resolve(&address.parse()?).await;
        // During a DNS outage, the peer is most likely where its name last led.
        let found = found.or_else(|error| self.last_remote_address.get().map(|last| vec![last]).ok_or(error));
        let found = found.map_err(|source| LinkError::Resolve { address: address.clone(), source })?;

        let adapt = |candidate| connectivity::match_address_family(local_address, candidate);
        let mut candidates: Vec<_> = found.into_iter().filter_map(adapt).collect();
        // If a host name has gained the address of a copy, the original keeps its precedence.
        candidates.sort_by_key(|candidate| Some(*candidate) != self.last_remote_address.get());
        self.candidate_addresses.borrow_mut().clone_from(&candidates);
        if candidates.is_empty() {
            Err(LinkError::Unreachable { address, local_address })
        } else {
            Ok(candidates)
        }
    }

    /// Writes the queued messages until the connection is lost. Returns the replacement connection if this one was
    /// replaced after a certificate reload or a restart of the peer.
    async fn run(
        &self,
        broker: &Broker,
        established: &EstablishedConnection,
    ) -> Result<EstablishedConnection, LinkError> {
        let connection = &established.connection;
        self.connection.replace(Some(connection.clone()));
        let boot_id = established.process.boot_id;
        self.connected_boot_id.set(Some(boot_id));
        self.verifier.record_response(&established.process);

        let broken = async {
            tokio::select! {
                error = connection.closed() => error.into(),
                () = self.verifier.wait_until_revoked(boot_id) => LinkError::AddressChanged,
                never = self.report_round_trips(broker, connection) => match never {},
                Err(error) = self.write_queued_messages(PeerStreamKind::Urgent, connection) => error,
                Err(error) = self.write_queued_messages(PeerStreamKind::Bulk, connection) => error,
            }
        };

        let is_reset = || connection.close_reason() == Some(ConnectionError::Reset);
        let mut reloaded = Box::pin(self.reconnect_after_tls_reload(broker, established));
        let mut restarted = Box::pin(self.connect_to_new_process(broker, boot_id));
        let ended = tokio::select! {
            biased;
            ended = &mut reloaded => ended,
            ended = &mut restarted => ended,
            // A restarted peer resets the old connection. The attempt that is under way is faster than a new one.
            error = broken => if self.verifier.has_request() && is_reset() {
                let grace = self.rtt_adjusted_timeout(PEER_RESPONSE_GRACE);
                timeout(grace, restarted).await.unwrap_or(Err(error))
            } else {
                Err(error)
            },
        };

        if let Some(rejection) = remote_rejection(connection) {
            return Err(rejection);
        }
        if self.is_removed() {
            close_as_removed(connection);
            return Err(LinkError::PeerRemoved);
        }
        CloseCode::Done.close(connection, "the link is closing");
        ended
    }

    /// Dials the registered address whenever an unverified process has connected, until another process than `boot_id`
    /// responds there. The current connection stays in use meanwhile, so a copy of the peer cannot interrupt it.
    async fn connect_to_new_process(
        &self,
        broker: &Broker,
        boot_id: u64,
    ) -> Result<EstablishedConnection, LinkError> {
        loop {
            self.verifier.wait_for_request().await;
            let connected = tokio::select! {
                connected = self.connect(broker, broker.network()) => connected,
                () = self.wait_until_dial_is_stale() => continue,
            };

            match connected {
                Ok(same) if same.process.boot_id == boot_id => self.verifier.record_response(&same.process),
                Ok(_) | Err(LinkError::SelfRemoved | LinkError::Handshake(PeerHandshakeError::Pin(_))) => {
                    return connected;
                }
                Err(_) => _ = timeout(PEER_RESPONSE_GRACE, self.peer_started_signal.notified()).await,
            }
        }
    }

    /// Reports the connection's round-trip time to the core, now and then periodically.
    async fn report_round_trips(&self, broker: &Broker, connection: &Connection) -> Infallible {
        // The smoothed value of a new connection includes the CPU time of the TLS handshake.
        self.round_trip.set(connection.min_rtt());
        loop {
            let micros =
                u64::try_from(self.round_trip.get().as_micros()).expect("a round trip takes seconds");
            broker.core().record_peer_rtt(broker.now(), self.peer, micros);
            sleep(ROUND_TRIP_SAMPLE_INTERVAL).await;
            self.round_trip.set(connection.rtt());
        }
    }

    /// Opens a replacement connection once this broker has new certificates. Fails if it no longer trusts the peer.
    async fn reconnect_after_tls_reload(
        &self,
        broker: &Broker,
        established: &EstablishedConnection,
    ) -> Result<EstablishedConnection, LinkError> {
        let mut changes = broker.network().watch_credentials();
        credentials::wait_for_reload(&mut changes, &established.credentials).await;
        let mut last_error = String::new();
        loop {
            let chain = certificate_chain_of(&established.connection);
            broker.network().credentials().tls.connection_role(
                Some(ALPN_PEER),
                &chain,
                established.established_at,
            )?;

            let error = match self.connect(broker, broker.network()).await {
                Err(error) if !matches!(error, LinkError::SelfRemoved) => format_error_chain(&error),
                ended => return ended,
            };
            if last_error != error {
                tracing::warn!(peer = %self.peer, error,
                    "cannot connect to the peer with the new certificates; keeping the old connection");
                last_error = error;
            }
            sleep(RECONNECT_BACKOFF_MAX).await;
        }
    }

    async fn write_queued_messages(
        &self,
        stream_kind: PeerStreamKind,
        connection: &Connection,
    ) -> Result<Infallible, LinkError> {
        let mut send = connection.open_uni().await?;
        // Setting the priority fails only if the stream is already closed, and then the first write fails too.
        let _over = send.set_priority(if stream_kind == PeerStreamKind::Urgent { 1 } else { 0 });
        send.write_chunk(Bytes::copy_from_slice(&[stream_kind_byte(stream_kind)])).await?;
        loop {
            let (mut chunks, bytes) = self.queue(stream_kind).take().await;
            send.write_all_chunks(&mut chunks).await?;
            self.queue(stream_kind).mark_written(bytes);
        }
    }

    fn mark_down(&self, broker: &Broker, was_up: bool) {
        self.connection.take();
        self.connected_boot_id.set(None);
        self.revoke_if_moved();
        self.urgent_queue.clear();
        self.bulk_queue.clear();
        if was_up {
            broker.handle_peer_lost(self.peer);
        }
    }

    fn queue(&self, stream_kind: PeerStreamKind) -> &PeerSendQueue {
        match stream_kind {
            PeerStreamKind::Urgent => &self.urgent_queue,
            PeerStreamKind::Bulk => &self.bulk_queue,
        }
    }
}

impl PeerSendQueue {
    fn push(&self, message: Vec<Bytes>) -> bool {
        let bytes = self.bytes.get() + message.iter().map(Bytes::len).sum::<usize>();
        if bytes > PEER_QUEUE_BYTES_MAX {
            return false;
        }
        self.bytes.set(bytes);
        self.chunks.borrow_mut().extend(message);
        self.not_empty.notify_one();
        true
    }

    /// Waits for messages, and takes all that are queued. Returns them with their size in bytes.
    async fn take(&self) -> (Vec<Bytes>, usize) {
        while self.chunks.borrow().is_empty() {
            self.not_empty.notified().await;
        }
        let chunks = self.chunks.take();
        let bytes = chunks.iter().map(Bytes::len).sum();
        (chunks, bytes)
    }

    fn mark_written(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() - bytes);
    }

    fn clear(&self) {
        self.chunks.borrow_mut().clear();
        self.bytes.set(0);
    }
}

/// Closes the connection to a broker that was removed from the cluster, with a code that says so.
pub(in crate::io) fn close_as_removed(connection: &Connection) {
    CloseCode::Removed.close(connection, REMOVED_REASON);
}

/// Returns whether the remote end closed the connection because this broker was removed from the cluster.
pub(in crate::io) fn is_closed_as_removed(connection: &Connection) -> bool {
    matches!(remote_rejection(connection), Some(LinkError::SelfRemoved))
}

/// Returns the error if the remote end closed the connection because it does not count this process as a member.
fn remote_rejection(connection: &Connection) -> Option<LinkError> {
    let ConnectionError::ApplicationClosed(close) = connection.close_reason()? else { return None };
    if close.error_code == CloseCode::Unverified.code() {
        return Some(LinkError::SelfUnverified(String::from_utf8_lossy(&close.reason).into_owned()));
    }
    (close.error_code == CloseCode::Removed.code()).then_some(LinkError::SelfRemoved)
}

/// Returns the certificate error if the TLS handshake failed because of a certificate.
fn certificate_error(source: ConnectionError) -> Option<LinkError> {
    let owner = match &source {
        ConnectionError::TransportError(_) => OWNER_PEER,
        ConnectionError::ConnectionClosed(_) => "this broker",
        _ => return None,
    };
    let flaw = CertificateProblem::from_message(&source.to_string())?;
    Some(LinkError::Certificate { owner, flaw, source })
}

/// If this broker rejected the peer (and not the reverse), returns the reason.
fn local_rejection_reason(error: &LinkError) -> Option<String> {
    match error {
        LinkError::Handshake(rejection) if rejection.is_local_rejection() => {
            Some(format_error_chain(rejection))
        }
        LinkError::WrongRole(_) | LinkError::Certificate { owner: OWNER_PEER, .. } => {
            Some(format_error_chain(error))
        }
        _ => None,
    }
}

/// Returns whether the peer closed the connection for a graceful shutdown, which is not an error.
fn is_graceful_shutdown(error: &LinkError) -> bool {
    matches!(error, LinkError::Connection(ConnectionError::ApplicationClosed(close))
        if close.error_code == CloseCode::Stopping.code())
}

/// Returns the next reconnect backoff. It doubles with each attempt, and is at its maximum after a rejection.
fn next_backoff(backoff: Duration, was_up: bool, error: &LinkError) -> Duration {
    match error {
        LinkError::Handshake(_)
        | LinkError::WrongRole(_)
        | LinkError::Certificate { .. }
        | LinkError::SelfUnverified(_) => RECONNECT_BACKOFF_MAX,
        _ if was_up => RECONNECT_BACKOFF_MIN,
        _ => (backoff * 2).min(RECONNECT_BACKOFF_MAX),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[test]
    fn full_queue_drops_messages_until_some_are_written() {
        let queue = PeerSendQueue::default();
        let half = Bytes::from(vec![0; PEER_QUEUE_BYTES_MAX / 2]);
        assert!(queue.push(vec![half.clone()]) && queue.push(vec![half.clone()]));
        assert!(!queue.push(vec![Bytes::from_static(b"x")]), "the limit is enforced");
        queue.mark_written(half.len());
        assert!(queue.push(vec![Bytes::from_static(b"x")]));
        queue.clear();
        assert!(queue.push(vec![half.clone(), half]));
    }

    #[tokio::test]
    async fn inbound_connection_from_a_new_peer_process_wakes_the_link() {
        let link = PeerLink::new(BrokerId(2), "localhost:1");
        for (connected_boot_id, is_new_process) in [(None, true), (Some(7), true), (Some(8), false)] {
            link.connected_boot_id.set(connected_boot_id);
            let mut seen = pin!(link.peer_started_signal.notified());
            assert!(!seen.as_mut().enable());
            link.record_inbound_connection(8, Duration::ZERO);
            let at_once = timeout(Duration::ZERO, seen).await;
            assert_eq!(at_once.is_ok(), is_new_process, "a connection to {connected_boot_id:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn inbound_connection_leaves_an_attempt_enough_round_trips_to_finish() {
        for (round_trip_ms, grace_ms) in [(0, 100), (400, 1700)] {
            let link = PeerLink::new(BrokerId(2), "localhost:1");
            let start = tokio::time::Instant::now();
            let round_trip = Duration::from_millis(round_trip_ms);
            let inbound = async { link.record_inbound_connection(8, round_trip) };
            tokio::join!(biased; link.wait_until_dial_is_stale(), inbound);
            assert_eq!(start.elapsed(), Duration::from_millis(grace_ms));
        }
    }

    #[test]
    fn backoff_grows_to_its_cap_and_resets_after_a_connection() {
        let mut backoff = RECONNECT_BACKOFF_MIN;
        for _ in 0..10 {
            backoff = next_backoff(backoff, false, &LinkError::Timeout);
        }
        assert_eq!(backoff, RECONNECT_BACKOFF_MAX);
        assert_eq!(next_backoff(backoff, true, &LinkError::Timeout), RECONNECT_BACKOFF_MIN);
        assert_eq!(
            next_backoff(RECONNECT_BACKOFF_MIN, true, &PeerHandshakeError::Timeout.into()),
            RECONNECT_BACKOFF_MAX
        );
    }
}

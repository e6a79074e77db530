//! Chooses the path to a broker: direct if that works, and else through a relay.
//!
//! ```text
//!   direct    QUIC to the broker's address ──────────────────────────────────────► the first
//!   relayed      a failure, or a delay ─► carriers to each known address ─► QUIC ─► connection wins
//!                                         (QUIC, then TCP; staggered starts)
//! ```
//!
//! The carrier that worked last starts first. A client with a relayed connection probes the direct path at growing
//! intervals, and replaces the connection once a probe succeeds. The client core sees only connections to brokers.
//!
//! If a connection falls silent, TCP starts first, and the first probe comes late. Some firewalls pass the first
//! packets of each UDP flow, so a new handshake would prove nothing.

use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quinn::Connection;
use rustls::pki_types::ServerName;
use sequor_transport::{
    address::{self, DnsResolver},
    quic::{self, QuicEndpointRole, QuicSettings},
    relay::{self, TunnelLayer, framing::Carrier},
};
use tokio::{
    net::TcpStream,
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsConnector;

use crate::{
    config::Config,
    network::{
        attempt_errors::AttemptErrors,
        connection::ConnectionEvent,
        connection_error::{BrokerConnectionError, ConnectFailureKind},
        credentials::{Credentials, LoadedCredentials},
        path_history::{PathHistory, RELAY_DELAY},
        tls::{cluster_server_name, server_name},
        tunnel::{CarrierKind, RelayRoute, Tunnel},
        udp_endpoints::UdpEndpoints,
    },
    protocol::{
        BrokerId, ClusterId,
        relay::{RelayRequest, RelayResponse},
    },
};

/// The delay before the first probe of the direct path. It quadruples with each probe.
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The delay before the first probe if an earlier connection to the broker has fallen silent.
const PROBE_INTERVAL_AFTER_SILENCE: Duration = Duration::from_secs(32);
/// Number of round trips that a relayed connection over TCP needs for its handshakes.
const TCP_CONNECT_ROUND_TRIPS: u32 = 5;
/// Number of times that an attempt tries the only configured address. That address may be a load balancer, which picks
/// another relay each time.
const SOLE_ADDRESS_TRIES: usize = 3;
/// Maximum interval between two probes of the direct path.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(128);

/// Opens the connections of one client.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) dev_cluster_dir: Option<PathBuf>,
    pub(crate) endpoints: UdpEndpoints,
    cluster: ClusterId,
    settings: QuicSettings,
    is_tcp_only: bool,
    /// The configured address, if there is only one.
    sole_bootstrap_address: Option<String>,
    resolver: DnsResolver,
    path_history: Mutex<PathHistory>,
}

/// The broker that a connection is for, and the ways to it.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) broker: BrokerId,
    pub(crate) address: String,
    /// The addresses of all known brokers.
    pub(crate) relay_addresses: Vec<String>,
    /// What has failed so far. The driver reads it if the attempt times out.
    pub(crate) errors: Arc<AttemptErrors>,
}

/// A QUIC connection to a broker, and its tunnel if it is relayed.
#[derive(Debug)]
pub(crate) struct Path {
    pub(crate) connection: Connection,
    pub(crate) tunnel: Option<Tunnel>,
}

impl Connector {
    pub(crate) fn new(credentials: Credentials, config: &Config) -> Self {
        Self {
            credentials: Arc::new(credentials),
            dev_cluster_dir: config.dev_dir.clone(),
            endpoints: UdpEndpoints::new(config.mtu),
            cluster: config.cluster,
            settings: QuicSettings { mtu: config.mtu, congestion_control: config.congestion_control },
            is_tcp_only: config.tcp_only,
            sole_bootstrap_address: config.sole_bootstrap_address().map(str::to_owned),
            resolver: DnsResolver::default(),
            path_history: Mutex::default(),
        }
    }

    /// Connects to a broker by any path. Reports the members that relays name to `events`.
    pub(crate) async fn connect(
        &self,
        destination: &Destination,
        tls: &Arc<LoadedCredentials>,
        events: &mpsc::Sender<ConnectionEvent>,
    ) -> Result<Path, BrokerConnectionError> {
        let replacement = self.path_history().replacement_paths.remove(&destination.broker);
        let path = match replacement {
            Some((path, used)) if Arc::ptr_eq(&used, tls) && path.connection.close_reason().is_none() => path,
            _ if self.is_tcp_only => {
                let path =
                    Box::pin(self.connect_relayed(destination, &[CarrierKind::Tcp], tls, events)).await;
                path.ok_or_else(|| destination.errors.take_combined_error(&destination.address))?
            }
            _ => self.race_direct_and_relayed(destination, tls, events).await?,
        };
        self.path_history().on_connected(destination.broker, path.tunnel.is_none());
        Ok(path)
    }

    /// Completes once the broker is reachable directly at one of the addresses. The next call of [`Self::connect`] for
    /// that broker returns the direct connection.
    pub(crate) async fn wait_for_direct_path(&self, broker: BrokerId, addresses: &[String]) {
        if self.is_tcp_only {
            return std::future::pending().await;
        }

        let was_silent = self.path_history().silent_brokers.remove(&broker);
        let mut interval = if was_silent { PROBE_INTERVAL_AFTER_SILENCE } else { PROBE_INTERVAL_MIN };
        loop {
            sleep(interval).await;
            let tls = self.credentials.reload().await;
            let probes: Vec<_> =
                addresses.iter().map(|address| self.connect_direct(broker, address, &tls)).collect();
            if let Ok(connection) = address::race_staggered_attempts(probes).await {
                self.path_history()
                    .replacement_paths
                    .insert(broker, (Path { connection, tunnel: None }, Arc::clone(&tls)));
                return;
            }
            interval = (4 * interval).min(PROBE_INTERVAL_MAX);
        }
    }

    /// Opens a new path to a broker whose connection has fallen silent. Returns whether that has succeeded while the
    /// connection `is_silent` still. The next call of [`Self::connect`] for that broker then returns the new path.
    pub(crate) async fn replace_silent_path(
        &self,
        destination: &Destination,
        round_trip: Duration,
        events: &mpsc::Sender<ConnectionEvent>,
        is_silent: impl FnOnce() -> bool,
    ) -> bool {
        let tls = self.credentials.reload().await;
        let any_path = async {
            sleep(RELAY_DELAY + TCP_CONNECT_ROUND_TRIPS * round_trip).await;
            self.race_direct_and_relayed(destination, &tls, events).await
        };
        let path = tokio::select! {
            biased;
            Some(path) = self.connect_relayed(destination, &[CarrierKind::Tcp], &tls, events) => path,
            Ok(path) = any_path, if !self.is_tcp_only => path,
            else => return false,
        };

        let is_needed = is_silent();
        if is_needed {
            let mut history = self.path_history();
            history.silent_brokers.insert(destination.broker);
            history.replacement_paths.insert(destination.broker, (path, tls));
        }
        is_needed
    }

    /// Translates an error of a connection to `broker` at `address`: see [`BrokerConnectionError::refine_quic_error`].
    pub(crate) fn refine_quic_error(
        &self,
        error: BrokerConnectionError,
        broker: BrokerId,
        address: &str,
    ) -> BrokerConnectionError {
        let [_ca, certificate, _key] = self.credentials.source().origins();
        error.refine_quic_error(broker, address, self.cluster, &certificate)
    }

    async fn race_direct_and_relayed(
        &self,
        destination: &Destination,
        tls: &LoadedCredentials,
        events: &mpsc::Sender<ConnectionEvent>,
    ) -> Result<Path, BrokerConnectionError> {
        let Destination { broker, address, errors, .. } = destination;
        let mut direct = Box::pin(self.connect_direct(*broker, address, tls));
        let delay = self.path_history().relay_fallback_delay(destination);
        let failure = match timeout(delay, &mut direct).await {
            Ok(Ok(connection)) => return Ok(Path { connection, tunnel: None }),
            Ok(Err(error)) if !self.should_relay(*broker, &error) => return Err(error),
            Ok(Err(error)) => Some(error),
            Err(_unanswered) => None,
        };

        let direct = async {
            let result = match failure {
                Some(error) => Err(error),
                None => direct.await,
            };
            result.map_err(|error| errors.record_direct(error))
        };

        let carriers = &[CarrierKind::Quic, CarrierKind::Tcp];
        tokio::select! {
            biased;
            Ok(connection) = direct => Ok(Path { connection, tunnel: None }),
            Some(path) = Box::pin(self.connect_relayed(destination, carriers, tls, events)) => Ok(path),
            else => Err(errors.take_combined_error(address)),
        }
    }

    /// Returns whether a relay may help after this error of a direct attempt. It cannot if the right broker responded.
    fn should_relay(&self, broker: BrokerId, error: &BrokerConnectionError) -> bool {
        use BrokerConnectionError::{WrongBroker, WrongCluster, WrongProtocol};
        match error.failure_kind() {
            ConnectFailureKind::Unreachable => self.path_history().on_closed_port(broker, Instant::now()),
            _ => matches!(error, WrongBroker { .. } | WrongCluster { .. } | WrongProtocol { .. }),
        }
    }

    async fn connect_direct(
        &self,
        broker: BrokerId,
        address: &str,
        tls: &LoadedCredentials,
    ) -> Result<Connection, BrokerConnectionError> {
        let name = server_name(broker);
        let connected = self.resolve_and_dial(address, |resolved| {
            let mut config = tls.broker_quic_config.clone();
            config.transport_config(quic::direct_transport_config(
                QuicEndpointRole::Client,
                self.settings,
                resolved,
            ));
            self.endpoints.connect(config, resolved, &name)
        });
        connected.await.map_err(|error| self.refine_quic_error(error, broker, address))
    }

    /// Connects through the first relay that accepts the request. Records the errors in `destination`.
    async fn connect_relayed(
        &self,
        destination: &Destination,
        carriers: &[CarrierKind],
        tls: &LoadedCredentials,
        events: &mpsc::Sender<ConnectionEvent>,
    ) -> Option<Path> {
        let routes = self.path_history().take_relay_routes_to_try(destination, carriers);
        let balanced =
            routes.iter().filter(|route| self.sole_bootstrap_address.as_ref() == Some(&route.address));
        let repeats = std::iter::repeat_n(balanced, SOLE_ADDRESS_TRIES - 1).flatten();
        let attempts: Vec<_> = routes
            .iter()
            .chain(repeats)
            .map(|route| self.try_relay_route(destination, route, tls, events))
            .collect();
        let (route, carrier) = address::race_staggered_attempts(attempts).await.ok()?;
        if route.address == destination.address {
            // This is the error if the attempt times out from here on.
            let address = route.address.clone();
            let broker = destination.broker;
            destination.errors.record_relay(BrokerConnectionError::NoResponseToRelay { address, broker });
        }

        let relayed = async {
            let config =
                TunnelLayer::Relayed.apply_to_client_config(tls.broker_quic_config.clone(), self.settings);
            let (mut tunnel, connecting) =
                Tunnel::connect(carrier, route.clone(), destination.broker, config)?;
            self.endpoints.add_draining_endpoint(tunnel.endpoint.clone());
            tokio::select! {
                biased;
                connected = connecting => Ok(Path { connection: connected?, tunnel: Some(tunnel) }),
                error = tunnel.wait_for_failure() => Err(error),
            }
        };

        match relayed.await {
            Ok(path) => {
                tracing::debug!(broker = %destination.broker, ?route, "connected through a relay");
                self.path_history().last_relay_route = Some(route.clone());
                Some(path)
            }
            Err(error) => {
                let error = self.refine_quic_error(error, destination.broker, &destination.address);
                if route.address == destination.address
                    || error.failure_kind() == ConnectFailureKind::Permanent
                {
                    destination.errors.record_relay(error);
                }
                None
            }
        }
    }

    /// Asks one relay for a tunnel. Records the error only if the route leads to the broker's own address, because
    /// every other address reports its errors in the attempts for its own broker.
    async fn try_relay_route<'a>(
        &self,
        destination: &Destination,
        route: &'a RelayRoute,
        tls: &LoadedCredentials,
        events: &mpsc::Sender<ConnectionEvent>,
    ) -> Result<(&'a RelayRoute, Carrier), ()> {
        let broker = destination.broker;
        let requested = self.request_tunnel(broker, route, tls, events).await;
        requested.map(|carrier| (route, carrier)).map_err(|error| {
            let error = match self.refine_quic_error(error, broker, &route.address) {
                // A carrier asks for the name of the cluster, and not for that of one broker.
                BrokerConnectionError::WrongBroker { address, source, .. } => {
                    BrokerConnectionError::WrongCluster { address, cluster: self.cluster, source }
                }
                error => error,
            };
            tracing::debug!(%broker, ?route, error = &error as &dyn std::error::Error, "no tunnel");

            match error {
                _ if route.address != destination.address => {}
                BrokerConnectionError::Tunnel { source, .. }
                    if route.carrier == CarrierKind::Tcp && !self.is_tcp_only =>
                {
                    destination.errors.record_tcp(source);
                }
                error => destination.errors.record_relay(error),
            }
        })
    }

    async fn request_tunnel(
        &self,
        broker: BrokerId,
        route: &RelayRoute,
        tls: &LoadedCredentials,
        events: &mpsc::Sender<ConnectionEvent>,
    ) -> Result<Carrier, BrokerConnectionError> {
        let mut carrier = self.open_relay_carrier(route, tls).await?;
        let failed = |source| BrokerConnectionError::from_relay_io_error(route.address.clone(), source);
        carrier.writer.write_message(&RelayRequest { broker }).await.map_err(failed)?;
        let RelayResponse { relay, members, rejection } =
            carrier.reader.read_message().await.map_err(failed)?;
        let Some(source) = rejection else { return Ok(carrier) };
        let _gone = events.send(ConnectionEvent::Members(members)).await;
        Err(BrokerConnectionError::RelayRejected { address: route.address.clone(), relay, broker, source })
    }

    async fn open_relay_carrier(
        &self,
        route: &RelayRoute,
        tls: &LoadedCredentials,
    ) -> Result<Carrier, BrokerConnectionError> {
        let name = cluster_server_name(self.cluster);
        let failed = |source| BrokerConnectionError::from_relay_io_error(route.address.clone(), source);
        match route.carrier {
            CarrierKind::Quic => {
                let config = TunnelLayer::Carrier
                    .apply_to_client_config(tls.quic_carrier_config.clone(), self.settings);
                let connect = |resolved| self.endpoints.connect(config.clone(), resolved, &name);
                let (writer, reader) =
                    self.resolve_and_dial(&route.address, connect).await?.open_bi().await?;
                Ok(Carrier::new(reader, writer))
            }
            CarrierKind::Tcp => {
                let connect = |resolved| async move { connect_tcp(resolved).await.map_err(failed) };
                let stream = self.resolve_and_dial(&route.address, connect).await?;
                let name = ServerName::try_from(name).expect("the name of a cluster is a valid DNS name");
                let stream =
                    TlsConnector::from(Arc::clone(&tls.tcp_carrier_config)).connect(name, stream).await;
                Ok(Carrier::from_stream(stream.map_err(failed)?))
            }
        }
    }

    /// Resolves `address`, and returns the first success of `connect` with one of the results.
    async fn resolve_and_dial<T, F: Future<Output = Result<T, BrokerConnectionError>>>(
        &self,
        address: &str,
        connect: impl FnMut(SocketAddr) -> F,
    ) -> Result<T, BrokerConnectionError> {
        let unresolved = |source| BrokerConnectionError::Resolve { address: address.to_owned(), source };
        let resolved = self.resolver.resolve(&address.parse()?).await.map_err(unresolved)?;
        let attempts: Vec<_> = resolved.into_iter().map(connect).collect();
        address::race_staggered_attempts(attempts).await.map_err(BrokerConnectionError::most_informative)
    }

    fn path_history(&self) -> MutexGuard<'_, PathHistory> {
        self.path_history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn connect_tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    relay::configure_low_latency_tcp(&stream)?;
    Ok(stream)
}

//! The relay: forwards the QUIC datagrams of a client to a member, so that one reachable broker is enough.
//!
//! ```text
//!             broker's thread                 relay's thread
//!   UDP port ─► listener ── QUIC carrier ──►┌────────────────────────────────────┐
//!   TCP port ────────────── TCP carrier ───►│ mutual TLS ─► request ─► datagrams │─► UDP socket ─► member
//!               membership, links, quotas ◄─┴──────────────────┘
//! ```
//!
//! The relay has its own thread, so its handshakes and its encryption do not delay heartbeats. The broker's thread
//! looks up one route for each tunnel, and passes on the packets of QUIC carriers, which arrive at its socket.
//!
//! The relay cannot read or change what it forwards: the relayed connection has its own TLS session with the member.
//! Each tunnel sends from its own UDP port. So the member sees a client, and never the address of a peer.
//!
//! | file | contents |
//! |---|---|
//! | here | the part on the broker's thread: the handle, and the routes |
//! | `carriers.rs` | accepts and authenticates carriers |
//! | `tunnel.rs` | admits a tunnel, and forwards its datagrams |

mod carriers;
mod tunnel;

use std::{
    net::SocketAddr,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    thread,
};

use quinn::{Incoming, ServerConfig};
use rustix::process::{Resource, getrlimit};
use sequor_protocol::{BrokerId, Member, relay::RelayRejection};
use sequor_transport::quic::QuicSettings;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::LocalSet,
};

use super::{
    ServeError,
    host_environment::new_runtime,
    limits::{ADMIN_RESERVED_CONNECTIONS, HANDSHAKES_MAX, RELAY_FILE_LIMIT_DIVISOR},
    peers::PeerConnections,
    shared_broker_state::Broker,
    tls::BrokerTlsConfig,
};

/// The `tracing` target of the log lines about rejected carriers.
pub(super) const LOG_TARGET: &str = carriers::LOG_TARGET;

/// The counters of the relay, which the monitor reads.
#[derive(Debug, Default)]
pub(super) struct RelayMetrics {
    pub(super) is_listening_on_tcp: AtomicBool,
    pub(super) open_tunnel_count: AtomicU64,
    /// Bytes of the forwarded datagrams, in both directions.
    pub(super) forwarded_bytes: AtomicU64,
    /// Number of carriers that got no tunnel.
    pub(super) rejected_tunnel_count: AtomicU64,
}

/// The handle to the relay's thread. Dropping it closes all tunnels, and waits for the thread.
#[derive(Debug)]
pub(super) struct Relay {
    quic_carrier_sender: mpsc::Sender<QuicCarrier>,
    /// The sender that stops the thread when it is dropped, and the thread. `None` only during the drop.
    stop_sender_and_thread: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

/// An incoming QUIC carrier.
#[derive(Debug)]
struct QuicCarrier {
    incoming: Incoming,
    /// Is dropped when the handshake ends.
    handshake_guard: oneshot::Sender<()>,
}

/// What the relay's thread needs from the broker.
#[derive(Debug)]
struct RelayContext {
    id: BrokerId,
    /// The address of the broker's UDP socket.
    local_address: SocketAddr,
    /// The base configuration for QUIC carriers.
    quic_server_config: ServerConfig,
    settings: QuicSettings,
    tls: watch::Receiver<Arc<BrokerTlsConfig>>,
    route_requests: mpsc::Sender<RouteRequest>,
    metrics: Arc<RelayMetrics>,
    /// Maximum number of tunnels, and of TCP handshakes, that the open file limit allows.
    sockets_max: usize,
}

/// Asks the broker's thread where the datagrams of a new tunnel go.
#[derive(Debug)]
struct RouteRequest {
    target: BrokerId,
    principal: String,
    reply: oneshot::Sender<Route>,
}

/// The response to a [`RouteRequest`].
#[derive(Debug)]
struct Route {
    destination: Result<SocketAddr, RelayRejection>,
    members: Vec<Member>,
    /// Maximum number of tunnels of all principals.
    tunnels_max: usize,
    /// Number of those tunnels that this principal must leave to administrators. It is 0 for an administrator, which
    /// has no share either.
    admin_reserved_tunnel_count: usize,
    /// Maximum number of tunnels of this principal.
    principal_tunnels_max: usize,
}

impl Relay {
    /// Starts the relay's thread, and the task that serves it on the broker's thread.
    ///
    /// # Errors
    ///
    /// Fails if the thread or its runtime cannot be created.
    pub(super) fn start(
        broker: &Rc<Broker>,
        peers: Rc<PeerConnections>,
        metrics: Arc<RelayMetrics>,
    ) -> Result<Self, ServeError> {
        let network = broker.network();
        let (quic_carrier_sender, incoming) = mpsc::channel(HANDSHAKES_MAX);
        let (route_requests, requests) = mpsc::channel(HANDSHAKES_MAX);
        let (reloaded, tls) = watch::channel(Arc::clone(&network.credentials().tls));
        let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let context = RelayContext {
            id: broker.id(),
            local_address: network.local_address,
            quic_server_config: network.quic_server_config.clone(),
            settings: network.settings,
            tls,
            route_requests,
            metrics,
            sockets_max: usize::try_from(files_max / RELAY_FILE_LIMIT_DIVISOR).unwrap_or(usize::MAX),
        };
        let thread = spawn_thread(context, incoming)?;
        broker.spawn(serve_routes_and_tls_reloads(Rc::clone(broker), peers, requests, reloaded));
        Ok(Self { quic_carrier_sender, stop_sender_and_thread: Some(thread) })
    }

    /// Returns the handle with which the listener passes QUIC carriers to the relay.
    pub(super) fn acceptor(&self) -> CarrierAcceptor {
        CarrierAcceptor(self.quic_carrier_sender.clone())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.stop_sender_and_thread.take() else { return };
        drop(stop);
        // The thread never blocks. It must end before the broker binds its ports again.
        if thread.join().is_err() {
            tracing::error!("the relay panicked");
        }
    }
}

/// Passes QUIC carriers to the relay's thread.
#[derive(Clone, Debug)]
pub(super) struct CarrierAcceptor(mpsc::Sender<QuicCarrier>);

impl CarrierAcceptor {
    /// Passes a carrier to the relay, and waits for the end of its handshake.
    pub(super) async fn accept(&self, incoming: Incoming) {
        let (handshake_guard, ended) = oneshot::channel();
        // If the relay has stopped, dropping the carrier refuses it.
        let _stopped = self.0.send(QuicCarrier { incoming, handshake_guard }).await;
        let _dropped = ended.await;
    }
}

fn spawn_thread(
    context: RelayContext,
    incoming: mpsc::Receiver<QuicCarrier>,
) -> Result<(oneshot::Sender<()>, thread::JoinHandle<()>), ServeError> {
    let (stop, stopped) = oneshot::channel();
    let runtime = new_runtime()?;
    let span = tracing::Span::current();
    let thread = thread::Builder::new().name("sequor-relay".to_owned()).spawn(move || {
        let _span = span.entered();
        LocalSet::new().block_on(&runtime, async {
            tokio::select! {
                _dropped = stopped => {}
                () = carriers::accept(context, incoming) => {}
            }
        });
    });
    Ok((stop, thread.map_err(|source| ServeError::System { what: "relay", source })?))
}

/// Gives the relay's thread its routes, and the credentials after each reload.
async fn serve_routes_and_tls_reloads(
    broker: Rc<Broker>,
    peers: Rc<PeerConnections>,
    mut requests: mpsc::Receiver<RouteRequest>,
    reloaded: watch::Sender<Arc<BrokerTlsConfig>>,
) {
    let mut credentials = broker.network().watch_credentials();
    loop {
        tokio::select! {
            request = requests.recv() => {
                let Some(RouteRequest { target, principal, reply }) = request else { return };
                let _gone = reply.send(look_up_route(&broker, &peers, target, &principal));
            }
            Ok(()) = credentials.changed() => {
                reloaded.send_replace(Arc::clone(&broker.network().credentials().tls));
            }
        }
    }
}

/// Looks up a route. It leads only to this broker, or to an address at which a member has authenticated itself.
fn look_up_route(broker: &Broker, peers: &PeerConnections, target: BrokerId, principal: &str) -> Route {
    let members = broker.server_hello().members;
    let network = broker.network();
    let destination = if !members.iter().any(|member| member.id == target) {
        Err(RelayRejection::NotAMember)
    } else if target != broker.id() {
        peers.connected_address(target).ok_or(RelayRejection::Unreachable)
    } else {
        Ok(network.local_address)
    };

    // A client that reaches only this broker has one tunnel to each member.
    let tunnels = |connections: usize| connections.saturating_mul(members.len());
    let quota = broker.core().connection_quota(principal).and_then(|quota| usize::try_from(quota).ok());
    let reserved = if broker.core().is_administrator(principal) { 0 } else { ADMIN_RESERVED_CONNECTIONS };
    Route {
        destination,
        tunnels_max: tunnels(network.clients_max + ADMIN_RESERVED_CONNECTIONS),
        admin_reserved_tunnel_count: tunnels(reserved),
        principal_tunnels_max: tunnels(quota.unwrap_or(usize::MAX)),
        members,
    }
}

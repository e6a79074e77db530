//! Accepts incoming connections: authenticates them, assigns their role, and enforces the connection limits.
//!
//! ```text
//!  first packet ─► too many handshakes?  rejected, or sent a QUIC Retry to validate its address
//!               ─► carrier of a tunnel?  passed to the relay (relay/mod.rs)
//!               ─► TLS                   requires a certificate from the peer CA or the client CA
//!               ─► role                  the certificate must allow the requested role (tls/mod.rs)
//!               ─► client                served if below the connection limit
//!               └► peer                  always served; the connection limit does not apply
//! ```

use std::{net::SocketAddr, rc::Rc};

use quinn::{Connection, ConnectionError, Incoming};
use sequor_protocol::ConnectionRejectReason;
use sequor_transport::{cert_error::CertificateProblem, close_codes::CloseCode, relay::TunnelLayer};
use tokio::time::timeout;

use crate::io::{
    clients::connection,
    error_chain::format_error_chain,
    limits::{HANDSHAKE_TIMEOUT, HANDSHAKES_BEFORE_RETRY, HANDSHAKES_MAX, HANDSHAKES_WITHOUT_LEADER},
    peers::{PeerConnections, inbound_connection, outbound_connection},
    relay::CarrierAcceptor,
    shared_broker_state::Broker,
    tls::{ConnectionRole, alpn_protocol_of, certificate_chain_of, credentials},
};

/// The `tracing` target of this module's log lines.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// Accepts connections until the socket is closed.
pub(in crate::io) async fn listen(broker: Rc<Broker>, peers: Rc<PeerConnections>, relay: CarrierAcceptor) {
    while let Some(incoming) = broker.network().endpoint.accept().await {
        let handshakes = broker.pending_handshakes.count();
        // Without a leader, all clients keep reconnecting. Their handshakes must not delay the election.
        let limit = if broker.core().leader().is_some() { HANDSHAKES_MAX } else { HANDSHAKES_WITHOUT_LEADER };
        let is_rejected = handshakes >= limit && !peers.is_peer_address(incoming.remote_address());
        if is_rejected || broker.is_stopping() {
            incoming.refuse();
        } else if handshakes >= HANDSHAKES_BEFORE_RETRY && incoming.may_retry() {
            // `may_retry` returned true, so this cannot fail.
            let _retried = incoming.retry();
        } else if TunnelLayer::from_incoming(&incoming) == Some(TunnelLayer::Carrier) {
            let handshake = broker.pending_handshakes.increment_scoped();
            let relay = relay.clone();
            broker.spawn(async move {
                relay.accept(incoming).await;
                drop(handshake);
            });
        } else {
            let task_broker = Rc::clone(&broker);
            let peers = Rc::clone(&peers);
            broker.spawn(async move { handle_incoming(&task_broker, &peers, incoming).await });
        }
    }
}

async fn handle_incoming(broker: &Rc<Broker>, peers: &PeerConnections, incoming: Incoming) {
    let address = incoming.remote_address();
    let handshake = broker.pending_handshakes.increment_scoped();
    let connecting = async { broker.network().accept(incoming)?.await };
    let connection = match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return log_handshake_failure(broker, peers, address, &error),
        Err(_) => return tracing::info!(%address, "a handshake timed out"),
    };
    drop(handshake);

    let credentials = broker.network().credentials();
    let now = credentials.tls.time_provider().now();
    let role = credentials.tls.connection_role(
        alpn_protocol_of(&connection).as_deref(),
        &certificate_chain_of(&connection),
        now,
    );

    if role.is_ok() {
        broker.spawn(credentials::close_when_cert_untrusted(
            broker.network().watch_credentials(),
            connection.clone(),
            now,
        ));
    }

    match role {
        Ok(ConnectionRole::Client) => accept_client(broker, connection).await,
        Ok(ConnectionRole::Peer(peer)) if broker.is_removed_peer(peer) => {
            tracing::warn!(%peer, %address, "rejected a broker that was removed from the cluster");
            outbound_connection::close_as_removed(&connection);
        }
        Ok(ConnectionRole::Peer(peer)) => inbound_connection::serve(broker, peers, peer, connection).await,
        Err(error) => {
            tracing::warn!(%address, error = format_error_chain(&error),
                "rejected a connection whose certificate does not \
                allow the requested role");
            CloseCode::WrongRole.close(&connection, &format_error_chain(&error));
        }
    }
}

/// Logs why a handshake failed, with an explanation if one side rejected the other's certificate.
fn log_handshake_failure(
    broker: &Broker,
    peers: &PeerConnections,
    address: SocketAddr,
    error: &ConnectionError,
) {
    let flaw = CertificateProblem::from_message(&error.to_string());
    let error_chain = format_error_chain(error);
    match (flaw, error) {
        (Some(flaw), ConnectionError::TransportError(_)) => {
            tracing::warn!(%address, %flaw, error = error_chain, "rejected a connection because of its certificate");
            if !peers.is_peer_address(address) {
                broker.record_rejected_connection(
                    ConnectionRejectReason::Certificate,
                    format_args!("{} ({flaw})", address.ip().to_canonical()),
                );
            }
        }
        (Some(flaw), _) => {
            tracing::warn!(%address, %flaw, error = error_chain, "the remote end rejected this broker's certificate");
        }
        (None, _) => tracing::info!(%address, error = error_chain, "a handshake failed"),
    }
}

async fn accept_client(broker: &Rc<Broker>, connection: Connection) {
    if !broker.has_connection_slot(&certificate_chain_of(&connection)) {
        tracing::warn!(client = %connection.remote_address(), limit = broker.network().clients_max,
            "rejected a client: `connections_max` is reached");
        broker.record_rejected_connection(
            ConnectionRejectReason::TooManyClients,
            connection.remote_address().ip().to_canonical(),
        );
        return CloseCode::Busy.close(&connection, "too many clients are connected");
    }

    let _slot = broker.connected_clients.increment_scoped();
    connection::serve(broker, connection).await;
}

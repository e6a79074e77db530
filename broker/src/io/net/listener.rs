//! The listener: decides who may connect, in which role, and how many may connect at once.
//!
//! ```text
//!  first packet ─► too many handshakes?  refused, or asked to prove its address
//!               ─► TLS                   a certificate of one of the two authorities
//!               ─► role                  what it asks to be is what its certificate allows (tls.rs)
//!               ─► client                a session, if there is room for one more
//!               └► peer                  an inbox; peers are never turned away for lack of room
//! ```

use std::{net::SocketAddr, rc::Rc};

use quinn::{Connection, ConnectionError, Incoming};
use sequor_transport::{close::Close, flaw::Flaw};
use sequor_protocol::Obstacle;
use tokio::time::timeout;

use crate::io::{broker::Broker, causes::with_causes, clients::client_connection, tls::{credentials, Role, chain_of, protocol_of}, limits::{HANDSHAKE_TIMEOUT, HANDSHAKES_BEFORE_RETRY, HANDSHAKES_MAX, HANDSHAKES_WITHOUT_LEADER}, peers::{peer_inbox, peer_link, Peers}};

/// The `tracing` target of this module's log lines.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// Accepts callers until the socket is closed.
pub(in crate::io) async fn listen(broker: Rc<Broker>, peers: Rc<Peers>) {
    while let Some(incoming) = broker.network().endpoint.accept().await {
        let handshakes = broker.handshakes.count();
        // Without a leader, all clients call again and again. They must not hold up the brokers that would elect one.
        let most = if broker.core().leader().is_some() { HANDSHAKES_MAX } else { HANDSHAKES_WITHOUT_LEADER };
        let is_refused = handshakes >= most && !peers.are_at(incoming.remote_address());
        if is_refused || broker.is_stopping() {
            incoming.refuse();
        } else if handshakes >= HANDSHAKES_BEFORE_RETRY && incoming.may_retry() {
            // `may_retry` has just said that a retry is possible, so this cannot fail.
            let _asked = incoming.retry();
        } else {
            let (broker_too, peers) = (Rc::clone(&broker), Rc::clone(&peers));
            broker.spawn(async move { receive(&broker_too, &peers, incoming).await });
        }
    }
}

async fn receive(broker: &Rc<Broker>, peers: &Peers, incoming: Incoming) {
    let address = incoming.remote_address();
    let handshake = broker.handshakes.enter();
    let shaken = async { broker.network().accept(incoming)?.await };
    let connection = match timeout(HANDSHAKE_TIMEOUT, shaken).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return tell_of_failure(broker, peers, address, &error),
        Err(_) => return tracing::info!(%address, "a handshake took too long"),
    };
    drop(handshake);
    let credentials = broker.network().credentials();
    let now = credentials.tls.time().now();
    let role = credentials.tls.role(protocol_of(&connection).as_deref(), &chain_of(&connection), now);
    if role.is_ok() {
        broker.spawn(credentials::guard(broker.network().changes(), connection.clone(), now));
    }
    match role {
        Ok(Role::Client) => receive_client(broker, connection).await,
        Ok(Role::Peer(peer)) if broker.has_dismissed(peer) => {
            tracing::warn!(%peer, %address, "a broker was turned away that was removed from the cluster");
            peer_link::dismiss(&connection);
        }
        Ok(Role::Peer(peer)) => peer_inbox::serve(broker, peers, peer, connection).await,
        Err(wrong) => {
            tracing::warn!(%address, error = with_causes(&wrong), "a connection may not be what it asks to be");
            Close::WrongRole.close(&connection, &with_causes(&wrong));
        }
    }
}

/// Logs why a handshake failed: in plain words, if one side refused the certificate of the other.
fn tell_of_failure(broker: &Broker, peers: &Peers, address: SocketAddr, error: &ConnectionError) {
    let (flaw, error_too) = (Flaw::in_text(&error.to_string()), with_causes(error));
    match (flaw, error) {
        (Some(flaw), ConnectionError::TransportError(_)) => {
            tracing::warn!(%address, %flaw, error = error_too, "a caller was refused for its certificate");
            if !peers.are_at(address) {
                broker.turn_away(
                    Obstacle::Certificate,
                    format_args!("{} ({flaw})", address.ip().to_canonical()),
                );
            }
        }
        (Some(flaw), _) => {
            tracing::warn!(%address, %flaw, error = error_too, "a caller does not take this broker's certificate");
        }
        (None, _) => tracing::info!(%address, error = error_too, "a handshake failed"),
    }
}

async fn receive_client(broker: &Rc<Broker>, connection: Connection) {
    if !broker.has_place(&chain_of(&connection)) {
        tracing::warn!(client = %connection.remote_address(), limit = broker.network().clients_max,
            "a client was turned away: `connections_max` is reached");
        broker.turn_away(Obstacle::NoPlace, connection.remote_address().ip().to_canonical());
        return Close::Busy.close(&connection, "too many clients are connected");
    }
    let _place = broker.clients.enter();
    client_connection::serve(broker, connection).await;
}

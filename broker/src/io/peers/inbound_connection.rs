//! Serves one incoming peer connection. It carries the peer's handshake and then its two message streams (urgent and
//! bulk). Their messages go straight to the core, but only while the peer's process is verified (`verification.rs`).
//!
//! A peer sends messages on only one connection, and a newer one replaces the older one. A connection without message
//! streams replaces none: the peer uses it to verify this broker, or for repair requests.

use std::{rc::Rc, time::Instant};

use quinn::{Connection, RecvStream};
use sequor_protocol::{BrokerId, DuplicateProcess};
use sequor_transport::{address::canonical, close_codes::CloseCode};
use thiserror::Error;

use super::{
    PeerConnections,
    handshake::{self, LocalPeer},
    outbound_connection::{self, PeerLink},
    stream_framing::{MessageReader, PeerStreamError, stream_kind_from_byte},
    verification::Verification,
};
use crate::{
    core::{PEER_MESSAGE_BYTES_MAX, PeerDecodeError, PeerHello, PeerMessage},
    io::{
        error_chain::format_error_chain,
        limits::{PEER_RECEIVE_WINDOW_BYTES, PEER_STREAMS_MAX, PEER_VERIFICATION_TIMEOUT},
        shared_broker_state::Broker,
        storage::repair_requests,
    },
};

/// An error from reading one of a peer's two message streams.
#[derive(Debug, Error)]
enum PeerLaneReadError {
    /// The stream was cut off, or contains an invalid length.
    #[error(transparent)]
    Stream(#[from] PeerStreamError),
    /// The first byte of the stream is not a known stream type.
    #[error(
        "the peer opened a stream of unknown kind {0}; this broker supports only kinds 1 and 2: upgrade the older \
         broker"
    )]
    Unknown(u8),
    /// The bytes are not a valid message.
    #[error("cannot decode a message from the peer")]
    Message(#[from] PeerDecodeError),
}

/// Receives a peer's messages until its connection ends.
pub(in crate::io) async fn serve(
    broker: &Rc<Broker>,
    peers: &PeerConnections,
    peer: BrokerId,
    connection: Connection,
) {
    connection.set_receive_window(PEER_RECEIVE_WINDOW_BYTES.into());
    connection.set_max_concurrent_uni_streams(PEER_STREAMS_MAX.into());
    let connected_boot_id = peers.links.borrow().get(&peer).and_then(|link| link.connected_boot_id());
    let hello = match handshake::accept(&**broker, peer, &connection, connected_boot_id).await {
        Ok(hello) => hello,
        Err(error) => {
            tracing::warn!(%peer, error = format_error_chain(&error), "rejected a peer");
            if error.is_local_rejection() {
                broker.rejected_connections().record_peer(peer, format_error_chain(&error), Instant::now());
            }
            return error.close_code().close(&connection, &format_error_chain(&error));
        }
    };

    let Some(link) = peers.link_for_hello(&hello) else { return close_as_unknown(&connection) };
    if !verify(&**broker, &link, &hello, &connection).await {
        return;
    }

    broker.rejected_connections().clear_peer(peer);
    tokio::select! {
        biased;
        () = close_when_revoked(&link, hello.boot_id, &connection) => return,
        () = accept_message_streams(broker, peers, &link, hello.boot_id, &connection) => {}
        () = repair_requests::serve(broker.clone(), broker.disk(), peer, connection.clone()) => {}
    }
    if outbound_connection::is_closed_as_removed(&connection) {
        broker.handle_removal_notice();
    }
}

/// Waits until the sender of `hello` has responded at its registered address, and returns `true`. Otherwise closes the
/// connection, and reports the process if it keeps connecting.
pub(in crate::io) async fn verify(
    broker: &dyn LocalPeer,
    link: &PeerLink,
    hello: &PeerHello,
    connection: &Connection,
) -> bool {
    link.record_inbound_connection(hello.boot_id, connection.rtt());
    let limit = link.rtt_adjusted_timeout(PEER_VERIFICATION_TIMEOUT);
    let verification = tokio::select! {
        biased;
        verification = link.verifier.verify(hello.boot_id, limit) => verification,
        _closed = connection.closed() => return false,
    };
    if verification == Verification::Verified {
        return true;
    }

    let source = canonical(connection.remote_address());
    let duplicate = DuplicateProcess {
        peer: link.peer,
        source_address: source.to_string(),
        registered_address: link.address(),
        is_member_responding: verification == Verification::OtherProcess,
    };
    // A process at the registered address that this broker cannot dial indicates a network fault, not a copy.
    let report = (duplicate.is_member_responding || !link.has_address(source)).then(|| duplicate.clone());
    let reason = match &report {
        Some(duplicate) => format!("{duplicate}: {}", duplicate.advice()),
        None => format!("the peer cannot connect to {}: check the network", duplicate.registered_address),
    };
    CloseCode::Unverified.close(connection, &reason);
    if link.verifier.record_rejection(hello.boot_id, report) {
        tracing::error!(target: outbound_connection::LOG_TARGET, "rejected a peer: {reason}");
    }

    if verification == Verification::NoResponse {
        let mut book = broker.address_book().borrow_mut();
        book.forget_announcement(link.peer);
        if let Some(address) = book.address_of(link.peer) {
            link.set_address(&address);
        }
    }
    false
}

/// Closes a connection that cannot be verified, because neither side knows a registered address for it.
pub(in crate::io) fn close_as_unknown(connection: &Connection) {
    CloseCode::Unverified.close(connection, "the peer knows no registered address of this broker");
}

/// Closes a connection once its process no longer counts as the peer.
pub(in crate::io) async fn close_when_revoked(link: &PeerLink, boot_id: u64, connection: &Connection) {
    link.verifier.wait_until_revoked(boot_id).await;
    if link.is_removed() {
        outbound_connection::close_as_removed(connection);
    } else {
        CloseCode::Replaced.close(connection, "the member has a new address or a new process");
    }
}

/// Starts a reader for each message stream, until the connection ends.
async fn accept_message_streams(
    broker: &Rc<Broker>,
    peers: &PeerConnections,
    link: &Rc<PeerLink>,
    boot_id: u64,
    connection: &Connection,
) {
    let peer = link.peer;
    let mut is_first = true;
    while let Ok(recv) = connection.accept_uni().await {
        if std::mem::take(&mut is_first) && connection.close_reason().is_none() {
            tracing::info!(%peer, address = %connection.remote_address(), "peer connected");
            peers.record_inbound_connection(peer, connection);
        }

        let task_broker = Rc::clone(broker);
        let link = Rc::clone(link);
        let connection = connection.clone();
        broker.spawn(async move {
            if let Err(error) = read_peer_stream(&task_broker, &link, boot_id, recv).await
                && !matches!(error, PeerLaneReadError::Stream(PeerStreamError::Read(_)))
            {
                tracing::warn!(%peer, error = format_error_chain(&error), "cannot read a peer's stream");
                CloseCode::Protocol.close(&connection, &format_error_chain(&error));
            }
        });
    }
}

/// Passes the messages of one peer stream to the core. The urgent and the bulk stream are read the same way.
async fn read_peer_stream(
    broker: &Broker,
    link: &PeerLink,
    boot_id: u64,
    recv: RecvStream,
) -> Result<(), PeerLaneReadError> {
    let mut messages = MessageReader::new(recv, PEER_MESSAGE_BYTES_MAX);
    let Some(lane) = messages.first_byte().await? else { return Ok(()) };
    stream_kind_from_byte(lane).ok_or(PeerLaneReadError::Unknown(lane))?;
    while let Some(bytes) = messages.next().await?
        && link.verifier.is_verified(boot_id)
    {
        broker.handle_peer_message(link.peer, PeerMessage::decode(bytes)?);
    }
    Ok(())
}

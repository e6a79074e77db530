//! Serves one incoming peer connection. It carries the peer's handshake and then its two message streams (urgent and
//! bulk), whose messages go straight to the core.
//!
//! Each peer has only one incoming connection, and a newer one replaces the older one. A peer opens a new connection
//! only after it has restarted or abandoned the old one.

use std::{rc::Rc, time::Instant};

use quinn::{Connection, RecvStream};
use sequor_protocol::BrokerId;
use sequor_transport::close_codes::CloseCode;
use thiserror::Error;

use super::{
    PeerConnections, handshake, outbound_connection,
    stream_framing::{MessageReader, PeerStreamError, stream_kind_from_byte},
};
use crate::{
    core::{PEER_MESSAGE_BYTES_MAX, PeerDecodeError, PeerMessage},
    io::{
        error_chain::format_error_chain,
        limits::{PEER_RECEIVE_WINDOW_BYTES, PEER_STREAMS_MAX},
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
    let boot_id = match handshake::accept(&**broker, peer, &connection).await {
        Ok(boot_id) => boot_id,
        Err(error) => {
            tracing::warn!(%peer, error = format_error_chain(&error), "rejected a peer");
            if error.is_local_rejection() {
                broker.rejected_connections().record_peer(peer, format_error_chain(&error), Instant::now());
            }
            return error.close_code().close(&connection, &format_error_chain(&error));
        }
    };

    tracing::info!(%peer, address = %connection.remote_address(), "peer connected");
    broker.rejected_connections().clear_peer(peer);
    peers.record_inbound_connection(peer, boot_id, &connection);
    broker.spawn(repair_requests::serve(broker.clone(), broker.disk(), peer, connection.clone()));

    while let Ok(recv) = connection.accept_uni().await {
        let task_broker = Rc::clone(broker);
        let connection = connection.clone();
        broker.spawn(async move {
            if let Err(error) = read_peer_stream(&task_broker, peer, recv).await
                && !matches!(error, PeerLaneReadError::Stream(PeerStreamError::Read(_)))
            {
                tracing::warn!(%peer, error = format_error_chain(&error), "cannot read a peer's stream");
                CloseCode::Protocol.close(&connection, &format_error_chain(&error));
            }
        });
    }

    if outbound_connection::is_closed_as_removed(&connection) {
        broker.handle_removal_notice();
    }
}

/// Passes the messages of one peer stream to the core. The urgent and the bulk stream are read the same way.
async fn read_peer_stream(
    broker: &Broker,
    peer: BrokerId,
    recv: RecvStream,
) -> Result<(), PeerLaneReadError> {
    let mut messages = MessageReader::new(recv, PEER_MESSAGE_BYTES_MAX);
    let Some(lane) = messages.first_byte().await? else { return Ok(()) };
    stream_kind_from_byte(lane).ok_or(PeerLaneReadError::Unknown(lane))?;
    while let Some(bytes) = messages.next().await? {
        broker.handle_peer_message(peer, PeerMessage::decode(bytes)?);
    }
    Ok(())
}

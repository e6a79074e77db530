//! The inbox: one connection that a peer opened. It carries the peer's hello, and then its lanes, whose
//! messages go straight to the core.
//!
//! A peer has only one such connection, and a newer one replaces the older one. A peer opens a new connection
//! only after it has started again or given up the old one.

use std::{rc::Rc, time::Instant};

use quinn::{Connection, RecvStream};
use sequor_transport::close::Close;
use sequor_protocol::BrokerId;
use thiserror::Error;

use crate::io::{broker::Broker, causes::with_causes, limits::{PEER_RECEIVE_WINDOW_BYTES, PEER_STREAMS_MAX}, storage::repair_requests};
use super::{peer_hello, peer_link, peer_stream::{Messages, PeerStreamError, lane_of}, Peers};
use crate::core::{PEER_MESSAGE_BYTES_MAX, PeerError, PeerMessage};

/// Why a lane cannot be read any further.
#[derive(Debug, Error)]
enum LaneError {
    /// The stream broke off, or a length in it is impossible.
    #[error(transparent)]
    Stream(#[from] PeerStreamError),
    /// The first byte names no lane that this broker knows.
    #[error("the peer opened a lane of kind {0}, and this broker knows 1 and 2: update whichever is older")]
    Unknown(u8),
    /// The bytes are not a valid message.
    #[error("a message of the peer cannot be read")]
    Message(#[from] PeerError),
}

/// Receives a peer's messages until its connection ends.
pub(in crate::io) async fn serve(broker: &Rc<Broker>, peers: &Peers, peer: BrokerId, connection: Connection) {
    connection.set_receive_window(PEER_RECEIVE_WINDOW_BYTES.into());
    connection.set_max_concurrent_uni_streams(PEER_STREAMS_MAX.into());
    let life = match peer_hello::as_callee(&**broker, peer, &connection).await {
        Ok(life) => life,
        Err(error) => {
            tracing::warn!(%peer, error = with_causes(&error), "a peer was turned away");
            if error.is_refusal() {
                broker.door().turn_peer_away(peer, with_causes(&error), Instant::now());
            }
            return error.close().close(&connection, &with_causes(&error));
        }
    };
    tracing::info!(%peer, address = %connection.remote_address(), "peer connected");
    broker.door().let_in(peer);
    peers.connected(peer, life, &connection);
    broker.spawn(repair_requests::answer(broker.clone(), broker.disk(), connection.clone()));
    while let Ok(recv) = connection.accept_uni().await {
        let (broker_too, connection) = (Rc::clone(broker), connection.clone());
        broker.spawn(async move {
            if let Err(error) = read_lane(&broker_too, peer, recv).await
                && !matches!(error, LaneError::Stream(PeerStreamError::Read(_)))
            {
                tracing::warn!(%peer, error = with_causes(&error), "a peer's lane cannot be followed");
                Close::Protocol.close(&connection, &with_causes(&error));
            }
        });
    }
    if peer_link::is_dismissed(&connection) {
        broker.handle_dismissal();
    }
}

/// Hands the messages of one lane to the core. The reader treats both lanes alike.
async fn read_lane(broker: &Broker, peer: BrokerId, recv: RecvStream) -> Result<(), LaneError> {
    let mut messages = Messages::new(recv, PEER_MESSAGE_BYTES_MAX);
    let Some(lane) = messages.first_byte().await? else { return Ok(()) };
    lane_of(lane).ok_or(LaneError::Unknown(lane))?;
    while let Some(bytes) = messages.next().await? {
        broker.handle_peer(peer, PeerMessage::decode(bytes)?);
    }
    Ok(())
}

//! The handshake between two brokers. The connecting broker sends its handshake message (*hello*) first.
//!
//! TLS has already proven that the peer holds the key of a member. The hello adds what a certificate cannot: the
//! cluster and the timeline that the data belongs to, the incarnation of the data directory (see
//! `peer_incarnations.rs`), and the boot ID of the process. Both brokers check the hello before they send or accept any
//! Raft message. The handshake of an incoming connection changes no state, because its process is not verified yet (see
//! `verification.rs`).

use std::cell::RefCell;

use quinn::{Connection, ConnectionError, RecvStream, SendStream, WriteError};
use sequor_protocol::BrokerId;
use sequor_transport::close_codes::CloseCode;
use sequor_wal::LogEnd;
use thiserror::Error;
use tokio::time::timeout;

use super::{
    address_book::AddressBook,
    peer_incarnations::{IncarnationPinError, IncarnationPins},
    stream_framing::{MessageReader, PeerStreamError, with_length_prefix},
};
use crate::{
    core::{
        PEER_HELLO_BYTES_MAX, PEER_VERSIONS, PeerDecodeError, PeerHello, RaftStateReport, SnapshotReport,
    },
    io::limits::HANDSHAKE_TIMEOUT,
};

/// An error in the handshake between two brokers.
#[derive(Debug, Error)]
pub(in crate::io) enum PeerHandshakeError {
    /// The connection was lost.
    #[error("the connection was lost during the handshake")]
    Connection(#[from] ConnectionError),
    /// The peer's handshake message could not be read.
    #[error("cannot read the peer's hello")]
    Stream(#[from] PeerStreamError),
    /// This broker's handshake message could not be written.
    #[error("cannot send the hello to the peer")]
    Write(#[from] WriteError),
    /// The peer ended the stream before it sent its handshake message.
    #[error("the peer closed the stream without a hello")]
    NoHello,
    /// The handshake timed out.
    #[error("the peer did not complete the handshake within {} seconds", HANDSHAKE_TIMEOUT.as_secs())]
    Timeout,
    /// The received bytes are not a valid handshake message.
    #[error("cannot decode the peer's hello")]
    Unreadable(#[from] PeerDecodeError),
    /// The two brokers have no version of the protocol in common.
    #[error(
        "the peer supports peer protocol versions {} to {}, but this broker supports {} to {}: upgrade the older \
         broker",
        .found.0, .found.1, PEER_VERSIONS.0, PEER_VERSIONS.1
    )]
    Version {
        /// The versions that the peer supports.
        found: (u16, u16),
    },
    /// The peer's data belongs to another cluster, or to another timeline of this cluster.
    #[error("the peer's data belongs to another {what}: it has {found}, but this broker has {own}")]
    Foreign {
        /// The kind of ID that differs: "cluster" or "timeline".
        what: &'static str,
        /// This broker's cluster ID or timeline ID.
        own: String,
        /// The peer's cluster ID or timeline ID.
        found: String,
    },
    /// The peer's certificate and its data directory belong to two different brokers.
    #[error(
        "the peer has the certificate of broker {expected} and the data of broker {found}: both must belong \
         to the same broker"
    )]
    OtherBroker {
        /// The broker that the certificate names.
        expected: BrokerId,
        /// The broker ID in the handshake message.
        found: BrokerId,
    },
    /// The peer reconnected with a different data directory.
    #[error(transparent)]
    Pin(#[from] IncarnationPinError),
}

impl PeerHandshakeError {
    /// Returns whether this broker received the peer's handshake message and rejected it.
    pub(in crate::io) fn is_local_rejection(&self) -> bool {
        matches!(self.close_code(), CloseCode::Hello | CloseCode::OtherIncarnation)
    }

    /// Returns the close code to send to the peer.
    pub(in crate::io) fn close_code(&self) -> CloseCode {
        match self {
            Self::Connection(_) | Self::Stream(PeerStreamError::Read(_)) | Self::Write(_) | Self::NoHello => {
                CloseCode::Done
            }
            Self::Timeout => CloseCode::TooSlow,
            Self::Stream(PeerStreamError::Truncated | PeerStreamError::Length { .. })
            | Self::Unreadable(_) => CloseCode::Protocol,
            Self::Version { .. } | Self::Foreign { .. } | Self::OtherBroker { .. } => CloseCode::Hello,
            Self::Pin(_) => CloseCode::OtherIncarnation,
        }
    }
}

/// The local side of a peer handshake: a running broker, or a broker that is repairing itself.
pub(in crate::io) trait LocalPeer {
    /// Returns the handshake message to send to the peer.
    fn peer_hello(&self) -> PeerHello;

    /// Returns the pinned incarnations of the peers.
    fn incarnation_pins(&self) -> &RefCell<IncarnationPins>;

    /// Returns the addresses of the members.
    fn address_book(&self) -> &RefCell<AddressBook>;

    /// Returns the state to report to a peer that has lost its vote, or `None` if this broker has no running core.
    fn raft_state_report(&self) -> Option<RaftStateReport> {
        None
    }

    /// Returns whether this broker has another history than its cluster, so that no peer may copy from it.
    fn is_quarantined(&self) -> bool {
        false
    }

    /// Holds the log for a peer that requests a checkpoint. A broker without a core deletes no segments.
    fn handle_snapshot_request(&self, _peer: BrokerId, _log_end: Option<LogEnd>) {}

    /// Records the progress of a peer that is fetching a snapshot.
    fn handle_snapshot_report(&self, _peer: BrokerId, _report: SnapshotReport) {}
}

/// Performs the handshake on an outgoing connection. Returns the peer's boot ID.
pub(in crate::io) async fn initiate(
    broker: &dyn LocalPeer,
    peer: BrokerId,
    connection: &Connection,
) -> Result<u64, PeerHandshakeError> {
    let handshake = async {
        let (mut send, recv) = connection.open_bi().await?;
        send_hello(broker, &mut send).await?;
        let hello = receive_hello(broker, peer, recv).await?;
        broker.incarnation_pins().borrow_mut().check_or_pin(peer, hello.incarnation)?;
        Ok(hello.boot_id)
    };
    timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or(Err(PeerHandshakeError::Timeout))
}

/// Performs the handshake on an incoming connection. Returns the peer's hello.
///
/// `connected_boot_id` identifies the process to which the link is connected. Another process is left to the
/// verification even if its incarnation differs, so that a duplicate is not reported as a lost disk of the original.
pub(in crate::io) async fn accept(
    broker: &dyn LocalPeer,
    peer: BrokerId,
    connection: &Connection,
    connected_boot_id: Option<u64>,
) -> Result<PeerHello, PeerHandshakeError> {
    let handshake = async {
        let (mut send, recv) = connection.accept_bi().await?;
        let hello = receive_hello(broker, peer, recv).await?;
        if connected_boot_id.is_none_or(|boot_id| boot_id == hello.boot_id) {
            broker.incarnation_pins().borrow().check(peer, hello.incarnation)?;
        }
        send_hello(broker, &mut send).await?;
        Ok(hello)
    };
    timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or(Err(PeerHandshakeError::Timeout))
}

async fn send_hello(broker: &dyn LocalPeer, send: &mut SendStream) -> Result<(), PeerHandshakeError> {
    let mut chunks = with_length_prefix(vec![broker.peer_hello().encode()]);
    Ok(send.write_all_chunks(&mut chunks).await?)
}

async fn receive_hello(
    broker: &dyn LocalPeer,
    peer: BrokerId,
    recv: RecvStream,
) -> Result<PeerHello, PeerHandshakeError> {
    let mut messages = MessageReader::new(recv, PEER_HELLO_BYTES_MAX);
    let bytes = messages.next().await?.ok_or(PeerHandshakeError::NoHello)?;
    let hello = PeerHello::decode(&bytes)?;
    validate_hello(&hello, &broker.peer_hello(), peer)?;
    Ok(hello)
}

fn validate_hello(hello: &PeerHello, own: &PeerHello, peer: BrokerId) -> Result<(), PeerHandshakeError> {
    let (oldest, newest) = hello.protocol_versions;
    if oldest > own.protocol_versions.1 || newest < own.protocol_versions.0 {
        return Err(PeerHandshakeError::Version { found: hello.protocol_versions });
    }
    if hello.cluster != own.cluster {
        let own = own.cluster.to_string();
        let found = hello.cluster.to_string();
        return Err(PeerHandshakeError::Foreign { what: "cluster", own, found });
    }

    if hello.timeline != own.timeline {
        let own = own.timeline.to_string();
        let found = hello.timeline.to_string();
        return Err(PeerHandshakeError::Foreign { what: "timeline", own, found });
    }
    if hello.broker != peer {
        return Err(PeerHandshakeError::OtherBroker { expected: peer, found: hello.broker });
    }
    Ok(())
}

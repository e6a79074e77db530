//! The hello: how two brokers greet each other. The broker that connects speaks first. Then both know whether
//! they belong together.
//!
//! TLS has already proven that the other side holds the key of a member. The hello adds what a certificate
//! cannot say: the cluster and the history that the data belongs to, the incarnation of the data directory
//! (see `pins.rs`), and the life of the process. Both brokers check this before they send or accept any
//! message of Raft.

use quinn::{Connection, ConnectionError, RecvStream, SendStream, WriteError};
use sequor_transport::close::Close;
use sequor_protocol::{BrokerId, Incarnation};
use thiserror::Error;
use tokio::time::timeout;

use crate::io::limits::HANDSHAKE_TIMEOUT;
use super::{peer_stream::{Messages, PeerStreamError, framed}, pins::PinError};
use crate::core::{PEER_HELLO_BYTES_MAX, PEER_VERSIONS, PeerError, PeerHello, Standing};

/// Why two brokers do not talk to each other.
#[derive(Debug, Error)]
pub(in crate::io) enum GreetingError {
    /// The connection is gone.
    #[error("the connection broke during the hello")]
    Connection(#[from] ConnectionError),
    /// The hello could not be read.
    #[error("the peer's hello cannot be followed")]
    Stream(#[from] PeerStreamError),
    /// The hello could not be written.
    #[error("the peer did not take our hello")]
    Write(#[from] WriteError),
    /// The peer ended the stream before its hello.
    #[error("the peer said nothing")]
    Nothing,
    /// The peer took too long.
    #[error("the peer took more than {} seconds for its hello", HANDSHAKE_TIMEOUT.as_secs())]
    TooSlow,
    /// The bytes are not a hello.
    #[error("the peer's hello cannot be read")]
    Unreadable(#[from] PeerError),
    /// The two brokers have no version of the protocol in common.
    #[error(
        "the peer speaks versions {} to {} of the protocol between brokers, this broker {} to {}: upgrade whichever is older",
        .found.0, .found.1, PEER_VERSIONS.0, PEER_VERSIONS.1
    )]
    Version {
        /// The versions that the peer speaks.
        found: (u16, u16),
    },
    /// The peer's data belongs to another cluster, or to another history of this cluster.
    #[error("the peer's data belongs to another {what}: {found} where this broker has {own}")]
    Foreign {
        /// "cluster" or "lineage".
        what: &'static str,
        /// What this broker has.
        own: String,
        /// What the peer has.
        found: String,
    },
    /// The peer's certificate and its data directory belong to two different brokers.
    #[error("the peer has the certificate of broker {expected} and the data of broker {found}")]
    OtherBroker {
        /// The broker that the certificate names.
        expected: BrokerId,
        /// The broker that the hello names.
        found: BrokerId,
    },
    /// The peer came back with another data directory.
    #[error(transparent)]
    Pin(#[from] PinError),
}

impl GreetingError {
    /// Whether this broker has heard the peer, and does not speak with it.
    pub(in crate::io) fn is_refusal(&self) -> bool {
        matches!(self.close(), Close::Hello | Close::OtherIncarnation)
    }

    /// The close code that the peer gets.
    pub(in crate::io) fn close(&self) -> Close {
        match self {
            Self::Connection(_) | Self::Stream(PeerStreamError::Read(_)) | Self::Write(_) | Self::Nothing => {
                Close::Done
            }
            Self::TooSlow => Close::TooSlow,
            Self::Stream(PeerStreamError::Truncated | PeerStreamError::Length { .. })
            | Self::Unreadable(_) => Close::Protocol,
            Self::Version { .. } | Self::Foreign { .. } | Self::OtherBroker { .. } => Close::Hello,
            Self::Pin(_) => Close::OtherIncarnation,
        }
    }
}

/// Whoever greets: a running broker, or one that repairs itself.
pub(in crate::io) trait Greeter {
    /// What it says.
    fn peer_hello(&self) -> PeerHello;

    /// Compares the incarnation of a peer with its pin, or pins it at the first contact.
    fn check_pin(&self, peer: BrokerId, incarnation: Incarnation) -> Result<(), PinError>;

    /// What it tells a broker that has lost its vote. A broker without a core has nothing to tell.
    fn standing(&self) -> Option<Standing> {
        None
    }
}

/// Greets a peer that this broker connected to. Returns the life of the peer's process.
pub(in crate::io) async fn as_caller(
    broker: &dyn Greeter,
    peer: BrokerId,
    connection: &Connection,
) -> Result<u64, GreetingError> {
    let greeting = async {
        let (mut send, recv) = connection.open_bi().await?;
        say(broker, &mut send).await?;
        hear(broker, peer, recv).await
    };
    timeout(HANDSHAKE_TIMEOUT, greeting).await.unwrap_or(Err(GreetingError::TooSlow))
}

/// Greets a peer that connected to this broker. Returns the life of the peer's process.
pub(in crate::io) async fn as_callee(
    broker: &dyn Greeter,
    peer: BrokerId,
    connection: &Connection,
) -> Result<u64, GreetingError> {
    let greeting = async {
        let (mut send, recv) = connection.accept_bi().await?;
        let life = hear(broker, peer, recv).await?;
        say(broker, &mut send).await?;
        Ok(life)
    };
    timeout(HANDSHAKE_TIMEOUT, greeting).await.unwrap_or(Err(GreetingError::TooSlow))
}

async fn say(broker: &dyn Greeter, send: &mut SendStream) -> Result<(), GreetingError> {
    let mut chunks = framed(vec![broker.peer_hello().encode()]);
    Ok(send.write_all_chunks(&mut chunks).await?)
}

async fn hear(broker: &dyn Greeter, peer: BrokerId, recv: RecvStream) -> Result<u64, GreetingError> {
    let mut messages = Messages::new(recv, PEER_HELLO_BYTES_MAX);
    let bytes = messages.next().await?.ok_or(GreetingError::Nothing)?;
    let hello = PeerHello::decode(&bytes)?;
    check(&hello, &broker.peer_hello(), peer)?;
    broker.check_pin(peer, hello.incarnation)?;
    Ok(hello.life)
}

fn check(hello: &PeerHello, own: &PeerHello, peer: BrokerId) -> Result<(), GreetingError> {
    let (oldest, newest) = hello.versions;
    if oldest > own.versions.1 || newest < own.versions.0 {
        return Err(GreetingError::Version { found: hello.versions });
    }
    if hello.cluster != own.cluster {
        let (own, found) = (own.cluster.to_string(), hello.cluster.to_string());
        return Err(GreetingError::Foreign { what: "cluster", own, found });
    }
    if hello.lineage != own.lineage {
        let (own, found) = (own.lineage.to_string(), hello.lineage.to_string());
        return Err(GreetingError::Foreign { what: "lineage", own, found });
    }
    if hello.broker != peer {
        return Err(GreetingError::OtherBroker { expected: peer, found: hello.broker });
    }
    Ok(())
}

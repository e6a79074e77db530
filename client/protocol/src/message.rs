//! Protocol messages other than operations: the handshake, the metadata of each request, and unsolicited messages from
//! brokers.
//!
//! ```text
//! stream       opened by   carries
//! Control      client      the hello, then small, urgent requests
//! Requests     client      all other requests; responses in any order, matched by request id
//! Subscription client      one Subscribe request and its response, then Delivery frames with the same
//!                          request id, until one side closes the stream
//! ```
//!
//! Each stream starts with one byte, its [`StreamKind`]. Every request carries a [`RequestMetadata`].

use serde::{Deserialize, Serialize};

use super::{
    BrokerId, ClusterId, Incarnation, InvalidRequestPart, Offset, ProtocolFeature, Rejection, Revision,
    Timeline, Token,
    limits::{DEADLINE_MS_MAX, TOKENS_MAX, check_limit},
};

/// The newest version of the protocol that this library speaks.
pub const VERSION: u16 = 3;

/// The oldest version of the protocol that this library speaks. Earlier versions were never released.
pub const VERSION_MIN: u16 = 3;

/// ALPN protocol that a client offers.
pub const ALPN_CLIENT: &[u8] = b"sequor-client/1";

/// ALPN protocol between brokers.
pub const ALPN_PEER: &[u8] = b"sequor-peer/2";

/// The kind of a QUIC stream, sent as its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StreamKind {
    /// The hello, then small and urgent requests.
    Control = 1,
    /// All other requests and their responses.
    Requests = 2,
    /// One subscription.
    Subscription = 3,
}

impl TryFrom<u8> for StreamKind {
    type Error = Rejection;

    fn try_from(byte: u8) -> Result<Self, Rejection> {
        match byte {
            1 => Ok(Self::Control),
            2 => Ok(Self::Requests),
            3 => Ok(Self::Subscription),
            other => Err(Rejection::Unsupported { what: ProtocolFeature::Stream(other) }),
        }
    }
}

/// The client's handshake message: the first frame on the control stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// Oldest version the client speaks.
    pub version_min: u16,
    /// Newest version the client speaks.
    pub version_max: u16,
    /// The cluster that the client expects.
    pub cluster: ClusterId,
    /// The timeline that the client has seen, if any.
    pub timeline: Option<Timeline>,
    /// Name and version of the client software, for logs. At most 255 bytes.
    pub software: String,
    /// The principal on whose behalf the client acts, if not itself. At most 255 bytes. That principal's ACL then
    /// applies, and the client's certificate needs the `impersonate` rule.
    pub impersonates: Option<String>,
}

/// The broker's response to a [`ClientHello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerHello {
    /// The negotiated protocol version.
    pub version: u16,
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The timeline of the cluster.
    pub timeline: Timeline,
    /// The id of this broker.
    pub broker: BrokerId,
    /// The incarnation of the broker's data directory.
    pub incarnation: Incarnation,
    /// The cluster's feature level, as known to this broker.
    pub level: u16,
    /// Maximum size of a batch in bytes.
    pub batch_bytes_max: u32,
    /// Maximum number of batches in flight per producer.
    pub in_flight_batches_max: u32,
    /// The current leader, if known.
    pub leader: Option<BrokerId>,
    /// The current log time in milliseconds, as known to this broker.
    pub log_time_ms: u64,
    /// All members of the cluster.
    pub members: Vec<Member>,
}

/// One broker of the cluster, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The id of the broker.
    pub id: BrokerId,
    /// The address of the broker: `host:port`.
    pub address: String,
}

/// The newest state that a client has seen. Later responses must not reflect an older state (monotonic reads).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeenLogPosition {
    /// The timeline of the offset and the revision.
    pub timeline: Timeline,
    /// The highest end offset seen.
    pub end: Offset,
    /// The highest revision seen.
    pub revision: Revision,
}

/// The metadata that every request carries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestMetadata {
    /// The timeout in milliseconds, counted from when the broker receives the request.
    pub timeout_ms: u32,
    /// Fencing tokens the caller holds.
    pub tokens: Vec<Token>,
    /// The newest state that the client has seen. `None` before its first response.
    pub seen: Option<LastSeenLogPosition>,
    /// The consistency level, if the request is a read.
    pub reads: ReadConsistency,
}

impl RequestMetadata {
    /// Validates the metadata, independently of the cluster state.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::TooLarge`] if there are more than 256 fencing tokens, or if the timeout exceeds 10 minutes.
    pub fn check(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Tokens, self.tokens.len(), TOKENS_MAX)?;
        check_limit(InvalidRequestPart::Deadline, self.timeout_ms as usize, DEADLINE_MS_MAX as usize)
    }
}

/// Which brokers may serve a read, and how fresh the result is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadConsistency {
    /// A linearizable read from the leader. It reflects every write that was acknowledged before the read started.
    #[default]
    Leader,
    /// A linearizable read from any broker. The broker gets the commit index from the leader (ReadIndex), and responds
    /// when it has applied that index.
    Any,
    /// A read from the local state of any broker. The result may be stale, but is never older than what this client has
    /// already seen. It needs neither a leader nor a quorum.
    Stale,
}

/// An unsolicited message that a broker sends when it learns of a new leader, so that clients need not wait for a
/// timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChanged {
    /// The leader's term. If two messages conflict, the higher term wins.
    pub term: u64,
    /// The id of the new leader.
    pub leader: BrokerId,
}

//! What frames the operations: hellos, the context of each request, and what brokers say unasked.
//!
//! ```text
//! stream       opened by   carries
//! Control      client      Hello first, then what is small and urgent
//! Requests     client      all else; answers in any order, matched by request id
//! Subscription client      Subscribe once; the broker answers if it agrees, then sends Delivery frames
//!                          until one side ends it, all under the id of the Subscribe
//! ```
//!
//! Each stream begins with one byte, its [`StreamKind`]. Every request carries a [`Context`].

use serde::{Deserialize, Serialize};

use super::{
    BrokerId, ClusterId, Feature, Field, Incarnation, Lineage, Offset, Refusal, Revision, Token,
    limits::{DEADLINE_MS_MAX, TOKENS_MAX, within},
};

/// The version of the protocol that this library speaks.
pub const VERSION: u16 = 1;

/// ALPN protocol that a client offers.
pub const ALPN_CLIENT: &[u8] = b"sequor-client/1";

/// ALPN protocol between brokers.
pub const ALPN_PEER: &[u8] = b"sequor-peer/1";

/// First byte of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StreamKind {
    /// Hello, then what is small and urgent.
    Control = 1,
    /// Requests and their answers.
    Requests = 2,
    /// One subscription.
    Subscription = 3,
}

impl TryFrom<u8> for StreamKind {
    type Error = Refusal;

    fn try_from(byte: u8) -> Result<Self, Refusal> {
        match byte {
            1 => Ok(Self::Control),
            2 => Ok(Self::Requests),
            3 => Ok(Self::Subscription),
            other => Err(Refusal::Unsupported { what: Feature::Stream(other) }),
        }
    }
}

/// First frame on the control stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// Oldest version the client speaks.
    pub version_min: u16,
    /// Newest version the client speaks.
    pub version_max: u16,
    /// The cluster it means to talk to.
    pub cluster: ClusterId,
    /// The history it belongs to, if it has seen one.
    pub lineage: Option<Lineage>,
    /// Name and version of the client software, for logs. At most 255 bytes.
    pub software: String,
    /// For whom it asks, if not for itself. At most 255 bytes. Its rules count then, and the certificate needs the rule
    /// `impersonate`.
    pub impersonates: Option<String>,
}

/// The broker's answer to a [`ClientHello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerHello {
    /// The version both will speak.
    pub version: u16,
    /// The cluster.
    pub cluster: ClusterId,
    /// Its history.
    pub lineage: Lineage,
    /// The broker.
    pub broker: BrokerId,
    /// Its data directory's life.
    pub incarnation: Incarnation,
    /// Feature level that the cluster has reached, as far as the broker knows.
    pub level: u16,
    /// Largest batch it takes. Bytes.
    pub batch_bytes_max: u32,
    /// Most batches in flight per producer. Count.
    pub in_flight_batches_max: u32,
    /// Who leads, if known.
    pub leader: Option<BrokerId>,
    /// Log time now, as far as the broker knows. Milliseconds.
    pub log_time_ms: u64,
    /// All members.
    pub members: Vec<Member>,
}

/// One broker of the cluster, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its id.
    pub id: BrokerId,
    /// Where it listens: `host:port`.
    pub address: String,
}

/// The furthest state a session has seen. No answer it gets later may come from before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenUpTo {
    /// The history in which the two numbers mean something.
    pub lineage: Lineage,
    /// End offset seen.
    pub end: Offset,
    /// Revision seen.
    pub revision: Revision,
}

/// What every request carries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// Time from the receipt of the request after which its answer is of no use. Milliseconds.
    pub deadline_ms: u32,
    /// Fencing tokens the caller holds.
    pub tokens: Vec<Token>,
    /// What the session has seen; none before its first answer.
    pub seen: Option<SeenUpTo>,
    /// Who may answer, if it is a question.
    pub reads: Reads,
}

impl Context {
    /// What is wrong with it, whatever the state of the cluster is.
    ///
    /// # Errors
    ///
    /// [`Refusal::TooLarge`].
    pub fn check(&self) -> Result<(), Refusal> {
        within(Field::Tokens, self.tokens.len(), TOKENS_MAX)?;
        within(Field::Deadline, self.deadline_ms as usize, DEADLINE_MS_MAX as usize)
    }
}

/// Who may answer a question, and how new the answer is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reads {
    /// The leader. The answer holds everything that was acknowledged before it was asked.
    #[default]
    Leader,
    /// Any broker. It asks the leader how far the log is, and answers when it is there itself. The promise is the same.
    Any,
    /// Any broker, from what it has at this moment. That may be old, but not older than what the session has seen.
    /// These reads need neither a leader nor a majority.
    Stale,
}

/// Who leads. A broker says it unasked whenever it learns of another one, so that nobody has to find out by waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChanged {
    /// In which term: of two brokers that say different things, the one that names the higher term is right.
    pub term: u64,
    /// The leader.
    pub leader: BrokerId,
}

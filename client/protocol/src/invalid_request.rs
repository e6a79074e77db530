//! What a rejection names as invalid or unsupported in a request.

use serde::{Deserialize, Serialize};

/// The part of a request that is too large, corrupt or malformed, as named in a [`Rejection`](crate::Rejection).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum InvalidRequestPart {
    /// A frame's header.
    FrameHeader,
    /// A frame's body.
    Body,
    /// A handshake message.
    Hello,
    /// A batch as a whole.
    Batch,
    /// The records in a batch.
    Records,
    /// A key, of a record or of the key-value view.
    Key,
    /// A record's headers.
    Headers,
    /// A producer's name.
    Name,
    /// The list of fencing tokens.
    Tokens,
    /// The deadline.
    Deadline,
    /// The digest of a batch's records.
    Digest,
    /// A transaction.
    Transaction,
    /// A revision in a read that must not have one.
    Revision,
    /// The retention time of old key versions, in milliseconds.
    History,
    /// The scope of a fence.
    Scope,
    /// A fence op in a transaction that puts no key.
    Fence,
    /// The keys that are attached to one lease.
    LeaseKeys,
    /// The sessions to keep alive.
    Sessions,
    /// The id or the address of a member.
    Member,
    /// The CPU budget of a transaction. See [`TRANSACTION_WORK_UNITS_MAX`](super::limits::TRANSACTION_WORK_UNITS_MAX).
    WorkUnits,
    /// A transaction that writes to the audit log.
    Audit,
    /// The bulk deletions of one transaction.
    BulkDeletions,
    /// The fencing tokens that a client sends without knowing their scopes. Only the client library reports this.
    UnscopedTokens,
    /// The note that annotates a producer.
    Note,
    /// A topic's name.
    Topic,
    /// The batches of one branch of a transaction.
    Batches,
    /// The number of subtopics of a topic.
    Subtopics,
    /// The ops on staged transactions in one branch of a transaction.
    StagedOps,
}

impl InvalidRequestPart {
    /// Returns the unit that follows the size in the message of [`Rejection::TooLarge`](crate::Rejection::TooLarge).
    /// It is empty for a count, or if this part has several limits.
    pub(crate) fn size_unit(self) -> &'static str {
        match self {
            Self::Body
            | Self::Hello
            | Self::Batch
            | Self::Key
            | Self::Name
            | Self::Note
            | Self::Topic
            | Self::Transaction
            | Self::LeaseKeys => " bytes",
            Self::Deadline | Self::History => " ms",
            Self::WorkUnits => " work units or more",
            _ => "",
        }
    }

    /// Returns the advice that ends the message of [`Rejection::TooLarge`](crate::Rejection::TooLarge).
    pub(crate) fn too_large_advice(self) -> &'static str {
        match self {
            Self::Tokens => ": write to fewer fenced scopes",
            Self::WorkUnits => ": read, compare or delete less at a time",
            Self::BulkDeletions => ": split the transaction",
            Self::Batches => ": order the records by topic, or split the transaction",
            _ => "",
        }
    }
}

impl std::fmt::Display for InvalidRequestPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::FrameHeader => "frame header",
            Self::Body => "request body",
            Self::Hello => "hello",
            Self::Batch => "batch",
            Self::Records => "record list",
            Self::Key => "key",
            Self::Headers => "record headers",
            Self::Name => "producer name",
            Self::Note => "producer note",
            Self::Topic => "topic name",
            Self::Batches => "the number of batches in the transaction",
            Self::Subtopics => "the number of partitions after the first",
            Self::StagedOps => "the number of ops on staged transactions",
            Self::Tokens => "the number of fencing tokens in the request",
            Self::UnscopedTokens => "the number of fencing tokens passed to this client",
            Self::Deadline => "deadline",
            Self::Digest => "content digest",
            Self::Transaction => "transaction",
            Self::Revision => "revision",
            Self::Scope => "scope: keys that start with a zero byte cannot be fenced",
            Self::Fence => "transaction: to set a fence, it must also put a key",
            Self::LeaseKeys => "the total size of the keys attached to one lease",
            Self::Sessions => "list of sessions",
            Self::Member => "id or address of a member",
            Self::Audit => "transaction: only the brokers can write to the audit log",
            Self::WorkUnits => "the work of the transaction",
            Self::BulkDeletions => "the number of deleted ranges with more than 1024 keys",
            Self::History => "the retention time of old key versions",
        })
    }
}

/// A protocol feature that a broker may not support, as named in
/// [`Rejection::Unsupported`](crate::Rejection::Unsupported).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ProtocolFeature {
    /// A protocol version.
    Version(u16),
    /// A kind of frame.
    Kind(u16),
    /// A kind of stream.
    Stream(u8),
    /// A batch format.
    BatchFormat(u8),
    /// Unknown flag bits.
    Flags(u16),
    /// A compression codec.
    Codec(u8),
    /// A digest hash.
    DigestHash(u8),
    /// A kind of item in a chunk of the log.
    LogItemKind(u32),
    /// A feature level above the cluster's.
    Level(u16),
}

impl std::fmt::Display for ProtocolFeature {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Version(v) => write!(f, "protocol version {v}"),
            Self::Kind(k) => {
                write!(f, "frame kind {k}. Upgrade all brokers, and run `sequor upgrade finalize`")
            }
            Self::Stream(k) => write!(f, "stream kind {k}"),
            Self::BatchFormat(v) => write!(f, "batch format {v}"),
            Self::Flags(bits) => write!(f, "flags {bits:#06x}"),
            Self::Codec(c) => write!(f, "compression codec {c}"),
            Self::DigestHash(h) => write!(f, "digest hash {h}"),
            Self::Level(level) => {
                write!(
                    f,
                    "an operation that needs feature level {level}. Upgrade all brokers, and run `sequor upgrade \
                     finalize`"
                )
            }
            Self::LogItemKind(kind) => write!(f, "log item kind {kind}"),
        }
    }
}

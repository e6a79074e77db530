//! The reasons for which a broker rejects a request. The same list is used on the wire, in the library and in the
//! documentation.
//!
//! A rejection applies to **one attempt**. Except for [`Rejection::OutcomeUnknown`], it guarantees that this attempt
//! wrote nothing and never will. An earlier attempt with the same sequence number may still have been written.
//! [`Rejection::retry_class`] says what a client may do next.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    BrokerId, Epoch, FeatureLevelError, FenceScope, InvalidRequestPart, LeaseId, LimitedResourceKind,
    MembershipError, Offset, ProtocolFeature, Revision, SegmentResourceKind, Sequence, Timeline, Token,
    TopicError, TransactionError,
    encoding::{decode_prefix, encode_into},
};

/// Whether and how a client may retry after a [`Rejection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryClass {
    /// Retry at another broker, because this one cannot serve the request.
    OtherBroker,
    /// Retry at the same broker after a backoff.
    Backoff,
    /// Do not retry: the response would be the same.
    Permanent,
    /// This attempt may or may not have been applied. Retry with the same sequence number to find out.
    Unknown,
}

/// The error response of a broker.
///
/// A rejection applies to one attempt. Except for [`Rejection::OutcomeUnknown`], that attempt changed nothing.
/// [`Rejection::retry_class`] says whether to retry.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Rejection {
    /// This broker is not the leader.
    #[error(
        "this broker is not the leader{}",
        .leader.map_or(String::from("; no leader is known"), |id| format!("; the leader is broker {id}"))
    )]
    NotLeader {
        /// The current leader, if this broker knows it.
        leader: Option<BrokerId>,
    },
    /// The leader did not accept the request: it is transferring leadership, has just lost it, or its disk is
    /// unresponsive.
    #[error("the leader is not ready yet")]
    Unavailable,
    /// A queue in the broker is full. The request was not accepted.
    #[error("the broker is busy: a queue of {limit_bytes} bytes is full")]
    Busy {
        /// The capacity of the queue in bytes.
        limit_bytes: u64,
    },
    /// The broker accepted the request and then lost leadership. The request may or may not have been applied.
    #[error("the leader lost its leadership before the outcome was known")]
    OutcomeUnknown,
    /// The request's deadline passed before the broker accepted it. It will not be applied.
    #[error("the deadline passed before the broker accepted the request")]
    DeadlinePassed {
        /// The log time of the rejection, in milliseconds.
        log_time_ms: u64,
    },
    /// Another client has opened the producer with a newer epoch.
    #[error("the producer is fenced by the newer epoch {by}, whose next sequence number is {next}")]
    Fenced {
        /// The current epoch of the producer.
        by: Epoch,
        /// End offset of the log when that epoch was granted.
        at: Offset,
        /// The producer's next sequence number.
        next: Sequence,
    },
    /// The batch starts after the producer's next sequence number, or an abort spans more sequence numbers than can be
    /// in flight.
    #[error("sequence gap: expected sequence number {expected}, but got {found}")]
    SequenceGap {
        /// The producer's next sequence number.
        expected: Sequence,
        /// The first sequence number of the batch, or the end of the abort.
        found: Sequence,
    },
    /// These sequence numbers were already written with different content.
    #[error("sequence number {first} was already written with different content, at offset {offset}")]
    SequenceReused {
        /// The first conflicting sequence number: the start of the batch or, if the batch boundaries differ, the first
        /// record that differs.
        first: Sequence,
        /// The offset of the existing record.
        offset: Offset,
    },
    /// The batch is a duplicate, but so old that the broker no longer has its offset, or the digest to compare its
    /// content with.
    #[error(
        "sequence numbers before {next} are already committed, and too old for the broker to compare their content"
    )]
    AlreadyCommitted {
        /// The producer's next sequence number.
        next: Sequence,
    },
    /// The first sequence numbers of the batch were already committed in a batch with different boundaries.
    #[error("the batch overlaps an earlier batch: sequence numbers before {up_to} are already committed")]
    PartlyCommitted {
        /// The first sequence number that is not committed.
        up_to: Sequence,
    },
    /// These sequence numbers were aborted, and can never be written.
    #[error(
        "sequence numbers from {first} up to, but not including, {end} were aborted and can never be written"
    )]
    Aborted {
        /// The first aborted sequence number.
        first: Sequence,
        /// The end of the aborted range (exclusive).
        end: Sequence,
    },
    /// The producer name was retired, and can never be written to again.
    #[error(
        "the producer is retired and accepts no more writes; use a new producer name, and send only the records \
         that are not yet written"
    )]
    Retired,
    /// The producer's session has expired or was revoked.
    #[error("the session or lease has expired or was revoked")]
    SessionExpired,
    /// No producer of this name or id was ever opened.
    #[error("no such producer")]
    UnknownProducer,
    /// The cluster has reached its limit for a kind of resource.
    #[error("the limit of {limit} {of} is reached: {}", .of.cleanup_advice())]
    TooMany {
        /// The kind of resource.
        of: LimitedResourceKind,
        /// The maximum count.
        limit: u64,
    },
    /// The offset is trimmed, or beyond the end of the log or topic.
    #[error(
        "offset {requested} is out of range: the {} starts at offset {first}, and its end offset is {end}",
        .topic.as_ref().map_or(String::from("log"), |topic| format!("topic {topic}"))
    )]
    OffsetOutOfRange {
        /// The requested offset.
        requested: Offset,
        /// First offset of the log or topic.
        first: Offset,
        /// End offset of the log or topic (exclusive).
        end: Offset,
        /// The topic that the offsets belong to, or `None` for the log.
        topic: Option<String>,
    },
    /// A part of the request exceeds its limit.
    #[error("{what} is {found}{}, but the limit is {limit}{}", .what.size_unit(), .what.too_large_advice())]
    TooLarge {
        /// The part that is too large.
        what: InvalidRequestPart,
        /// The size of that part of the request: a count for records, headers and fencing tokens, milliseconds for a
        /// time, and otherwise bytes.
        found: u64,
        /// The limit, in the same unit as `found`.
        limit: u64,
    },
    /// A checksum does not match the data.
    #[error("checksum mismatch in {what}: expected {expected:#010x}, computed {found:#010x}")]
    BadChecksum {
        /// The part that is corrupt.
        what: InvalidRequestPart,
        /// The checksum that was sent.
        expected: u32,
        /// The checksum of the received bytes.
        found: u32,
    },
    /// A part of the request cannot be decoded or is invalid.
    #[error("malformed {what}")]
    Malformed {
        /// The part that is malformed.
        what: InvalidRequestPart,
    },
    /// The request uses a protocol feature that this broker does not support.
    #[error("not supported by this broker: {what}")]
    Unsupported {
        /// The unsupported feature.
        what: ProtocolFeature,
    },
    /// The request belongs to another timeline, for example from before a restore.
    #[error(
        "timeline mismatch: the cluster is on timeline {found}, but the request is for timeline {expected}"
    )]
    TimelineMismatch {
        /// The timeline in the request.
        expected: Timeline,
        /// The timeline of the cluster.
        found: Timeline,
    },
    /// The client has already seen a newer state than this broker has applied.
    #[error("this broker has not caught up with the state that the client has already seen")]
    ReplicaBehind,
    /// The broker cannot read its own log, and is about to stop.
    #[error("the broker cannot read its log at offset {at}")]
    LogUnreadable {
        /// The offset at which the read failed.
        at: Offset,
    },
    /// The producer has too many disjoint ranges of aborted sequence numbers.
    #[error("the producer has reached the limit of {limit} aborted sequence number ranges")]
    TooManyAborts {
        /// The maximum number of ranges.
        limit: u64,
    },
    /// The response exceeds the size limit, so a retry would fail too. If the request was a transaction, it wrote
    /// nothing.
    #[error("the response would be {found} bytes, but the limit is {limit}: request less data at a time")]
    ResponseTooLarge {
        /// The size of the response in bytes.
        found: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// The requested TTL of a session or lease is out of range.
    #[error("the TTL of a lease or session must be between {min} and {max} ms, but is {found} ms")]
    TtlOutOfRange {
        /// The requested TTL in milliseconds.
        found: u64,
        /// The minimum TTL in milliseconds.
        min: u64,
        /// The maximum TTL in milliseconds.
        max: u64,
    },
    /// The leader, or a follower that it needs for a quorum, lacks a resource to allocate another log segment. Nothing
    /// was written. The leader accepts writes again as soon as the resource is available.
    #[error(
        "writes are rejected, because the log of a broker cannot grow by {segment_bytes} bytes: {}",
        .resource.exhaustion_message()
    )]
    ResourceExhausted {
        /// The exhausted resource.
        resource: SegmentResourceKind,
        /// The size of the segment that the leader needs, in bytes.
        segment_bytes: u64,
    },
    /// A transaction writes the same key twice.
    #[error("the transaction writes the key {} twice", String::from_utf8_lossy(.key))]
    DuplicateKey {
        /// The key that the transaction writes twice.
        key: Bytes,
    },
    /// The requested revision has been compacted.
    #[error("revision {requested} has been compacted; the oldest readable revision is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest readable revision.
        oldest: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("revision {requested} is a future revision; the current revision is {newest}")]
    FutureRevision {
        /// The requested revision.
        requested: Revision,
        /// The current revision.
        newest: Revision,
    },
    /// The lease has ended, or never existed.
    #[error("lease {lease} not found: it has expired, was revoked, or never existed")]
    NoSuchLease {
        /// The id of the lease that was not found.
        lease: LeaseId,
    },
    /// The request writes to a fenced scope without a valid fencing token.
    #[error(
        "a fence protects {scope}: writes need {}{}",
        if token.0 == 0 { "its holder's fencing token".to_owned() } else { format!("fencing token {token}") },
        if *.is_held {
            ""
        } else {
            ", whose lease has ended. Acquire the lock, or remove the fence (`sequor fence remove`)"
        }
    )]
    FencingTokenRequired {
        /// The fenced scope.
        scope: FenceScope,
        /// The fencing token that the fence requires, or 0 if the client may not look up the fence.
        token: Token,
        /// Whether the lease of the fence's holder is alive.
        is_held: bool,
    },
    /// The scope of a new fence overlaps an existing fence.
    #[error("cannot fence {scope}: it overlaps the existing fence on {by}")]
    FenceOverlaps {
        /// The scope of the new fence.
        scope: FenceScope,
        /// The scope of the existing fence.
        by: FenceScope,
    },
    /// A membership change was rejected.
    #[error("broker {member} {reason}")]
    MembershipChange {
        /// The broker that the change applies to.
        member: BrokerId,
        /// The reason for the rejection.
        reason: MembershipError,
    },
    /// The client's ACL does not allow the request.
    #[error("{}", permission_denied_message(.client, .missing_rule))]
    PermissionDenied {
        /// The name in the client's certificate.
        client: String,
        /// The ACL rule that would allow the request. It is empty if the client has no rule, and any rule would.
        missing_rule: String,
    },
    /// The client tried to impersonate an administrator.
    #[error(
        "{client} is an administrator and cannot be impersonated: give the application its own principal name"
    )]
    CannotImpersonateAdmin {
        /// The name of the administrator.
        client: String,
    },
    /// The client has exceeded a rate limit or count quota.
    #[error("{client} has exceeded its quota `{limit}`: retry in {retry_after_ms} ms")]
    QuotaExceeded {
        /// The client's name.
        client: String,
        /// The ACL rule that defines the quota.
        limit: String,
        /// How long to wait before a retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// The write would exceed the client's storage quota for keys or records.
    #[error(
        "nothing was written: {client} would store {bytes} bytes, which exceeds its quota `{limit}`. Delete data, or \
         ask an administrator to raise the quota with `sequor access grant`"
    )]
    StorageQuotaExceeded {
        /// The client's name.
        client: String,
        /// The ACL rule that defines the quota.
        limit: String,
        /// The size that the keys and values, or the records, would have in bytes.
        bytes: u64,
    },
    /// An add op targets a key that is not a counter, or the sum would be out of range.
    #[error("nothing was written: {}", invalid_counter_message(.key, *.found))]
    InvalidCounter {
        /// The key that the add op targets.
        key: Bytes,
        /// The current value, if it is a number.
        found: Option<u64>,
    },
    /// A producer name cannot be deleted, because a consumer group filters records by it.
    #[error(
        "the consumer group {group} filters by the producer name {producer}, and has unprocessed records from \
         offset {offset} on. Let the group process them, or delete it first: `sequor consumer delete {group}`"
    )]
    ProducerInUse {
        /// The consumer group that filters by the producer name.
        group: String,
        /// The producer's name.
        producer: String,
        /// The group has processed the records before this offset.
        offset: Offset,
    },
    /// A live lease already has the requested id.
    #[error("lease {lease} already exists")]
    LeaseExists {
        /// The lease id.
        lease: LeaseId,
    },
    /// A bug in the broker made this operation panic. The attempt has changed nothing, and the broker keeps running.
    #[error(
        "internal error: a bug in the broker made the operation {operation} fail, and it has changed nothing. The log \
         of the broker has the details: please report them"
    )]
    Internal {
        /// The name of the operation, such as `Txn`.
        operation: String,
    },
    /// The topic has an invalid name, or is not in the state that the request needs.
    #[error("{} {reason}", crate::topic::describe_topic(.topic, *.reason))]
    Topic {
        /// The name of the topic.
        topic: String,
        /// The reason for the rejection.
        reason: TopicError,
    },
    /// A topic cannot be deleted, because a consumer group reads it. The group's offset would be wrong for a new topic
    /// with the same name.
    #[error(
        "the consumer group {group} reads the topic {topic}. Delete the group first: `sequor consumer delete \
         {group}`. If it reads other topics too, let it catch up, or trim this topic to its end"
    )]
    TopicInUse {
        /// The consumer group that reads the topic.
        group: String,
        /// The name of the topic.
        topic: String,
    },
    /// A member prevents a higher feature level.
    #[error("the feature level was not raised: broker {member} {reason}")]
    FeatureLevelBlocked {
        /// The first such member.
        member: BrokerId,
        /// The reason for the rejection.
        reason: FeatureLevelError,
    },
    /// A staged transaction cannot take the batch, or cannot be committed.
    #[error("the transaction {reason}")]
    Transaction {
        /// The reason for the rejection.
        reason: TransactionError,
    },
    /// The timeout of a staged transaction is out of range.
    #[error("the timeout of a transaction must be between 1 and {max} ms, but is {found} ms")]
    TransactionTimeoutOutOfRange {
        /// The requested timeout in milliseconds.
        found: u64,
        /// The maximum timeout in milliseconds.
        max: u64,
    },
    /// A sequence number of the request is used, but is [staged](crate::SequenceOutcome::Staged) or has an
    /// [unknown](crate::SequenceOutcome::Unknown) outcome. This attempt has written nothing.
    #[error(
        "sequence number {first} is already used, possibly by a transaction that has not committed: its record may be \
         missing from the log"
    )]
    SequenceInDoubt {
        /// The first such sequence number.
        first: Sequence,
    },
    /// The leader, or a follower that it needs for a quorum, has too little disk space for records and large values.
    /// Nothing was written. Ids, locks and offset commits continue.
    #[error("appends are rejected, because the disk of a broker is {}", if *.is_temporary {
        "full until the broker has reclaimed space: write more slowly, or enlarge the volumes"
    } else {
        "full of retained data: shorten a retention, trim a topic or enlarge the volumes. `sequor check` lists the \
         largest topics"
    })]
    DiskFull {
        /// Whether the brokers can free the space without an operator.
        is_temporary: bool,
    },
    /// The lookup needs the original log entry of a record, which the brokers have reclaimed.
    #[error(
        "the brokers no longer know the revision at offset {requested}: use offset {first} or a later one"
    )]
    BeforeWindow {
        /// The log offset of the record.
        requested: Offset,
        /// The first offset of the brokers' window.
        first: Offset,
    },
    /// A transaction would store an invalid value in a key of a lock, a consumer group or an id sequence.
    #[error(
        "nothing was written: the key {} is not valid: {reason}. See docs/stored-values.md",
        .key.escape_ascii()
    )]
    InvalidStoredValue {
        /// The key.
        key: Bytes,
        /// The rule that the key or its value breaks.
        reason: String,
    },
    /// The client holds its [share](crate::limits::principal_share) of a limit that all clients share.
    #[error(
        "{client} has {count} {of}, and its share is {limit}. The rest is reserved for other clients: {}",
        .of.cleanup_advice()
    )]
    ShareExceeded {
        /// The client's name.
        client: String,
        /// The kind of resource.
        of: LimitedResourceKind,
        /// The amount that the client holds.
        count: u64,
        /// The amount that the client may hold while the other clients keep theirs.
        limit: u64,
    },
    /// The resources of a principal cannot be released, because it may still use them.
    #[error(
        "nothing was released: {client} still has access. Run `sequor access revoke {client} --all` first"
    )]
    PrincipalHasRules {
        /// The name of the principal.
        client: String,
    },
    /// A rejection that only a newer protocol version knows. This variant must stay last, because the others are
    /// numbered by their position.
    #[error("{text}")]
    #[serde(skip)]
    Unrecognized {
        /// Whether and how the client may retry.
        class: RetryClass,
        /// The variant index in the broker's protocol version.
        code: u32,
        /// The broker's error message.
        text: String,
    },
}

impl Rejection {
    /// Returns whether and how a client may retry.
    #[must_use]
    #[doc(hidden)]
    pub fn retry_class(&self) -> RetryClass {
        match self {
            Self::NotLeader { .. } | Self::ReplicaBehind | Self::LogUnreadable { .. } => {
                RetryClass::OtherBroker
            }
            Self::Unavailable
            | Self::Busy { .. }
            | Self::ResourceExhausted { .. }
            | Self::DiskFull { .. }
            | Self::QuotaExceeded { .. } => RetryClass::Backoff,
            Self::TooMany { of: LimitedResourceKind::BulkDeletions, .. } => RetryClass::Backoff,
            Self::OutcomeUnknown => RetryClass::Unknown,
            Self::MembershipChange { reason, .. } => reason.retry_class(),
            Self::Unrecognized { class, .. } => *class,
            Self::DeadlinePassed { .. }
            | Self::Fenced { .. }
            | Self::SequenceGap { .. }
            | Self::SequenceReused { .. }
            | Self::SequenceInDoubt { .. }
            | Self::AlreadyCommitted { .. }
            | Self::PartlyCommitted { .. }
            | Self::Aborted { .. }
            | Self::Retired
            | Self::SessionExpired
            | Self::UnknownProducer
            | Self::TooMany { .. }
            | Self::ShareExceeded { .. }
            | Self::PrincipalHasRules { .. }
            | Self::TooManyAborts { .. }
            | Self::ResponseTooLarge { .. }
            | Self::TtlOutOfRange { .. }
            | Self::DuplicateKey { .. }
            | Self::Compacted { .. }
            | Self::FutureRevision { .. }
            | Self::NoSuchLease { .. }
            | Self::FencingTokenRequired { .. }
            | Self::FenceOverlaps { .. }
            | Self::ProducerInUse { .. }
            | Self::Topic { .. }
            | Self::TopicInUse { .. }
            | Self::FeatureLevelBlocked { .. }
            | Self::Transaction { .. }
            | Self::TransactionTimeoutOutOfRange { .. }
            | Self::LeaseExists { .. }
            | Self::OffsetOutOfRange { .. }
            | Self::BeforeWindow { .. }
            | Self::TooLarge { .. }
            | Self::BadChecksum { .. }
            | Self::Malformed { .. }
            | Self::Unsupported { .. }
            | Self::PermissionDenied { .. }
            | Self::CannotImpersonateAdmin { .. }
            | Self::StorageQuotaExceeded { .. }
            | Self::InvalidCounter { .. }
            | Self::InvalidStoredValue { .. }
            | Self::Internal { .. }
            | Self::TimelineMismatch { .. } => RetryClass::Permanent,
        }
    }

    /// Returns whether another writer has taken over the request's producer, or its lock has ended. A fence on a topic,
    /// on keys or on the log does not count, because opening the producer again does not overcome it.
    #[must_use]
    pub fn is_producer_fenced(&self) -> bool {
        matches!(
            self,
            Self::Fenced { .. } | Self::FencingTokenRequired { scope: FenceScope::Producer(_), .. }
        )
    }

    /// Returns how long to wait before a retry, if the broker specified a delay.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        if let Self::QuotaExceeded { retry_after_ms: after_ms, .. } = self {
            Some(Duration::from_millis(*after_ms))
        } else {
            None
        }
    }
}

fn permission_denied_message(client: &str, missing_rule: &str) -> String {
    if client.is_empty() {
        return "permission denied: the client's certificate must have exactly one common name".into();
    }
    if missing_rule.is_empty() {
        return format!(
            "permission denied: {client} has no ACL rules. Ask an administrator to grant some: `sequor access explain \
             {client} -- COMMAND` shows those that a command needs"
        );
    }
    if missing_rule == "admin" {
        return format!(
            "permission denied: {client} needs the ACL rule `admin`. Ask an administrator to do this instead"
        );
    }
    let narrower = if missing_rule.ends_with(" *") { ", or with a name instead of `*`" } else { "" };
    format!(
        "permission denied: {client} needs the ACL rule `{missing_rule}`. Ask an administrator to run `sequor \
         access grant {client} '{missing_rule}'`{narrower}"
    )
}

fn invalid_counter_message(key: &[u8], found: Option<u64>) -> String {
    let key = key.escape_ascii();
    match found {
        Some(found) => format!("the counter {key} is {found}, and must stay between 0 and {}", u64::MAX),
        None => {
            format!("the key {key} is not a counter: its value must be decimal digits, without a newline")
        }
    }
}

/// The wire format of a rejection: its class and message, which every version can decode, then its code and fields.
impl Rejection {
    pub(super) fn encode(&self, body: &mut BytesMut) {
        encode_into(&(self.retry_class(), self.to_string()), body);
        match self {
            Self::Unrecognized { code, .. } => encode_into(code, body),
            known => encode_into(known, body),
        }
    }

    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        let ((class, text), rest) = postcard::take_from_bytes::<(RetryClass, String)>(body).ok()?;
        let unrecognized = || Some(Self::Unrecognized { class, text, code: decode_prefix(rest)? });
        decode_prefix(rest).or_else(unrecognized)
    }
}

impl SegmentResourceKind {
    /// Describes the exhaustion of this resource, and how to fix it.
    #[must_use]
    pub fn exhaustion_message(self) -> &'static str {
        match self {
            Self::Disk => "its disk is full",
            Self::Checkpoint => {
                "its state has reached `checkpoint_bytes_max`; shrink the key history with `sequor kv retain --size \
                 SIZE`, or remove keys with `sequor kv del` and then `sequor kv compact`"
            }
            Self::Files => "it has reached its open file limit; raise the limit (ulimit -n, LimitNOFILE=)",
            Self::Memory => {
                "it has reached its memory mapping limit; raise the limit (ulimit -v, LimitAS=, vm.max_map_count)"
            }
        }
    }
}

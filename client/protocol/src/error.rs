//! Why a request was refused: a closed list, the same on the wire, in the library and in the documents.
//!
//! A refusal speaks of **one attempt**. But for [`Refusal::OutcomeUnknown`] it says that this attempt wrote nothing and
//! never will; it does not say that an earlier attempt of the same number wrote nothing. [`Refusal::class`] says what a
//! client may do next.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::encoding::{at_least, put};
use super::{
    BrokerId, Epoch, Limited, Lineage, Offset, ProducerId, Resource, Revision, Scope, Sequence, Token,
};

/// What a client may do about a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Class {
    /// Ask another broker: this one does not lead.
    Elsewhere,
    /// Ask again, here, after a pause.
    Later,
    /// Asking again gives the same answer.
    Final,
    /// This attempt may or may not have happened. Send the same number again to learn which.
    Unknown,
}

/// Why a broker did not do what one request asked.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// Another broker leads, or none does.
    #[error("this broker does not lead{}", .leader.map_or(String::from("; no leader is known"), |id| format!("; broker {id} does")))]
    NotLeader {
        /// Who leads, if this broker knows.
        leader: Option<BrokerId>,
    },
    /// The leader did not take it: it is handing over, just lost its place, or its disk does not answer.
    #[error("the leader is not ready yet")]
    Unavailable,
    /// A queue is full. Nothing was taken.
    #[error("the broker is busy: a queue of {limit_bytes} bytes is full")]
    Busy {
        /// The limit that was met, in bytes.
        limit_bytes: u64,
    },
    /// The request was taken, then the broker lost the leadership: it may or may not have happened.
    #[error("the leader lost its leadership before the outcome was known")]
    OutcomeUnknown,
    /// The deadline of the request passed before it was taken. It will not happen.
    #[error("the deadline passed before the request was taken")]
    DeadlinePassed {
        /// Log time at that moment. Milliseconds.
        log_time_ms: u64,
    },
    /// The producer was opened by somebody else since.
    #[error("producer is fenced: epoch {by} replaced this one, and its next sequence is {next}")]
    Fenced {
        /// The epoch that holds the name now.
        by: Epoch,
        /// End offset of the log when that epoch was granted.
        at: Offset,
        /// The sequence that comes next in the producer's stream.
        next: Sequence,
    },
    /// Numbers before this batch are missing; or a seal reaches further than a window can.
    #[error("sequence gap: the producer's next sequence is {expected}, and {found} was asked for")]
    SequenceGap {
        /// The only sequence that can be written next.
        expected: Sequence,
        /// Where the batch begins, or the seal ends.
        found: Sequence,
    },
    /// These numbers are taken by other content.
    #[error("sequence {first} was written before with other content, at offset {offset}")]
    SequenceReused {
        /// First number that is taken: of the batch, or, if it was cut otherwise, of the first record that differs.
        first: Sequence,
        /// Where it lies.
        offset: Offset,
    },
    /// These numbers were written, longer ago than the broker remembers one by one.
    #[error("sequences up to {next} were written before and are no longer remembered one by one")]
    AlreadyCommitted {
        /// The sequence that comes next.
        next: Sequence,
    },
    /// The first part of these numbers is written; the batch was cut in another way before.
    #[error("the batch was cut in another way before: written up to, not including, sequence {up_to}")]
    PartlyCommitted {
        /// The first number that is not written.
        up_to: Sequence,
    },
    /// These numbers were given up by a seal. They can never be written.
    #[error("sequences {first} up to, not including, {end} were sealed: they can never be written")]
    Sealed {
        /// First number of the interval.
        first: Sequence,
        /// One past its last number.
        end: Sequence,
    },
    /// The producer's name was retired. It can never write again.
    #[error(
        "the producer's name was retired: nothing can be written under it any more. Give only what is not \
         written yet to a new name"
    )]
    Retired,
    /// The session that the producer belonged to has ended.
    #[error("the session, or lease, has ended")]
    SessionExpired,
    /// No producer of this name or id was ever opened.
    #[error("no such producer")]
    UnknownProducer,
    /// The state holds as many of something as it can.
    #[error("there are {limit} {of}, and can be no more: {}", .of.way_out())]
    TooMany {
        /// What there are too many of.
        of: Limited,
        /// The limit, in count.
        limit: u64,
    },
    /// No record has this offset (yet, or any more).
    #[error("offset {asked} is out of range: the log holds {first} up to, not including, {end}")]
    OffsetOutOfRange {
        /// What was asked for.
        asked: Offset,
        /// First offset of the log.
        first: Offset,
        /// One past the last offset.
        end: Offset,
    },
    /// Something is larger than its limit.
    #[error("{what} is {found}{}, the limit is {limit}{}", .what.unit(), .what.advice())]
    TooLarge {
        /// What it is.
        what: Field,
        /// Its size in bytes; for records, headers and tokens their count, for a deadline milliseconds.
        found: u64,
        /// The limit in the same unit.
        limit: u64,
    },
    /// A checksum does not fit its bytes.
    #[error("bad checksum: {what} says {expected:#010x}, its bytes give {found:#010x}")]
    BadChecksum {
        /// What it is.
        what: Field,
        /// The checksum that was sent.
        expected: u32,
        /// The checksum of what arrived.
        found: u32,
    },
    /// Bytes that cannot be what they claim to be.
    #[error("malformed {what}")]
    Malformed {
        /// What could not be read.
        what: Field,
    },
    /// A part of the protocol that this broker does not have.
    #[error("not supported by this broker: {what}")]
    Unsupported {
        /// What it is.
        what: Feature,
    },
    /// The request belongs to another history of this cluster.
    #[error("the cluster's lineage is {found}, the request belongs to {expected}")]
    OtherLineage {
        /// What the request carries.
        expected: Lineage,
        /// What the cluster has.
        found: Lineage,
    },
    /// The client knows a later state than this broker does.
    #[error("this broker is behind what the session has already seen")]
    Behind,
    /// The broker cannot read what it stored. It is about to stop.
    #[error("the broker cannot read its log at offset {at}")]
    LogUnreadable {
        /// The position.
        at: Offset,
    },
    /// The producer has sealed too many intervals that do not touch.
    #[error("the producer has {limit} sealed intervals, and can have no more")]
    SealsFull {
        /// The limit, in intervals.
        limit: u64,
    },
    /// The answer is larger than an answer can be, and will be the next time. A transaction has written nothing.
    #[error("the answer has {found} bytes, and {limit} are possible: ask for less at a time")]
    AnswerTooLarge {
        /// Its size. Bytes.
        found: u64,
        /// The limit. Bytes.
        limit: u64,
    },
    /// A session asks to live shorter or longer than it may.
    #[error(
        "a lease or session lives {least} to {most} ms when nobody keeps it alive; {found} ms were asked for"
    )]
    TtlOutOfRange {
        /// What was asked for. Milliseconds.
        found: u64,
        /// The shortest. Milliseconds.
        least: u64,
        /// The longest. Milliseconds.
        most: u64,
    },
    /// The leader has too little of something for another segment of its log. Nothing was written; it goes on by itself
    /// when there is enough.
    #[error("the leading broker takes no writes, for its log cannot grow by {segment_bytes} bytes: {}", .lacking.shortage())]
    Full {
        /// What it has too little of.
        lacking: Resource,
        /// By how much its log has to be able to grow, in bytes.
        segment_bytes: u64,
    },
    /// A transaction would write a key twice.
    #[error("the transaction writes the key {} twice", String::from_utf8_lossy(.key))]
    KeyTwice {
        /// The key.
        key: Bytes,
    },
    /// The revision is older than what is remembered.
    #[error("revision {asked} is compacted: the oldest that can be read is {oldest}")]
    Compacted {
        /// What was asked for.
        asked: Revision,
        /// The oldest one that can be read.
        oldest: Revision,
    },
    /// There is no such revision yet.
    #[error("there is no revision {asked} yet: the newest is {newest}")]
    FutureRevision {
        /// What was asked for.
        asked: Revision,
        /// The newest one.
        newest: Revision,
    },
    /// Nothing can end with a session that is over, or never began.
    #[error("there is no lease {lease}: it has ended, or nobody has ever had it")]
    NoSuchLease {
        /// The lease.
        lease: ProducerId,
    },
    /// Somebody else may write there, and the request does not carry his token.
    #[error("only who has the lock writes {scope}: it takes token {token}{}", if *.is_held { "" } else { ", whose lease has ended. Take the lock, or remove the guard (`sequor guard`)" })]
    Guarded {
        /// What is guarded.
        scope: Scope,
        /// The token that it takes.
        token: Token,
        /// Whether the lease of its holder lives.
        is_held: bool,
    },
    /// A part of what is to be guarded is guarded already, or more than that.
    #[error("{scope} cannot be guarded: there is a guard on {by}")]
    GuardOverlaps {
        /// What was to be guarded.
        scope: Scope,
        /// The one that is there already.
        by: Scope,
    },
    /// The members of the cluster cannot be changed so.
    #[error("broker {member} {why}")]
    Member {
        /// The broker that was to change.
        member: BrokerId,
        /// What speaks against it.
        why: Objection,
    },
    /// No rule allows it to this client.
    #[error("{}", not_allowed(.client, .lacks))]
    NotAllowed {
        /// The name in the client's certificate.
        client: String,
        /// The rule that would allow it.
        lacks: String,
    },
    /// Somebody asks for an administrator.
    #[error(
        "{client} is an administrator, and nobody else may ask in that name: give the program a name of its own"
    )]
    Administrator {
        /// The administrator.
        client: String,
    },
    /// The client has as much as it may, or asks for more than it may.
    #[error("{client} is at its limit, `{limit}`: try again in {after_ms} ms")]
    AtLimit {
        /// The client's name.
        client: String,
        /// The rule that says so.
        limit: String,
        /// When it is worth to try again. Milliseconds.
        after_ms: u64,
    },
    /// The keys that the client may write would take more than they may.
    #[error(
        "nothing was written: the keys that {client} may write would take {bytes} bytes, and the rule `{limit}` allows no \
         more. Delete some, or ask an administrator for `sequor access grant {client} 'limit keys:…'` with more"
    )]
    NoRoom {
        /// The client's name.
        client: String,
        /// The rule that says so.
        limit: String,
        /// What they would take: keys and values. Bytes.
        bytes: u64,
    },
    /// A step adds to a key that is no counter, or the sum would be none.
    #[error("nothing was written: {}", no_counter(.key, *.found))]
    NoCounter {
        /// The key.
        key: Bytes,
        /// Its value, if that is a number.
        found: Option<u64>,
    },
    /// The name of a producer cannot be forgotten: a consumer group finds records by it.
    #[error(
        "the consumer group {group} still has to process records of {producer}, from offset {offset} on, and finds \
         them by that name. Let it process them, or delete it first: `sequor consumer delete {group}`"
    )]
    Unprocessed {
        /// The group.
        group: String,
        /// The producer's name.
        producer: String,
        /// The group has processed the records before this offset.
        offset: Offset,
    },
    /// A lease with the chosen number lives.
    #[error("there is a lease {lease} already")]
    LeaseExists {
        /// The number.
        lease: ProducerId,
    },
    /// A bug in the broker made this operation panic. The attempt has changed nothing, and the broker keeps running.
    #[error(
        "internal error: a bug in the broker made the operation {operation} fail, and it has changed nothing. The log \
         of the broker has the details: please report them"
    )]
    Internal {
        /// The name of the operation, such as `Transact`.
        operation: String,
    },
    /// Something that only a later version can say. It stays the last of this list: the others are numbered by their
    /// place.
    #[error("{text}")]
    #[serde(skip)]
    Later {
        /// What may be done about it.
        class: Class,
        /// Its place in the list of the version that says it.
        code: u32,
        /// The broker's words.
        text: String,
    },
}

impl Refusal {
    /// What a client may do about it.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            Self::NotLeader { .. } | Self::Behind | Self::LogUnreadable { .. } => Class::Elsewhere,
            Self::Unavailable | Self::Busy { .. } | Self::Full { .. } | Self::AtLimit { .. } => Class::Later,
            Self::TooMany { of: Limited::BulkDeletions, .. } => Class::Later,
            Self::OutcomeUnknown => Class::Unknown,
            Self::Member { why, .. } => why.class(),
            Self::Later { class, .. } => *class,
            Self::DeadlinePassed { .. }
            | Self::Fenced { .. }
            | Self::SequenceGap { .. }
            | Self::SequenceReused { .. }
            | Self::AlreadyCommitted { .. }
            | Self::PartlyCommitted { .. }
            | Self::Sealed { .. }
            | Self::Retired
            | Self::SessionExpired
            | Self::UnknownProducer
            | Self::TooMany { .. }
            | Self::SealsFull { .. }
            | Self::AnswerTooLarge { .. }
            | Self::TtlOutOfRange { .. }
            | Self::KeyTwice { .. }
            | Self::Compacted { .. }
            | Self::FutureRevision { .. }
            | Self::NoSuchLease { .. }
            | Self::Guarded { .. }
            | Self::GuardOverlaps { .. }
            | Self::Unprocessed { .. }
            | Self::LeaseExists { .. }
            | Self::OffsetOutOfRange { .. }
            | Self::TooLarge { .. }
            | Self::BadChecksum { .. }
            | Self::Malformed { .. }
            | Self::Unsupported { .. }
            | Self::NotAllowed { .. }
            | Self::Administrator { .. }
            | Self::NoRoom { .. }
            | Self::NoCounter { .. }
            | Self::Internal { .. }
            | Self::OtherLineage { .. } => Class::Final,
        }
    }
}

impl Refusal {
    /// How long to wait before the request is sent again, if the broker says that.
    #[must_use]
    pub fn pause(&self) -> Option<Duration> {
        if let Self::AtLimit { after_ms, .. } = self { Some(Duration::from_millis(*after_ms)) } else { None }
    }
}

fn not_allowed(client: &str, lacks: &str) -> String {
    if client.is_empty() {
        return "the client's certificate has no common name, or several: no rule can belong to it".into();
    }
    let narrower = if lacks.ends_with(" *") { ", or with a name instead of `*`" } else { "" };
    format!(
        "{client} may not do this without the rule `{lacks}`: ask an administrator for \
         `sequor access grant {client} '{lacks}'`{narrower}"
    )
}

fn no_counter(key: &[u8], found: Option<u64>) -> String {
    let key = key.escape_ascii();
    match found {
        Some(found) => format!("the counter {key} is {found}, and has to stay between 0 and {}", u64::MAX),
        None => {
            format!("the key {key} is no counter: its value has to be decimal digits, without a line feed")
        }
    }
}

/// What speaks against a change of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Objection {
    /// No member has this id.
    Unknown,
    /// A broker with this id, or a later one, was there before.
    Used {
        /// The highest id that was ever used.
        newest: BrokerId,
    },
    /// Another member has this id, address or certificate.
    Taken {
        /// That member.
        by: BrokerId,
    },
    /// There are as many members as there may be.
    Full {
        /// The limit, in members.
        limit: u64,
    },
    /// Nobody would be left to vote.
    LastVoter,
    /// It is no voter.
    NoVoter,
    /// The change before this one is not finished.
    Changing,
    /// The leader has not heard of it lately.
    Silent,
    /// It does not have the log yet.
    Behind {
        /// How many entries it lacks.
        lacks: u64,
    },
    /// After the change, the voters that the leader hears of would be no majority. Nothing could be written any more,
    /// and the change could not be undone.
    NoMajority {
        /// How many voters the leader would hear of, itself included.
        heard: u64,
        /// How many voters there would be.
        voters: u64,
    },
}

impl Objection {
    fn class(self) -> Class {
        match self {
            Self::Changing | Self::Silent | Self::Behind { .. } | Self::NoMajority { .. } => Class::Later,
            Self::Unknown
            | Self::Used { .. }
            | Self::Taken { .. }
            | Self::Full { .. }
            | Self::LastVoter
            | Self::NoVoter => Class::Final,
        }
    }
}

impl std::fmt::Display for Objection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unknown => f.write_str("is not a member of this cluster"),
            Self::Used { newest } => {
                write!(f, "cannot be added: no id is used twice, and the ids up to {newest} were used")
            }
            Self::Taken { by } => {
                write!(f, "cannot be added: broker {by} has the same id, address or certificate")
            }
            Self::Full { limit } => write!(f, "cannot be added: a cluster has at most {limit} members"),
            Self::LastVoter => f.write_str("is the only voter, and cannot leave"),
            Self::NoVoter => f.write_str("is no voter, and cannot lead"),
            Self::Changing => f.write_str("has to wait: another change of the members is not finished"),
            Self::Silent => f.write_str("does not answer the leader: is it running?"),
            Self::Behind { lacks } => write!(f, "lacks {lacks} entries of the log"),
            Self::NoMajority { heard, voters } => write!(
                f,
                "cannot be changed now: only {heard} of the {voters} voters would be connected afterwards, and \
                 nothing could be written any more. Start the others first"
            ),
        }
    }
}

/// The bytes of a refusal: its class and its text, which everybody understands, then its code and its fields.
impl Refusal {
    pub(super) fn put(&self, body: &mut BytesMut) {
        put(&(self.class(), self.to_string()), body);
        match self {
            Self::Later { code, .. } => put(code, body),
            known => put(known, body),
        }
    }

    pub(super) fn read(body: &[u8]) -> Option<Self> {
        let ((class, text), rest) = postcard::take_from_bytes::<(Class, String)>(body).ok()?;
        let later = || Some(Self::Later { class, text, code: at_least(rest)? });
        at_least(rest).or_else(later)
    }
}

impl Resource {
    /// What is wrong with a broker that has too little of it, and what helps.
    #[must_use]
    pub fn shortage(self) -> &'static str {
        match self {
            Self::Disk => "its disk is full",
            Self::Files => "it may open no more files; raise its limit (ulimit -n, LimitNOFILE=)",
            Self::Memory => {
                "it may map no more memory; raise its limit (ulimit -v, LimitAS=, vm.max_map_count)"
            }
        }
    }
}

/// The part of a request that a [`Refusal`] speaks of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Field {
    /// A frame's header.
    FrameHeader,
    /// A frame's control part.
    Body,
    /// A hello.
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
    /// A revision where none can be.
    Revision,
    /// How long old versions of keys can be read. Milliseconds.
    History,
    /// What a guard covers.
    Scope,
    /// A step that guards something, in a transaction that puts no key.
    Guard,
    /// The keys that end with one lease.
    LeaseKeys,
    /// The sessions to keep alive.
    Sessions,
    /// The id or the address of a member.
    Member,
    /// The work of a transaction: see [`TRANSACTION_STEPS_MAX`](super::limits::TRANSACTION_STEPS_MAX).
    Looks,
    /// The result of a step of a job.
    StepResult,
    /// A transaction that writes to the audit.
    Audit,
    /// The bulk deletions of one transaction.
    BulkDeletions,
    /// The fencing tokens that a client carries without knowing their scopes. Only the client library reports this.
    UnscopedTokens,
}

impl Field {
    /// What follows its size in [`Refusal::TooLarge`]. Nothing for a count, or if the field has several limits.
    fn unit(self) -> &'static str {
        match self {
            Self::Body
            | Self::Hello
            | Self::Batch
            | Self::Key
            | Self::Name
            | Self::Transaction
            | Self::LeaseKeys
            | Self::StepResult => " bytes",
            Self::Deadline | Self::History => " ms",
            Self::Looks => " steps or more",
            _ => "",
        }
    }

    /// What to do about [`Refusal::TooLarge`].
    fn advice(self) -> &'static str {
        match self {
            Self::Tokens => ": write to fewer guarded scopes",
            Self::Looks => ": read, compare or delete less at a time",
            Self::BulkDeletions => ": split the transaction",
            _ => "",
        }
    }
}

impl std::fmt::Display for Field {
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
            Self::Tokens => "the number of fencing tokens in the request",
            Self::UnscopedTokens => "the number of fencing tokens passed to this client",
            Self::Deadline => "deadline",
            Self::Digest => "content digest",
            Self::Transaction => "transaction",
            Self::Revision => "revision",
            Self::Scope => "scope: keys that begin with the byte 0 cannot be guarded",
            Self::Guard => "transaction: to guard something, it has to put a key",
            Self::LeaseKeys => "the size of the keys of one lease",
            Self::Sessions => "list of sessions",
            Self::Member => "id or address of a member",
            Self::StepResult => "the result of a step",
            Self::Audit => "transaction: only the brokers write to the audit",
            Self::Looks => "the work of the transaction",
            Self::BulkDeletions => "the number of deleted intervals with more than 1024 keys",
            Self::History => "the time for which old versions are kept",
        })
    }
}

/// Parts of the protocol that have a place in its bytes before every broker has a meaning for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Feature {
    /// A protocol version.
    Version(u16),
    /// A kind of frame.
    Kind(u16),
    /// A kind of stream.
    Stream(u8),
    /// A batch format.
    BatchFormat(u8),
    /// Flags that are not known.
    Flags(u16),
    /// A compression codec.
    Codec(u8),
    /// A digest hash.
    DigestHash(u8),
    /// What lies in a stretch of the log.
    Place(u32),
    /// Something that only a part of the cluster's brokers knows yet.
    Level(u16),
}

impl std::fmt::Display for Feature {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Version(v) => write!(f, "protocol version {v}"),
            Self::Kind(k) => write!(f, "frame kind {k}"),
            Self::Stream(k) => write!(f, "stream kind {k}"),
            Self::BatchFormat(v) => write!(f, "batch format {v}"),
            Self::Flags(bits) => write!(f, "flags {bits:#06x}"),
            Self::Codec(c) => write!(f, "compression codec {c}"),
            Self::DigestHash(h) => write!(f, "digest hash {h}"),
            Self::Level(level) => {
                write!(f, "what needs feature level {level}, before all brokers are upgraded to it")
            }
            Self::Place(kind) => write!(f, "kind {kind} of what lies in the log"),
        }
    }
}

//! The messages between brokers, and their bytes.
//!
//! These are raft's messages, but with a codec of their own. There are two reasons. Protobuf must not parse bytes
//! from the network. And the data of an entry must get from the message into the log without a copy.
//!
//! ```text
//!  0     4      6       8       10     12        16   24     32     40         48      56       64
//!  | crc | kind | flags | level | held | entries | to | from | term | log term | index | commit | commit term |
//!  | u32 | u16  | u16   | u16   | u16  | u32     | u64 each                                                  |
//!  72            80         88         96      100       104
//!  | reject hint | log time | wall     | chain | context | context bytes … | entry … entry |
//!  | u64         | u64 ms   | i64 ms   | u32   | u32     |
//!
//!  entry:  | data length u32 | kind u8 | 0 u8×3 | index u64 | term u64 | data |
//! ```
//!
//! `flags` has bit 0 for "rejected". `crc` covers everything except the data of the entries. `chain` protects that
//! data: it is the checksum of the sender's whole log before the first entry of the message. The receiver continues
//! it over the entries.
//!
//! Some fields depend on the kind of message:
//!
//! | kind | field | meaning |
//! |---|---|---|
//! | append | `log term` | term of the entry before the first one |
//! | heartbeat | `log term` | term of the entry at `commit`; 0 if the sender does not say |
//! | heartbeat | `commit` | the leader's commit index, but never more than the receiver has |
//! | heartbeat | `index` | the leader's own commit index |
//! | answer to a heartbeat | "rejected" | the sender's disk hangs |
//! | answer to a heartbeat | `reject hint` | 1 if the sender's log cannot grow |
//! | "snapshot" | `index` | the leader's log begins with this entry, and the receiver lacks an earlier one |
//!
//! The stream puts a frame around each message, which says its length.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft::eraftpb::{Entry as RaftEntry, EntryType, Message, MessageType};
use sequor_protocol::limits::ENTRY_BYTES_MAX;
use sequor_protocol::{BrokerId, ClusterId, Incarnation, Lineage};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The oldest and the newest version of the protocol between brokers that this build speaks. Two brokers use the
/// newest version that both know. So an operator can upgrade a cluster one broker at a time.
pub const PEER_VERSIONS: (u16, u16) = (1, 1);
/// Maximum size of a message between brokers. It has room for the entries of one append. Bytes.
pub const PEER_MESSAGE_BYTES_MAX: usize = 2 * ENTRY_BYTES_MAX + (64 << 10);
/// Maximum size of a hello between brokers. Bytes.
pub const PEER_HELLO_BYTES_MAX: usize = 1024;
/// Maximum number of entries in one message. Count.
const ENTRIES_MAX: u32 = 1 << 16;
/// Maximum length of a context. Bytes.
const CONTEXT_BYTES_MAX: u32 = 64;
const HEADER_BYTES: usize = 104;
const ENTRY_HEADER_BYTES: usize = 24;
const FLAG_REJECT: u16 = 1;
const ENTRY_NORMAL: u8 = 1;
const ENTRY_CONF_CHANGE: u8 = 2;

/// The first message that two brokers send each other on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// [`PEER_VERSIONS`].
    pub versions: (u16, u16),
    /// The cluster.
    pub cluster: ClusterId,
    /// The history of the cluster.
    pub lineage: Lineage,
    /// The id of the sender.
    pub broker: BrokerId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Identifies the run of the sender's process. It is drawn anew at each start. If a peer reports another one than
    /// before, the old connection leads to a process that no longer runs.
    pub life: u64,
    /// The newest feature level that the sender knows.
    pub level: u16,
    /// First index of the sender's log.
    pub first_index: u64,
    /// Index, term and chain of the last entry in the sender's log.
    pub last: (u64, u64, u32),
}

impl PeerHello {
    /// Encodes the hello.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        postcard::to_stdvec(self).expect("a hello has a fixed shape and writing to memory cannot fail").into()
    }

    /// Decodes a hello.
    ///
    /// # Errors
    /// If the bytes are not a hello.
    pub fn decode(bytes: &[u8]) -> Result<Self, PeerError> {
        postcard::from_bytes(bytes).map_err(|_| PeerError::Malformed)
    }
}

/// The stream on which a message travels. Votes and heartbeats must never wait behind a megabyte of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Heartbeats and votes.
    Urgent,
    /// Entries and their acknowledgements.
    Bulk,
}

/// A message of raft, with what a broker adds to it.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerMessage {
    /// Raft's message.
    pub raft: Message,
    /// Checksum of the sender's log up to the entry before the first one in the message; 0 for all messages but
    /// appends.
    pub chain: u32,
    /// The sender's log time, in milliseconds.
    pub log_time_ms: u64,
    /// The time of day. A leader says on what the brokers agree, and the others say what their clocks show.
    /// Milliseconds since 1970.
    pub wall_ms: i64,
    /// The sender's feature level.
    pub level: u16,
    /// How long the sender is held up now and then, because it waits for a processor or has much to do. Milliseconds.
    pub held_up_ms: u16,
}

/// Why the bytes of a peer are not a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PeerError {
    /// The bytes end early or contradict themselves.
    #[error("malformed message of a peer")]
    Malformed,
    /// The checksum of the header is wrong.
    #[error("bad checksum in a peer's message: it says {expected:#010x}, its bytes give {found:#010x}")]
    BadChecksum {
        /// The checksum in the message.
        expected: u32,
        /// The checksum of its bytes.
        found: u32,
    },
    /// A kind that this build does not know, or that may not travel between brokers.
    #[error("peer message kind {0} is not accepted")]
    UnknownKind(u16),
    /// The message exceeds a limit.
    #[error("a peer's message is over a limit")]
    OverLimit,
}

impl PeerMessage {
    /// The stream on which this message travels.
    #[must_use]
    pub fn lane(&self) -> Lane {
        match self.raft.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgAppendResponse | MessageType::MsgSnapshot => Lane::Bulk,
            _ => Lane::Urgent,
        }
    }

    /// Encodes the message, in chunks. The data of the entries is not copied.
    #[must_use]
    pub fn encode(&self) -> Vec<Bytes> {
        let raft = &self.raft;
        let heads = HEADER_BYTES + raft.context.len() + raft.entries.len() * ENTRY_HEADER_BYTES;
        let mut out = BytesMut::with_capacity(heads);
        out.put_u32_le(0);
        out.put_u16_le(kind_of(raft.get_msg_type()));
        out.put_u16_le(if raft.reject { FLAG_REJECT } else { 0 });
        out.put_u16_le(self.level);
        out.put_u16_le(self.held_up_ms);
        out.put_u32_le(small(raft.entries.len()));
        for number in [raft.to, raft.from, raft.term, raft.log_term, raft.index] {
            out.put_u64_le(number);
        }
        for number in [raft.commit, raft.commit_term, raft.reject_hint, self.log_time_ms] {
            out.put_u64_le(number);
        }
        out.put_i64_le(self.wall_ms);
        out.put_u32_le(self.chain);
        out.put_u32_le(small(raft.context.len()));
        out.put_slice(&raft.context);
        for entry in &raft.entries {
            out.put_u32_le(small(entry.data.len()));
            out.put_u8(match entry.get_entry_type() {
                EntryType::EntryNormal => ENTRY_NORMAL,
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => ENTRY_CONF_CHANGE,
            });
            out.put_slice(&[0; 3]);
            out.put_u64_le(entry.index);
            out.put_u64_le(entry.term);
        }
        let crc = crc32fast::hash(&out[4..]);
        out[..4].copy_from_slice(&crc.to_le_bytes());
        interleave(&out.freeze(), HEADER_BYTES + raft.context.len(), &raft.entries)
    }

    /// Decodes a message. The data of the entries is not copied: it stays a slice of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not a message, or exceed a limit.
    pub fn decode(mut bytes: Bytes) -> Result<Self, PeerError> {
        if bytes.len() < HEADER_BYTES {
            return Err(PeerError::Malformed);
        }
        let mut crc = crc32fast::Hasher::new();
        crc.update(&bytes[4..HEADER_BYTES]);
        let mut head = bytes.split_to(HEADER_BYTES);
        let expected = head.get_u32_le();
        let kind = head.get_u16_le();
        let flags = head.get_u16_le();
        let level = head.get_u16_le();
        let held_up_ms = head.get_u16_le();
        let entries = head.get_u32_le();
        // Rust evaluates the fields of a struct expression in the order in which they are written. Here that is the
        // order of the drawing in the file's header.
        let mut raft = Message {
            to: head.get_u64_le(),
            from: head.get_u64_le(),
            term: head.get_u64_le(),
            log_term: head.get_u64_le(),
            index: head.get_u64_le(),
            commit: head.get_u64_le(),
            commit_term: head.get_u64_le(),
            reject_hint: head.get_u64_le(),
            ..Message::default()
        };
        let log_time_ms = head.get_u64_le();
        let wall_ms = head.get_i64_le();
        let chain = head.get_u32_le();
        let context_bytes = head.get_u32_le();
        if entries > ENTRIES_MAX || context_bytes > CONTEXT_BYTES_MAX {
            return Err(PeerError::OverLimit);
        }
        let context = split(&mut bytes, context_bytes as usize)?;
        crc.update(&context);
        raft.context = context;
        for _ in 0..entries {
            raft.entries.push(decode_entry(&mut bytes, &mut crc)?);
        }
        let found = crc.finalize();
        if found != expected {
            return Err(PeerError::BadChecksum { expected, found });
        }
        if !bytes.is_empty() || flags & !FLAG_REJECT != 0 {
            return Err(PeerError::Malformed);
        }
        raft.set_msg_type(message_type(kind).ok_or(PeerError::UnknownKind(kind))?);
        raft.reject = flags & FLAG_REJECT != 0;
        Ok(Self { raft, chain, log_time_ms, wall_ms, level, held_up_ms })
    }
}

/// Puts each entry's data behind its header.
fn interleave(heads: &Bytes, first_header: usize, entries: &[RaftEntry]) -> Vec<Bytes> {
    let mut chunks = Vec::with_capacity(1 + 2 * entries.len());
    chunks.push(heads.slice(..first_header));
    for (at, entry) in entries.iter().enumerate() {
        let header = first_header + at * ENTRY_HEADER_BYTES;
        chunks.push(heads.slice(header..header + ENTRY_HEADER_BYTES));
        chunks.push(entry.data.clone());
    }
    chunks
}

fn decode_entry(bytes: &mut Bytes, crc: &mut crc32fast::Hasher) -> Result<RaftEntry, PeerError> {
    let mut head = split(bytes, ENTRY_HEADER_BYTES)?;
    crc.update(&head);
    let length = head.get_u32_le() as usize;
    if length > ENTRY_BYTES_MAX {
        return Err(PeerError::OverLimit);
    }
    let mut entry = RaftEntry::default();
    entry.set_entry_type(match head.get_u8() {
        ENTRY_NORMAL => EntryType::EntryNormal,
        ENTRY_CONF_CHANGE => EntryType::EntryConfChangeV2,
        _ => return Err(PeerError::Malformed),
    });
    if head.split_to(3)[..] != [0; 3] {
        return Err(PeerError::Malformed);
    }
    entry.index = head.get_u64_le();
    entry.term = head.get_u64_le();
    entry.data = split(bytes, length)?;
    Ok(entry)
}

fn split(bytes: &mut Bytes, length: usize) -> Result<Bytes, PeerError> {
    if bytes.len() < length { Err(PeerError::Malformed) } else { Ok(bytes.split_to(length)) }
}

fn small(length: usize) -> u32 {
    u32::try_from(length).expect("raft's limits keep messages below 4 GiB")
}

/// The numbers of the message kinds on the wire. They are sequor's own, so they stay the same if raft changes its
/// numbers.
const KINDS: [(u16, MessageType); 12] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgHeartbeat),
    (4, MessageType::MsgHeartbeatResponse),
    (5, MessageType::MsgRequestVote),
    (6, MessageType::MsgRequestVoteResponse),
    (7, MessageType::MsgRequestPreVote),
    (8, MessageType::MsgRequestPreVoteResponse),
    (9, MessageType::MsgTimeoutNow),
    (10, MessageType::MsgReadIndex),
    (11, MessageType::MsgReadIndexResp),
    // A message of `replica/behind.rs`. Raft never sees it.
    (12, MessageType::MsgSnapshot),
];

/// The number of a kind; 0 for kinds that may not travel between brokers.
fn kind_of(message_type: MessageType) -> u16 {
    KINDS.iter().find(|(_, known)| *known == message_type).map_or(0, |(kind, _)| *kind)
}

fn message_type(kind: u16) -> Option<MessageType> {
    KINDS.iter().find(|(known, _)| *known == kind).map(|(_, message_type)| *message_type)
}

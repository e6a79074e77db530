//! The messages between brokers, and their wire format.
//!
//! Peer messages are Raft messages with a custom codec, for two reasons: protobuf must not parse bytes from the
//! network, and entry data must get from the message into the log without a copy.
//!
//! ```text
//!  0     4      6       8       10     12        16   24     32     40         48      56       64
//!  | crc | kind | flags | level | lag  | entries | to | from | term | log term | index | commit | commit term |
//!  | u32 | u16  | u16   | u16   | u16  | u32     | u64 each                                                  |
//!  72            80         88         96      100       104
//!  | reject hint | log time | wall     | chain | context | context bytes … | entry … entry |
//!  | u64         | u64 ms   | i64 ms   | u32   | u32     |
//!
//!  entry:  | data length u32 | kind u8 | 0 u8×3 | index u64 | term u64 | data |
//! ```
//!
//! `lag` is the sender's scheduling delay. Bit 0 of `flags` means "rejected", bit 1 that the sender serves
//! subscriptions, bit 2 that it is the leader and has a checkpoint, and bit 3 that the cluster has lost commits. `crc`
//! covers everything except the entry data. `chain` protects that data: it is the running checksum of the sender's
//! whole log before the first entry of the message. The receiver extends it over the entries.
//!
//! Some fields depend on the kind of message:
//!
//! | kind | field | meaning |
//! |---|---|---|
//! | append | `log term` | term of the entry before the first one |
//! | heartbeat | `log term` | term of the entry at `commit`; 0 if unknown |
//! | heartbeat | `commit` | the leader's commit index, capped at the receiver's match index |
//! | heartbeat | `index` | the leader's own commit index |
//! | heartbeat, ReadIndex response | `commit term` | term of the entry at `index` |
//! | vote response | `index`, `log term` | the sender's last entry |
//! | heartbeat | `reject hint` | size of the leader's segments in bytes; 0 if it has deleted none |
//! | heartbeat response | "rejected" | the sender's disk is stalled |
//! | heartbeat response | `index`, `log term` | the sender's applied index, and its state hash there |
//! | heartbeat response, acknowledgement | `reject hint` | 0 if the sender's log can grow; see `peer_disks.rs` |
//! | ReadIndex response | entry data | all zeros if the follower has not asked: a commit notice |
//! | "snapshot" | `index` | first index of the leader's log; the receiver needs an earlier entry |
//!
//! The stream prefixes each message with its length.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft::eraftpb::{Entry as RaftEntry, EntryType, Message, MessageType};
use sequor_protocol::{BrokerId, ClusterId, Incarnation, Timeline, limits::ENTRY_BYTES_MAX};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The oldest and the newest version of the peer protocol that this build supports. Two brokers use the newest version
/// that both support, which allows rolling upgrades.
pub const PEER_VERSIONS: (u16, u16) = (1, 1);
/// Maximum size of a message between brokers, in bytes. Large enough for the entries of one append.
pub const PEER_MESSAGE_BYTES_MAX: usize = 2 * ENTRY_BYTES_MAX + (64 << 10);
/// Maximum size of a [`PeerHello`], in bytes.
pub const PEER_HELLO_BYTES_MAX: usize = 1024;
/// Maximum number of entries in one message.
const ENTRIES_MAX: u32 = 1 << 16;
/// Maximum length of a Raft message's context, in bytes.
const CONTEXT_BYTES_MAX: u32 = 64;
const HEADER_BYTES: usize = 104;
const ENTRY_HEADER_BYTES: usize = 24;
const FLAG_REJECT: u16 = 1;
const FLAG_HAS_READERS: u16 = 2;
const FLAG_HAS_CHECKPOINT: u16 = 4;
const FLAG_LOST_COMMITS: u16 = 8;
const ENTRY_NORMAL: u8 = 1;
const ENTRY_CONF_CHANGE: u8 = 2;

/// The handshake message: the first message that each of two brokers sends on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// The sender's [`PEER_VERSIONS`].
    pub protocol_versions: (u16, u16),
    /// The sender's cluster ID.
    pub cluster: ClusterId,
    /// The timeline of the sender's cluster.
    pub timeline: Timeline,
    /// The id of the sender.
    pub broker: BrokerId,
    /// The incarnation of the sender's data directory.
    pub incarnation: Incarnation,
    /// A random ID that the sender generates at each start. It distinguishes a restarted process from the previous one,
    /// and a copy of a broker from the original.
    pub boot_id: u64,
    /// The newest feature level that the sender supports.
    pub feature_level: u16,
    /// First index of the sender's log.
    pub first_index: u64,
    /// Index, term and chain checksum of the last entry in the sender's log.
    pub last_entry: (u64, u64, u32),
    /// The sender's address according to its own log. `None` until it has applied the entry that adds it.
    pub registered_address: Option<RegisteredAddress>,
}

/// The address of a member in the committed membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredAddress {
    /// The address, as `HOST:PORT`.
    pub address: String,
    /// An index at which the member had this address.
    pub index: u64,
}

impl PeerHello {
    /// Encodes the handshake message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        postcard::to_stdvec(self).expect("writing to memory cannot fail").into()
    }

    /// Decodes a handshake message.
    ///
    /// # Errors
    /// Returns [`PeerDecodeError::Malformed`] if the bytes are not a valid handshake message.
    pub fn decode(bytes: &[u8]) -> Result<Self, PeerDecodeError> {
        postcard::from_bytes(bytes).map_err(|_| PeerDecodeError::Malformed)
    }
}

/// The QUIC stream that carries a peer message. There are two, so that votes and heartbeats never queue behind entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerStreamKind {
    /// Heartbeats and votes.
    Urgent,
    /// Entries and their acknowledgements.
    Bulk,
}

/// A Raft message, with the fields that sequor adds to it.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerMessage {
    /// The Raft message.
    pub raft: Message,
    /// Running checksum of the sender's log before the first entry in the message; 0 except in appends.
    pub prev_log_checksum: u32,
    /// The sender's log time, in milliseconds.
    pub log_time_ms: u64,
    /// Wall-clock time in milliseconds since the Unix epoch. A leader sends the time that the brokers agree on; the
    /// other brokers send their local time.
    pub wall_ms: i64,
    /// The sender's feature level.
    pub feature_level: u16,
    /// The sender's recurring scheduling delay in milliseconds, caused by waiting for a CPU or by long event-loop
    /// iterations.
    pub scheduling_delay_ms: u16,
    /// Whether the sender serves subscriptions or watches, and must therefore learn of each commit promptly.
    pub has_subscribers: bool,
    /// Whether the sender is the leader, and has a checkpoint from which a new member can start.
    pub is_from_leader_with_checkpoint: bool,
    /// Whether the follower has committed entries that the leader lacks. Only heartbeats and their responses set it.
    pub reports_lost_commits: bool,
}

/// An error from decoding a peer's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PeerDecodeError {
    /// The message is truncated or inconsistent.
    #[error("malformed peer message")]
    Malformed,
    /// The checksum of the header is wrong.
    #[error("checksum mismatch in a peer message: expected {expected:#010x}, computed {found:#010x}")]
    BadChecksum {
        /// The checksum in the message.
        expected: u32,
        /// The checksum computed from the received bytes.
        found: u32,
    },
    /// The message kind is unknown to this build, or is not allowed between brokers.
    #[error("peer message kind {0} is not accepted: it is unknown, or not allowed between brokers")]
    UnknownKind(u16),
    /// The message exceeds a limit.
    #[error("a peer message exceeds a size limit")]
    OverLimit,
}

impl PeerMessage {
    /// Returns the stream that carries this message.
    #[must_use]
    pub fn stream_kind(&self) -> PeerStreamKind {
        match self.raft.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgAppendResponse | MessageType::MsgSnapshot => {
                PeerStreamKind::Bulk
            }
            _ => PeerStreamKind::Urgent,
        }
    }

    /// Encodes the message, in chunks. The data of the entries is not copied.
    #[must_use]
    pub fn encode(&self) -> Vec<Bytes> {
        let raft = &self.raft;
        let heads = HEADER_BYTES + raft.context.len() + raft.entries.len() * ENTRY_HEADER_BYTES;
        let mut out = BytesMut::with_capacity(heads);
        out.put_u32_le(0);
        out.put_u16_le(wire_code_of(raft.get_msg_type()));

        let flag = |is_set, flag| if is_set { flag } else { 0 };
        out.put_u16_le(
            flag(raft.reject, FLAG_REJECT)
                | flag(self.has_subscribers, FLAG_HAS_READERS)
                | flag(self.is_from_leader_with_checkpoint, FLAG_HAS_CHECKPOINT)
                | flag(self.reports_lost_commits, FLAG_LOST_COMMITS),
        );
        out.put_u16_le(self.feature_level);
        out.put_u16_le(self.scheduling_delay_ms);
        out.put_u32_le(len_u32(raft.entries.len()));
        for number in [raft.to, raft.from, raft.term, raft.log_term, raft.index] {
            out.put_u64_le(number);
        }

        for number in [raft.commit, raft.commit_term, raft.reject_hint, self.log_time_ms] {
            out.put_u64_le(number);
        }
        out.put_i64_le(self.wall_ms);
        out.put_u32_le(self.prev_log_checksum);
        out.put_u32_le(len_u32(raft.context.len()));
        out.put_slice(&raft.context);

        for entry in &raft.entries {
            out.put_u32_le(len_u32(entry.data.len()));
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
        interleave_headers_and_data(&out.freeze(), HEADER_BYTES + raft.context.len(), &raft.entries)
    }

    /// Decodes a message. Entry data is not copied: it stays a slice of `bytes`.
    ///
    /// # Errors
    /// Returns [`PeerDecodeError::Malformed`] if the message is truncated or inconsistent,
    /// [`PeerDecodeError::OverLimit`] if the number of entries, an entry or the context is too large,
    /// [`PeerDecodeError::BadChecksum`] if the checksum does not match, and [`PeerDecodeError::UnknownKind`] if the
    /// message kind is not accepted.
    pub fn decode(mut bytes: Bytes) -> Result<Self, PeerDecodeError> {
        if bytes.len() < HEADER_BYTES {
            return Err(PeerDecodeError::Malformed);
        }

        let mut crc = crc32fast::Hasher::new();
        crc.update(&bytes[4..HEADER_BYTES]);
        let mut head = bytes.split_to(HEADER_BYTES);
        let expected = head.get_u32_le();
        let kind = head.get_u16_le();
        let flags = head.get_u16_le();
        let feature_level = head.get_u16_le();
        let scheduling_delay_ms = head.get_u16_le();
        let entries = head.get_u32_le();

        // Rust evaluates the fields of a struct expression in source order, which here is the order of the wire format.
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
        let prev_log_checksum = head.get_u32_le();
        let context_bytes = head.get_u32_le();
        if entries > ENTRIES_MAX || context_bytes > CONTEXT_BYTES_MAX {
            return Err(PeerDecodeError::OverLimit);
        }

        let context = take_bytes(&mut bytes, context_bytes as usize)?;
        crc.update(&context);
        raft.context = context;
        for _ in 0..entries {
            raft.entries.push(decode_entry(&mut bytes, &mut crc)?);
        }

        let found = crc.finalize();
        if found != expected {
            return Err(PeerDecodeError::BadChecksum { expected, found });
        }
        if !bytes.is_empty()
            || flags & !(FLAG_REJECT | FLAG_HAS_READERS | FLAG_HAS_CHECKPOINT | FLAG_LOST_COMMITS) != 0
        {
            return Err(PeerDecodeError::Malformed);
        }

        raft.set_msg_type(message_type(kind).ok_or(PeerDecodeError::UnknownKind(kind))?);
        raft.reject = flags & FLAG_REJECT != 0;
        let has_subscribers = flags & FLAG_HAS_READERS != 0;
        Ok(Self {
            raft,
            prev_log_checksum,
            log_time_ms,
            wall_ms,
            feature_level,
            scheduling_delay_ms,
            has_subscribers,
            is_from_leader_with_checkpoint: flags & FLAG_HAS_CHECKPOINT != 0,
            reports_lost_commits: flags & FLAG_LOST_COMMITS != 0,
        })
    }
}

/// Returns the chunks of a message, with each entry's data placed after its header.
fn interleave_headers_and_data(heads: &Bytes, first_header: usize, entries: &[RaftEntry]) -> Vec<Bytes> {
    let mut chunks = Vec::with_capacity(1 + 2 * entries.len());
    chunks.push(heads.slice(..first_header));
    for (at, entry) in entries.iter().enumerate() {
        let header = first_header + at * ENTRY_HEADER_BYTES;
        chunks.push(heads.slice(header..header + ENTRY_HEADER_BYTES));
        chunks.push(entry.data.clone());
    }
    chunks
}

fn decode_entry(bytes: &mut Bytes, crc: &mut crc32fast::Hasher) -> Result<RaftEntry, PeerDecodeError> {
    let mut head = take_bytes(bytes, ENTRY_HEADER_BYTES)?;
    crc.update(&head);
    let length = head.get_u32_le() as usize;
    if length > ENTRY_BYTES_MAX {
        return Err(PeerDecodeError::OverLimit);
    }

    let mut entry = RaftEntry::default();
    entry.set_entry_type(match head.get_u8() {
        ENTRY_NORMAL => EntryType::EntryNormal,
        ENTRY_CONF_CHANGE => EntryType::EntryConfChangeV2,
        _ => return Err(PeerDecodeError::Malformed),
    });
    if head.split_to(3)[..] != [0; 3] {
        return Err(PeerDecodeError::Malformed);
    }

    entry.index = head.get_u64_le();
    entry.term = head.get_u64_le();
    entry.data = take_bytes(bytes, length)?;
    Ok(entry)
}

fn take_bytes(bytes: &mut Bytes, length: usize) -> Result<Bytes, PeerDecodeError> {
    if bytes.len() < length { Err(PeerDecodeError::Malformed) } else { Ok(bytes.split_to(length)) }
}

fn len_u32(length: usize) -> u32 {
    u32::try_from(length).expect("raft's limits keep messages below 4 GiB")
}

/// The wire codes of the message kinds. They are sequor's own, so they stay stable if the `raft` crate renumbers.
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
    // Only `replica/snapshot_catch_up.rs` uses this message kind. It is never passed to Raft.
    (12, MessageType::MsgSnapshot),
];

/// Returns the wire code of a message type, or 0 if the type is not allowed between brokers.
fn wire_code_of(message_type: MessageType) -> u16 {
    KINDS.iter().find(|(_, known)| *known == message_type).map_or(0, |(kind, _)| *kind)
}

fn message_type(kind: u16) -> Option<MessageType> {
    KINDS.iter().find(|(known, _)| *known == kind).map(|(_, message_type)| *message_type)
}

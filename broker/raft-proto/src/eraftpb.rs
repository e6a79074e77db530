//! The Raft message types. Only the accessors that `raft` and the broker call are defined; generated code would have
//! five for each field.

#![allow(missing_docs)] // accessors, and fields that the `raft` crate documents

use std::sync::LazyLock;

use bytes::Bytes;

/// A Raft log entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Entry {
    /// Whether the data is for the state machine or for Raft itself.
    pub entry_type: EntryType,
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// The index of the entry in the log.
    pub index: u64,
    /// The command or membership change to apply.
    pub data: Bytes,
    /// Opaque data that the proposer attached.
    pub context: Bytes,
}

/// The type of an entry's payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EntryType {
    /// A command for the state machine.
    #[default]
    EntryNormal,
    /// A membership change, encoded as a [`ConfChange`].
    EntryConfChange,
    /// A membership change, encoded as a [`ConfChangeV2`].
    EntryConfChangeV2,
}

/// A Raft message between two members, or a local message of one member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Message {
    pub msg_type: MessageType,
    pub to: u64,
    pub from: u64,
    pub term: u64,
    pub log_term: u64,
    pub index: u64,
    pub entries: Vec<Entry>,
    pub commit: u64,
    pub commit_term: u64,
    pub snapshot: Option<Box<Snapshot>>,
    pub request_snapshot: u64,
    pub reject: bool,
    pub reject_hint: u64,
    pub context: Bytes,
    pub deprecated_priority: u64,
    pub priority: i64,
}

/// The type of a [`Message`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum MessageType {
    #[default]
    MsgHup,
    MsgBeat,
    MsgPropose,
    MsgAppend,
    MsgAppendResponse,
    MsgRequestVote,
    MsgRequestVoteResponse,
    MsgSnapshot,
    MsgHeartbeat,
    MsgHeartbeatResponse,
    MsgUnreachable,
    MsgSnapStatus,
    MsgCheckQuorum,
    MsgTransferLeader,
    MsgTimeoutNow,
    MsgReadIndex,
    MsgReadIndexResp,
    MsgRequestPreVote,
    MsgRequestPreVoteResponse,
}

/// A snapshot of the state machine, which replaces the entries up to its index.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshot {
    /// The serialized state machine.
    pub data: Bytes,
    /// The position of the snapshot in the log.
    pub metadata: SnapshotMetadata,
}

/// The log position and membership of a snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SnapshotMetadata {
    /// The membership as of the last included entry.
    pub conf_state: ConfState,
    /// The index of the last entry that the snapshot includes.
    pub index: u64,
    /// The term of the last entry that the snapshot includes.
    pub term: u64,
}

/// The Raft state that a member must persist across restarts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HardState {
    /// The latest term that the member has seen.
    pub term: u64,
    /// The id of the candidate that the member voted for in the current term, or 0.
    pub vote: u64,
    /// The highest index that the member knows to be committed.
    pub commit: u64,
}

/// The cluster membership, by role.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfState {
    /// The voters, a majority of which forms a quorum.
    pub voters: Vec<u64>,
    /// The members that replicate the log but do not vote.
    pub learners: Vec<u64>,
    /// In a joint configuration, the voters of the old configuration. A majority of them must agree too.
    pub voters_outgoing: Vec<u64>,
    /// The voters that become learners when the joint configuration ends.
    pub learners_next: Vec<u64>,
    /// Whether Raft leaves the joint configuration automatically.
    pub auto_leave: bool,
}

/// A change of a single member, in the v1 format.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfChange {
    /// The type of change.
    pub change_type: ConfChangeType,
    /// The id of the affected member.
    pub node_id: u64,
    /// Opaque data that the proposer attached.
    pub context: Bytes,
    /// An id that the proposer chose.
    pub id: u64,
}

/// An atomic change of any number of members.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfChangeV2 {
    /// Whether the change uses joint consensus.
    pub transition: ConfChangeTransition,
    /// The changes of the individual members.
    pub changes: Vec<ConfChangeSingle>,
    /// Opaque data that the proposer attached.
    pub context: Bytes,
}

/// The change of one member within a [`ConfChangeV2`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfChangeSingle {
    /// The type of change.
    pub change_type: ConfChangeType,
    /// The id of the affected member.
    pub node_id: u64,
}

/// The type of a membership change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ConfChangeType {
    /// Makes the member a voter.
    #[default]
    AddNode,
    /// Removes the member.
    RemoveNode,
    /// Makes the member a learner.
    AddLearnerNode,
}

/// Whether a change uses joint consensus, in which majorities of both the old and the new voters must agree (Ongaro and
/// Ousterhout 2014, section 6).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ConfChangeTransition {
    /// Uses joint consensus only if more than one member changes.
    #[default]
    Auto,
    /// Always uses joint consensus, which Raft leaves automatically.
    Implicit,
    /// Always uses joint consensus, which the application must leave explicitly.
    Explicit,
}

impl Message {
    /// Returns the message's snapshot, or an empty snapshot if it has none.
    pub fn get_snapshot(&self) -> &Snapshot {
        static EMPTY: LazyLock<Snapshot> = LazyLock::new(Snapshot::default);
        self.snapshot.as_deref().unwrap_or(&EMPTY)
    }

    pub fn set_snapshot(&mut self, snapshot: Snapshot) {
        self.snapshot = Some(Box::new(snapshot));
    }

    pub fn take_snapshot(&mut self) -> Snapshot {
        self.snapshot.take().map(|snapshot| *snapshot).unwrap_or_default()
    }
}

impl Snapshot {
    /// Returns whether this is the empty snapshot, whose index is 0.
    pub fn is_empty(&self) -> bool {
        self.metadata.index == 0
    }
}

/// Defines one accessor, which copies, borrows, mutably borrows, sets or takes a field.
macro_rules! accessor {
    ($name:ident copies $field:ident: $type:ty) => {
        pub fn $name(&self) -> $type {
            self.$field
        }
    };
    ($name:ident shows $field:ident: $type:ty) => {
        pub fn $name(&self) -> &$type {
            &self.$field
        }
    };
    ($name:ident lends $field:ident: $type:ty) => {
        pub fn $name(&mut self) -> &mut $type {
            &mut self.$field
        }
    };
    ($name:ident sets $field:ident: $type:ty) => {
        pub fn $name(&mut self, value: $type) {
            self.$field = value;
        }
    };
    ($name:ident takes $field:ident: $type:ty) => {
        pub fn $name(&mut self) -> $type {
            std::mem::take(&mut self.$field)
        }
    };
}

macro_rules! accessors {
    ($($message:ident { $($name:ident $does:ident $field:ident: $type:ty,)* })*) => {
        $(impl $message { $(accessor!($name $does $field: $type);)* })*
    };
}

accessors! {
    Entry {
        get_entry_type copies entry_type: EntryType,
        set_entry_type sets entry_type: EntryType,
        get_term copies term: u64,
        get_index copies index: u64,
        get_data shows data: [u8],
        take_data takes data: Bytes,
    }
    Message {
        get_msg_type copies msg_type: MessageType,
        set_msg_type sets msg_type: MessageType,
        get_index copies index: u64,
        set_index sets index: u64,
        set_commit sets commit: u64,
        mut_entries lends entries: Vec<Entry>,
        set_entries sets entries: Vec<Entry>,
        take_entries takes entries: Vec<Entry>,
        take_context takes context: Bytes,
    }
    Snapshot {
        get_metadata shows metadata: SnapshotMetadata,
        mut_metadata lends metadata: SnapshotMetadata,
        take_metadata takes metadata: SnapshotMetadata,
    }
    SnapshotMetadata {
        get_conf_state shows conf_state: ConfState,
        set_conf_state sets conf_state: ConfState,
        take_conf_state takes conf_state: ConfState,
    }
    ConfState {
        get_voters shows voters: [u64],
        set_voters sets voters: Vec<u64>,
        get_learners shows learners: [u64],
        set_learners sets learners: Vec<u64>,
        get_voters_outgoing shows voters_outgoing: [u64],
        set_voters_outgoing sets voters_outgoing: Vec<u64>,
        get_learners_next shows learners_next: [u64],
        set_learners_next sets learners_next: Vec<u64>,
    }
    HardState {
        set_term sets term: u64,
        set_vote sets vote: u64,
        set_commit sets commit: u64,
    }
    ConfChangeV2 {
        set_transition sets transition: ConfChangeTransition,
        set_changes sets changes: Vec<ConfChangeSingle>,
    }
    ConfChangeSingle {
        get_change_type copies change_type: ConfChangeType,
        set_change_type sets change_type: ConfChangeType,
    }
}

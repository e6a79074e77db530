//! Why a broker must stop serving. `docs/operations.md` says what an operator does about each fault.

use sequor_protocol::BrokerId;
use sequor_state::effect::EntryError;
use sequor_state::machine::Mismatch;
use sequor_wal::{Index, ReadError};
use thiserror::Error;

/// Why a core has ended. It never goes on. After [`Halt::Behind`], the broker starts a new one (`io/mod.rs`, `run_on`).
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Halt {
    /// This broker applied an entry and got another result than the leader.
    #[error("entry {index} cannot be applied")]
    Mismatch {
        /// Raft index of the entry.
        index: Index,
        /// The leader's result, and the result of this broker.
        #[source]
        cause: Mismatch,
    },
    /// An entry of the log cannot be decoded.
    #[error("entry {index} cannot be read")]
    Entry {
        /// Raft index of the entry.
        index: Index,
        /// What is wrong with it.
        #[source]
        cause: EntryError,
    },
    /// The log time of an entry is earlier than that of the entry before it.
    #[error(
        "entry {index} carries log time {found} ms after an entry of {before} ms: log time must never fall"
    )]
    TimeFell {
        /// Raft index of the entry.
        index: Index,
        /// Log time before, in milliseconds.
        before: u64,
        /// Log time of the entry, in milliseconds.
        found: u64,
    },
    /// Not a fault: the log of this broker ends before that of its leader begins. It gets a new one, and starts again
    /// with that (`replica/behind.rs`).
    #[error("the log of this broker ends before that of its leader, broker {leader}, begins")]
    Behind {
        /// The leader.
        leader: BrokerId,
    },
    /// The disk does not return the bytes that were written to it.
    #[error("the log cannot be read")]
    Log(#[from] ReadError),
    /// The leader knows that this log was longer: this broker has lost entries that it had acknowledged.
    #[error(
        "this broker has lost entries that it had acknowledged: the leader's commit for it is {commit}, its log ends \
         at {last}; it must not vote again; keep the directory as it is, and let the others go on without it"
    )]
    LostEntries {
        /// The commit index that the leader has sent to this broker.
        commit: Index,
        /// The last index of this log.
        last: Index,
    },
    /// The leader knows that this broker had acknowledged an entry, but this log now has another entry at its index.
    #[error(
        "this broker has lost entries that it had acknowledged: it had the leader's entry {index}, and another one is \
         there now; it must not vote again; keep the directory as it is, and let the others go on without it"
    )]
    OtherAcknowledged {
        /// Raft index of the entry.
        index: Index,
    },
    /// The leader has another entry at an index that is committed here.
    #[error("the leader has another entry at index {index}, which is committed here: compare both logs")]
    OtherCommitted {
        /// Raft index of the entry.
        index: Index,
    },
    /// The leader's log and this one have an entry of the same index and term, but differ at or before it.
    #[error(
        "the log differs from the leader's at or before index {index}: chain {found:#010x} here, {expected:#010x} \
         there"
    )]
    OtherChain {
        /// Index of the entry at which this broker noticed it.
        index: Index,
        /// Checksum of the leader's log.
        expected: u32,
        /// Checksum of this log.
        found: u32,
    },
    /// This broker is no member of the cluster any more.
    #[error(
        "this broker was removed from the cluster, and its data directory is not needed any more; `sequor member add` makes \
         a new broker"
    )]
    Removed,
}

impl Halt {
    /// True if this broker must never run again: it has lost entries that it had acknowledged, or was removed.
    #[must_use]
    pub fn bars(&self) -> bool {
        matches!(self, Self::LostEntries { .. } | Self::OtherAcknowledged { .. } | Self::Removed)
    }
}

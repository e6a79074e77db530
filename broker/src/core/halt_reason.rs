//! The reasons why a broker must stop serving. `docs/failures.md` explains how to handle each.

use sequor_protocol::BrokerId;
use sequor_state::{entry_effects::EntryDecodeError, state_machine::DivergenceError};
use sequor_wal::{Index, ReadError};
use thiserror::Error;

/// The reason why a core has halted. A halted core never resumes. If the peers can supply what is missing, the
/// broker repairs itself and creates a new core (`run_on_host` in `io/mod.rs`).
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum HaltReason {
    /// Applying an entry gave a different result on this broker than on the leader.
    #[error("log entry {index} cannot be applied")]
    Mismatch {
        /// Raft index of the entry.
        index: Index,
        /// The leader's result and this broker's result.
        #[source]
        cause: DivergenceError,
    },
    /// A log entry cannot be decoded.
    #[error("log entry {index} cannot be read")]
    UndecodableEntry {
        /// Raft index of the entry.
        index: Index,
        /// The decoding error.
        #[source]
        cause: EntryDecodeError,
    },
    /// An entry has an earlier log time than the preceding entry.
    #[error(
        "entry {index} has log time {found} ms after an entry with {before} ms: log time must never decrease"
    )]
    LogTimeDecreased {
        /// Raft index of the entry.
        index: Index,
        /// Log time of the preceding entry, in milliseconds.
        before: u64,
        /// Log time of the entry, in milliseconds.
        found: u64,
    },
    /// Not a fault: this broker is new, its log ends before the leader's log starts, or its full disk cannot store the
    /// leader's trim. The broker installs a snapshot and restarts its core (`replica/snapshot_catch_up.rs`).
    #[error("this broker cannot catch up from the log of its leader, broker {leader}")]
    NeedsSnapshot {
        /// The leader.
        leader: BrokerId,
    },
    /// The log cannot be read, or the disk returned corrupt data.
    #[error("the log cannot be read")]
    Log(#[from] ReadError),
    /// This broker has lost entries that it acknowledged: the commit index that the leader sent is beyond the end of
    /// its log.
    #[error(
        "this broker has lost entries that it had acknowledged: the leader's commit index for it is {commit}, but \
         its log ends at {last}"
    )]
    LostEntries {
        /// The commit index that the leader has sent to this broker.
        commit: Index,
        /// The last index of this broker's log.
        last: Index,
    },
    /// This broker acknowledged the leader's entry, but its log now has a different entry at that index.
    #[error(
        "this broker has lost entries that it had acknowledged: its entry {index} now differs from the leader's"
    )]
    AcknowledgedEntryDiffers {
        /// Raft index of the entry.
        index: Index,
    },
    /// This broker was removed from the cluster.
    #[error(
        "this broker was removed from the cluster, and its data directory is no longer needed unless it is \
         quarantined; `sequor member add` creates a new broker"
    )]
    Removed,
}

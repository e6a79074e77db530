//! Implements `raft::Storage` on top of [`wal::Log`](sequor_wal::Log).
//!
//! No data is copied: the log, the Raft entries and the messages to peers share the same `Bytes`.
//!
//! The entries that a lagging follower needs may be only on the leader's disk, and the core must not block on reading
//! them. So the storage reports them as temporarily unavailable. Another thread reads them (`disk_reads.rs`), and then
//! Raft requests them again.
//!
//! The storage trait cannot report corrupt data, because Raft panics on most errors. So the storage keeps the error of
//! a failed read and returns no entries. The core checks for that error before it sends anything, and halts.

use std::{cell::RefCell, collections::BTreeSet};

use bytes::Bytes;
use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry as RaftEntry, EntryType, HardState, Snapshot},
};
use sequor_wal::{Entry, EntryKind, Index, Log, PrefetchTask, ReadBlockingPolicy, ReadError, Term};

/// The Raft storage: the log, and the cluster configuration at startup.
#[derive(Debug)]
pub(super) struct LogStorage {
    /// The log.
    pub log: Log,
    conf: ConfState,
    commit: Index,
    failure: RefCell<Option<ReadError>>,
    /// Entries that Raft wants to send to followers, but that another thread must first read from disk.
    pending_fetches: RefCell<Vec<EntryFetchRequest>>,
    /// The first index of each fetch that is pending or in flight.
    awaited_indexes: RefCell<BTreeSet<Index>>,
    /// The first index of the disk read that just completed. If the OS has already evicted that entry from the page
    /// cache, the core blocks on the disk.
    fetched_index: Option<Index>,
}

/// A request to read the entries starting at `first_index` from disk, so that Raft can send them.
#[derive(Debug)]
pub(in crate::core) struct EntryFetchRequest {
    pub(super) first_index: Index,
    pub(super) context: GetEntriesContext,
}

/// Number of entries to read ahead for one message to a follower. The OS adds its own read-ahead.
const READ_AHEAD_ENTRIES: Index = 16;

impl LogStorage {
    /// Creates the storage for a recovered log. `commit` is the last index known to be committed. `conf` is the
    /// configuration after the last applied entry.
    pub(super) fn new(log: Log, conf: ConfState, commit: Index) -> Self {
        let commit = commit.min(log.last_index());
        let commit = commit.max(inferred_commit(&log, commit));
        let (failure, wanted, awaited) = (RefCell::default(), RefCell::default(), RefCell::default());
        Self {
            log,
            conf,
            commit,
            failure,
            pending_fetches: wanted,
            awaited_indexes: awaited,
            fetched_index: None,
        }
    }

    /// Takes the next pending fetch request, and returns it with the disk reads that it needs.
    pub(super) fn take_fetch_request(&mut self) -> Option<(EntryFetchRequest, Vec<PrefetchTask>)> {
        let request = self.pending_fetches.get_mut().pop()?;
        let before = request.first_index.saturating_sub(1).max(self.log.first_index());
        let last = self.log.last_index().min(request.first_index + READ_AHEAD_ENTRIES);
        Some((request, (before..=last).filter_map(|index| required_fetch(&self.log, index)).collect()))
    }

    /// Records that the entries starting at `from` were just read into memory. Replaces the value of the previous call.
    pub(super) fn set_fetched(&mut self, from: Option<Index>) {
        from.map(|from| self.awaited_indexes.get_mut().remove(&from));
        self.fetched_index = from;
    }

    /// Takes the error of the first failed read, if any. The broker must then stop.
    pub(super) fn take_failure(&mut self) -> Option<ReadError> {
        self.failure.get_mut().take()
    }

    fn fail(&self, error: ReadError) {
        self.failure.borrow_mut().get_or_insert(error);
    }
}

impl Storage for LogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let vote = self.log.vote();
        let mut hard_state = HardState::default();
        hard_state.set_term(vote.term.max(self.log.last().term));
        hard_state.set_vote(if vote.term == hard_state.term { vote.voted_for } else { 0 });
        hard_state.set_commit(self.commit);
        Ok(RaftState { hard_state, conf_state: self.conf.clone() })
    }

    fn entries(
        &self,
        low: Index,
        high: Index,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<RaftEntry>> {
        if context.can_async() && self.fetched_index != Some(low) && required_fetch(&self.log, low).is_some()
        {
            if self.awaited_indexes.borrow_mut().insert(low) {
                self.pending_fetches.borrow_mut().push(EntryFetchRequest { first_index: low, context });
            }
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        match self.log.entries(low, high, bytes_max.into().unwrap_or(u64::MAX)) {
            Ok(entries) => Ok(entries.into_iter().map(to_raft).collect()),
            Err(error) => {
                // Raft would panic on an error, so record the error and return no entries. The core halts before it
                // sends any resulting message.
                self.fail(error);
                Ok(Vec::new())
            }
        }
    }

    fn term(&self, index: Index) -> raft::Result<Term> {
        self.log.term(index).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<Index> {
        Ok(self.log.first_index())
    }

    fn last_index(&self) -> raft::Result<Index> {
        Ok(self.log.last_index())
    }

    fn snapshot(&self, _request_index: Index, _to: u64) -> raft::Result<Snapshot> {
        // `snapshot_catch_up.rs` handles the followers that need a snapshot.
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

/// Returns the disk read needed before this entry can be read without blocking, or `None` if the entry is in memory.
pub(in crate::core) fn required_fetch(log: &Log, index: Index) -> Option<PrefetchTask> {
    let probe = log.read_range(index, 0..usize::MAX, ReadBlockingPolicy::Never);
    matches!(probe, Err(ReadError::NotInMemory { .. })).then(|| log.prefetch_task(index, 0..usize::MAX))
}

/// Returns the highest index that must be committed: `commit`, or a later membership change that is followed by another
/// one in the log. A leader starts a membership change only after it has applied the previous one.
///
/// A broker may have learned that a change is committed and then lost that knowledge in a crash. Without this
/// inference, former voters could elect it while the new voters elect a second leader.
fn inferred_commit(log: &Log, commit: Index) -> Index {
    let uncommitted = log.entries(commit + 1, log.last_index() + 1, u64::MAX).unwrap_or_default();
    let changes = uncommitted.iter().rev().filter(|entry| entry.kind == EntryKind::ConfChange);
    changes.map(|entry| entry.index).nth(1).unwrap_or(commit)
}

/// Converts a log entry to a Raft entry.
pub(super) fn to_raft(entry: Entry) -> RaftEntry {
    let mut out =
        RaftEntry { index: entry.index, term: entry.term, data: entry.data, ..RaftEntry::default() };
    out.set_entry_type(match entry.kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChangeV2,
    });
    out
}

/// Converts a Raft entry to a log entry.
pub(in crate::core) fn from_raft(entry: &RaftEntry) -> Entry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => EntryKind::Normal,
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => EntryKind::ConfChange,
    };
    Entry { index: entry.index, term: entry.term, kind, data: Bytes::clone(&entry.data) }
}

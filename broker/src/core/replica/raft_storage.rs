//! Implements `raft::Storage` on top of [`wal::Log`](sequor_wal::Log).
//!
//! No data is copied: the log, the Raft entries and the messages to peers share the same `Bytes`.
//!
//! The entries that a lagging follower needs may be only on the leader's disk, and the core must not block on reading
//! them. So the storage reports them as temporarily unavailable. Another thread reads them (`disk_reads.rs`), and then
//! Raft requests them again. Committed entries wait for the disk in the same way before they are applied.
//!
//! The storage trait cannot report corrupt data, because Raft panics on most errors. So the storage keeps the error of
//! a failed read and returns no entries. The core checks for that error before it sends anything, and halts.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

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
    commit_index: Index,
    first_read_error: RefCell<Option<ReadError>>,
    /// Entries that Raft needs, but that another thread must first read from disk.
    pending_fetches: RefCell<Vec<EntryFetchRequest>>,
    /// The first index of each fetch that is pending or in flight.
    pending_fetch_start_indexes: RefCell<BTreeSet<Index>>,
    /// The first index of the last completed fetch, until it is used. If the OS has already evicted that entry from the
    /// page cache, the core blocks on the disk.
    last_fetch_start_index: Cell<Option<Index>>,
}

/// A request to read the entries starting at `first_index` from disk, and the entry before them.
#[derive(Debug)]
pub(in crate::core) struct EntryFetchRequest {
    pub(super) first_index: Index,
    pub(super) context: GetEntriesContext,
}

/// Number of bytes that a sequential reader loads beyond the entry that it needs.
pub(in crate::core) const SCAN_READ_AHEAD_BYTES: u64 = 1 << 20;

/// Maximum size in bytes of the unapplied entries that Raft may read before an election. A leader can commit about
/// this much at once, so a lower limit would also affect followers that are not lagging.
pub(super) const ELECTION_SCAN_BYTES_MAX: u64 = 64 << 20;

impl LogStorage {
    /// Creates the storage for a recovered log. `commit_index` is the last index known to be committed. `conf` is the
    /// configuration after the last applied entry.
    pub(super) fn new(log: Log, conf: ConfState, commit_index: Index) -> Self {
        let commit_index = commit_index.min(log.last_index());
        let commit_index = commit_index.max(inferred_commit_index(&log, commit_index));
        let first_read_error = RefCell::default();
        let wanted = RefCell::default();
        let awaited = RefCell::default();
        Self {
            log,
            conf,
            commit_index,
            first_read_error,
            pending_fetches: wanted,
            pending_fetch_start_indexes: awaited,
            last_fetch_start_index: Cell::new(None),
        }
    }

    /// Takes the next pending fetch request, and returns it with the disk reads that it needs.
    pub(super) fn take_entry_fetch_request(&mut self) -> Option<(EntryFetchRequest, Vec<PrefetchTask>)> {
        let request = self.pending_fetches.get_mut().pop()?;
        let missing =
            (request.first_index - 1..=request.first_index).filter(|index| !self.log.is_in_memory(*index));
        Some((request, missing.map(|index| prefetch_for_scan(&self.log, index)).collect()))
    }

    /// Records that the entries starting at `from` were just read into memory.
    pub(super) fn mark_fetched(&mut self, from: Index) {
        self.pending_fetch_start_indexes.get_mut().remove(&from);
        self.last_fetch_start_index.set(Some(from));
    }

    /// Returns whether the entries starting at `from` are being read from disk.
    pub(super) fn is_fetching(&self, from: Index) -> bool {
        self.pending_fetch_start_indexes.borrow().contains(&from)
    }

    /// Returns whether the core may now read the chained checksum before the entry `next`, which an append carries. If
    /// not, requests a disk read.
    pub(super) fn poll_prev_checksum_ready(&self, next: Index) -> bool {
        let is_ready = self.take_completed_fetch(next) || self.log.is_entry_id_in_memory(next - 1);
        if !is_ready {
            self.request_fetch(next, GetEntriesContext::empty(true));
        }
        is_ready
    }

    fn take_completed_fetch(&self, from: Index) -> bool {
        self.last_fetch_start_index.get() == Some(from) && self.last_fetch_start_index.take().is_some()
    }

    fn request_fetch(&self, first_index: Index, context: GetEntriesContext) {
        if self.pending_fetch_start_indexes.borrow_mut().insert(first_index) {
            self.pending_fetches.borrow_mut().push(EntryFetchRequest { first_index, context });
        }
    }

    /// Reads those entries at the start of `low..high` that are in memory. Returns `None` if there is none. An append
    /// also needs the entry before them.
    fn in_memory_entries(
        &self,
        low: Index,
        high: Index,
        bytes_max: u64,
        is_append: bool,
    ) -> Result<Option<Vec<Entry>>, ReadError> {
        let was_fetched = self.take_completed_fetch(low);
        if is_append && !was_fetched && !self.log.is_entry_id_in_memory(low - 1) {
            return Ok(None);
        }

        match self.log.entries_with_policy(low..high, bytes_max, ReadBlockingPolicy::Never) {
            Err(ReadError::NotInMemory { .. }) if was_fetched => {
                self.log.entries(low, high, bytes_max).map(Some)
            }
            Err(ReadError::NotInMemory { .. }) => Ok(None),
            entries => entries.map(Some),
        }
    }

    /// Reads the committed, unapplied entries in which Raft searches for membership changes before an election. The
    /// `raft` crate requests them without a size limit (raft-rs #530), and uses only their types.
    ///
    /// The entries beyond [`ELECTION_SCAN_BYTES_MAX`] may contain a membership change, so the result reports one. Raft
    /// then does not campaign until the broker has applied more entries.
    fn entries_for_conf_change_scan(&self, low: Index, high: Index) -> Result<Vec<Entry>, ReadError> {
        let mut entries = self.log.entries(low, high, ELECTION_SCAN_BYTES_MAX)?;
        if let Some(last) = entries.last_mut().filter(|last| last.index + 1 < high) {
            last.kind = EntryKind::ConfChange;
        }
        Ok(entries)
    }

    /// Takes the error of the first failed read, if any. The broker must then stop.
    pub(super) fn take_read_error(&mut self) -> Option<ReadError> {
        self.first_read_error.get_mut().take()
    }

    fn record_read_error(&self, error: ReadError) {
        self.first_read_error.borrow_mut().get_or_insert(error);
    }
}

impl Storage for LogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let vote = self.log.vote();
        let mut hard_state = HardState::default();
        hard_state.set_term(vote.term.max(self.log.last_entry_id().term));
        hard_state.set_vote(if vote.term == hard_state.term { vote.voted_for } else { 0 });
        hard_state.set_commit(self.commit_index);
        Ok(RaftState { hard_state, conf_state: self.conf.clone() })
    }

    fn entries(
        &self,
        low: Index,
        high: Index,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<RaftEntry>> {
        let entries = match bytes_max.into() {
            Some(bytes_max) => self.in_memory_entries(low, high, bytes_max, context.can_async()),
            None => self.entries_for_conf_change_scan(low, high).map(Some),
        };
        match entries {
            Ok(Some(entries)) => Ok(entries.into_iter().map(to_raft_entry).collect()),
            Ok(None) if context.can_async() => {
                self.request_fetch(low, context);
                Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable))
            }
            // Raft accepts no error for committed entries, but it requests them again for the next `Ready`.
            Ok(None) => {
                self.request_fetch(low, GetEntriesContext::empty(true));
                Ok(Vec::new())
            }
            Err(error) => {
                // Raft would panic on an error, so record the error and return no entries. The core halts before it
                // sends any resulting message.
                self.record_read_error(error);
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

/// Returns the disk read for a sequential reader whose next entry, at `index`, is not in memory.
pub(in crate::core) fn prefetch_for_scan(log: &Log, index: Index) -> PrefetchTask {
    log.prefetch_task(index, 0..usize::MAX).with_read_ahead(SCAN_READ_AHEAD_BYTES)
}

/// Returns the highest index that must be committed: `commit`, or a later membership change that is followed by another
/// one in the log. A leader starts a membership change only after it has applied the previous one.
///
/// A broker may have learned that a change is committed and then lost that knowledge in a crash. Without this
/// inference, former voters could elect it while the new voters elect a second leader.
fn inferred_commit_index(log: &Log, commit: Index) -> Index {
    let uncommitted = log.entries(commit + 1, log.last_index() + 1, u64::MAX).unwrap_or_default();
    let changes = uncommitted.iter().rev().filter(|entry| entry.kind == EntryKind::ConfChange);
    changes.map(|entry| entry.index).nth(1).unwrap_or(commit)
}

/// Converts a log entry to a Raft entry.
pub(super) fn to_raft_entry(entry: Entry) -> RaftEntry {
    let mut out =
        RaftEntry { index: entry.index, term: entry.term, data: entry.data, ..RaftEntry::default() };
    out.set_entry_type(match entry.kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChangeV2,
    });
    out
}

/// Converts a Raft entry to a log entry.
pub(in crate::core) fn from_raft_entry(entry: &RaftEntry) -> Entry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => EntryKind::Normal,
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => EntryKind::ConfChange,
    };
    Entry { index: entry.index, term: entry.term, kind, data: Bytes::clone(&entry.data) }
}

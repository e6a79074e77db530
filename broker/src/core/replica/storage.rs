//! The log, in the form that raft expects: `raft::Storage` over [`wal::Log`](sequor_wal::Log).
//!
//! No data is copied: the log, the entries of raft and the messages to peers share the same `Bytes`.
//!
//! The log of a follower that was away for long may lie only on the leader's disk, and the core does not wait for that.
//! So raft hears that these entries come later. Another thread reads them (`cold.rs`), and then raft asks again.
//!
//! Raft's storage trait cannot report that a disk returns damaged data: raft panics on most errors. So the storage
//! keeps the error of a failed read, and tells raft that there are no entries. The core looks for that error before
//! it sends anything, and halts.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry as RaftEntry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use sequor_wal::{Entry, Fetch, Index, Kind, Log, ReadError, Term, Wait};

/// The log, and the configuration of the cluster at the start.
#[derive(Debug)]
pub(super) struct LogStorage {
    /// The log.
    pub log: Log,
    conf: ConfState,
    commit: Index,
    failure: RefCell<Option<ReadError>>,
    /// What raft wants to send to followers. Another thread has to read it from the disk first.
    wanted: RefCell<Vec<Wanted>>,
    /// The first entries of what is being read.
    awaited: RefCell<BTreeSet<Index>>,
    /// The first entry of what was just read. If the system has dropped it again, the core waits for the disk.
    fetched: Option<Index>,
}

/// Entries that raft wants to send, from `from` on.
#[derive(Debug)]
pub(in crate::core) struct Wanted {
    pub(super) from: Index,
    pub(super) context: GetEntriesContext,
}

/// Entries that are read ahead for one message to a follower. The system reads some further ones by itself. Count.
const READ_AHEAD: Index = 16;

impl LogStorage {
    /// Storage over a recovered log. Everything up to `commit` was already known to be committed. `conf` is the
    /// configuration after the last applied entry.
    pub(super) fn new(log: Log, conf: ConfState, commit: Index) -> Self {
        let commit = commit.min(log.last_index());
        let commit = commit.max(surely_committed(&log, commit));
        let (failure, wanted, awaited) = (RefCell::default(), RefCell::default(), RefCell::default());
        Self { log, conf, commit, failure, wanted, awaited, fetched: None }
    }

    /// What raft wants to send next from the disk, and what to read for it.
    pub(super) fn take_wanted(&mut self) -> Option<(Wanted, Vec<Fetch>)> {
        let wanted = self.wanted.get_mut().pop()?;
        let before = wanted.from.saturating_sub(1).max(self.log.first_index());
        let last = self.log.last_index().min(wanted.from + READ_AHEAD);
        Some((wanted, (before..=last).filter_map(|index| lacks(&self.log, index)).collect()))
    }

    /// Notes that the entries from this one on are in memory now, until the next call.
    pub(super) fn set_fetched(&mut self, from: Option<Index>) {
        from.map(|from| self.awaited.get_mut().remove(&from));
        self.fetched = from;
    }

    /// The error of the first read that failed, if one did. The broker must stop.
    pub(super) fn failure(&mut self) -> Option<ReadError> {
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
        if context.can_async() && self.fetched != Some(low) && lacks(&self.log, low).is_some() {
            if self.awaited.borrow_mut().insert(low) {
                self.wanted.borrow_mut().push(Wanted { from: low, context });
            }
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        match self.log.entries(low, high, bytes_max.into().unwrap_or(u64::MAX)) {
            Ok(entries) => Ok(entries.into_iter().map(to_raft).collect()),
            Err(error) => {
                // Raft would panic on an error, so it gets no entries. The core halts before it sends anything that
                // results from that.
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
        // `behind.rs` looks after the followers that would need one.
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

/// What to fetch before this entry of a log can be read without blocking. `None` if it is in memory.
pub(in crate::core) fn lacks(log: &Log, index: Index) -> Option<Fetch> {
    let looked_at = log.part(index, 0..usize::MAX, Wait::Never);
    matches!(looked_at, Err(ReadError::NotInMemory { .. })).then(|| log.fetch(index, 0..usize::MAX))
}

/// The last entry behind `commit` that must be committed, too, because the log holds a later change of the members: a
/// leader begins a change only when it has applied the one before.
///
/// A broker may have learned that a change is committed, and have forgotten it in a crash. Without this, it could be
/// elected by voters who are none any more, beside a leader whom the new ones have elected.
fn surely_committed(log: &Log, commit: Index) -> Index {
    let behind = log.entries(commit + 1, log.last_index() + 1, u64::MAX).unwrap_or_default();
    let changes = behind.iter().rev().filter(|entry| entry.kind == Kind::ConfChange);
    changes.map(|entry| entry.index).nth(1).unwrap_or(commit)
}

/// Turns an entry of the log into one of raft.
pub(super) fn to_raft(entry: Entry) -> RaftEntry {
    let mut out =
        RaftEntry { index: entry.index, term: entry.term, data: entry.data, ..RaftEntry::default() };
    out.set_entry_type(match entry.kind {
        Kind::Normal => EntryType::EntryNormal,
        Kind::ConfChange => EntryType::EntryConfChangeV2,
    });
    out
}

/// Turns an entry of raft into one of the log.
pub(in crate::core) fn from_raft(entry: &RaftEntry) -> Entry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => Kind::Normal,
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => Kind::ConfChange,
    };
    Entry { index: entry.index, term: entry.term, kind, data: Bytes::clone(&entry.data) }
}

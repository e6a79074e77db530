//! The test harness: a log on an in-memory disk, driven the way a broker drives it.

use std::sync::Arc;

use bytes::Bytes;
use sequor_wal::{
    BrokerIdentity, Disk, Entry, EntryId, EntryKind, Index, Log, LogSettings, OpenError, RecoveredLog,
    RecoveredVote, SyncError, Term, Vote, WriteTask, disk::memory::MemoryDisk, open,
};

pub(crate) const CLUSTER: [u8; 16] = *b"cluster-of-three";
pub(crate) const INCARNATION: [u8; 16] = *b"first-incarnated";

pub(crate) fn identity() -> BrokerIdentity {
    BrokerIdentity { cluster_id: CLUSTER, timeline_id: [3; 16], broker_id: 1, incarnation: Some(INCARNATION) }
}

/// Returns settings with segments so small that a few entries fill one.
pub(crate) fn small_settings() -> LogSettings {
    LogSettings { segment_bytes: 4096, block_bytes_max: 1500, alignment: 512, spare_segment_count: 2 }
}

pub(crate) fn entry(index: Index, term: Term, data: impl Into<Bytes>) -> Entry {
    Entry { index, term, kind: EntryKind::Normal, data: data.into() }
}

/// Computes the position and chained checksum of each entry, independently of the log.
pub(crate) fn entry_ids(entries: &[Entry]) -> Vec<EntryId> {
    let mut last = EntryId::before_first_entry(&CLUSTER);
    entries
        .iter()
        .map(|entry| {
            last = last.successor(entry);
            last
        })
        .collect()
}

pub(crate) fn all_entries(log: &Log) -> Vec<Entry> {
    log.entries(1, log.last_index() + 1, u64::MAX).unwrap()
}

pub(crate) fn known_vote(state: &RecoveredVote) -> Vote {
    match state {
        RecoveredVote::Known(vote) => *vote,
        RecoveredVote::Corrupt(corruption) => panic!("{corruption}"),
    }
}

pub(crate) struct Harness {
    pub(crate) disk: MemoryDisk,
    pub(crate) settings: LogSettings,
    pub(crate) log: Log,
    pub(crate) commit_index: Index,
}

impl Harness {
    /// Rewrites a segment's header with a newer format version and a matching checksum.
    pub(crate) fn set_segment_format(&self, name: &str, format: u8) {
        self.disk.overwrite_durably(name, 4, &[format]);
        let header = self.disk.file_content(name).unwrap();
        self.disk.overwrite_durably(name, 64, &crc32fast::hash(&header[..64]).to_le_bytes());
    }

    pub(crate) fn new() -> Self {
        Self::open(MemoryDisk::new(), small_settings()).unwrap()
    }

    pub(crate) fn open(disk: MemoryDisk, settings: LogSettings) -> Result<Self, OpenError> {
        let opened = open(Arc::new(disk.clone()), &identity(), settings.clone())?;
        Ok(Self { settings, ..Self::from_recovered(disk, opened) })
    }

    /// Wraps a recovered log with small segments.
    pub(crate) fn from_recovered(
        disk: MemoryDisk,
        RecoveredLog { log, commit_index, .. }: RecoveredLog,
    ) -> Self {
        Self { disk, settings: small_settings(), log, commit_index }
    }

    /// Simulates a process kill, and reopens the log.
    pub(crate) fn restart(self) -> Result<Self, OpenError> {
        self.disk.simulate_process_kill();
        Self::open(self.disk, self.settings)
    }

    /// Simulates a process kill, and returns the error from reopening the log. Panics if the log opens.
    pub(crate) fn restart_err(self) -> OpenError {
        self.disk.simulate_process_kill();
        match Self::open(self.disk, self.settings) {
            Ok(_) => panic!("this log must not open"),
            Err(error) => error,
        }
    }

    /// Advances the vote to `term`, as Raft does before it appends an entry of that term.
    pub(crate) fn advance_term(&mut self, term: Term) {
        if self.log.vote().term < term {
            self.log.set_vote(Vote { term, voted_for: 0 });
        }
    }

    /// Runs all pending preallocation tasks.
    pub(crate) fn preallocate_spares(&mut self) -> Result<(), SyncError> {
        while let Some(task) = self.log.poll_preallocate() {
            self.log.handle_preallocated(task.run()?);
        }
        Ok(())
    }

    /// Writes and syncs everything that is staged.
    pub(crate) fn flush(&mut self) -> Result<(), SyncError> {
        self.preallocate_spares()?;
        while let Some(task) = self.log.poll_write() {
            self.log.handle_synced(task.run()?);
            self.preallocate_spares()?;
        }
        Ok(())
    }

    /// Like [`Self::append_synced`], but without preallocating spare segments.
    pub(crate) fn append_synced_without_spares(&mut self, term: Term, data: impl Into<Bytes>) {
        self.advance_term(term);
        self.log.append(vec![entry(self.log.last_index() + 1, term, data)]).unwrap();
        while let Some(task) = self.log.poll_write() {
            self.log.handle_synced(task.run().unwrap());
        }
    }

    /// Appends one entry in its own block, and syncs it.
    pub(crate) fn append_synced(&mut self, term: Term, data: impl Into<Bytes>) -> Index {
        let index = self.log.last_index() + 1;
        self.advance_term(term);
        self.log.append(vec![entry(index, term, data)]).unwrap();
        self.flush().unwrap();
        index
    }

    pub(crate) fn write_sync_marker(&mut self) {
        self.log.request_sync_marker();
        self.flush().unwrap();
    }

    pub(crate) fn record_durable_end(&mut self) {
        self.log.poll_durable_end().unwrap().run().unwrap();
        self.log.handle_durable_end_recorded();
    }

    /// Writes the next task without syncing it, and returns the task.
    pub(crate) fn write_without_sync(&mut self) -> WriteTask {
        let task = self.log.poll_write().unwrap();
        task.write().unwrap();
        task
    }

    pub(crate) fn segment_names(&self) -> Vec<String> {
        self.disk.list().unwrap().into_iter().filter(|name| name.starts_with("segment-")).collect()
    }

    pub(crate) fn file_content(&self, name: &str) -> Vec<u8> {
        self.disk.file_content(name).unwrap()
    }
}

/// The name of the segment file with this id.
pub(crate) fn segment_file_name(id: u64) -> String {
    format!("segment-{id:020}")
}

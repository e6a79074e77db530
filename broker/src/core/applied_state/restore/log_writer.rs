//! Writes one log and its checkpoint to the data directories of a restored cluster.
//!
//! The log never starts at entry 1. A new broker could otherwise apply it from the beginning, and would arrive at the
//! state of the old cluster.

use std::sync::Arc;

use sequor_protocol::ClusterId;
use sequor_wal::{
    BrokerIdentity, Disk, Entry, EntryId, Index, IoPriority, Log, LogSettings, Vote, open_trimmed,
};

use super::RestoreFailure;
use crate::core::{CoreStartupState, applied_state::snapshot::incarnation};

/// Total size of the log entries that are written at once, in bytes.
const CHUNK_BYTES: usize = 4 << 20;

/// An empty data directory. The caller writes its identity after the restore, so that no broker serves partial data.
#[derive(Clone, Debug)]
pub struct RestoreTarget {
    /// The directory.
    pub disk: Arc<dyn Disk>,
    /// The identity of the broker. It needs an incarnation, because log blocks are tied to one.
    pub identity: BrokerIdentity,
    /// The size of a segment in bytes.
    pub segment_bytes: u64,
}

impl RestoreTarget {
    fn create_log(&self, prev_entry: EntryId) -> Result<Log, RestoreFailure> {
        Vote { term: prev_entry.term, voted_for: 0 }
            .create_vote_file(&*self.disk, incarnation(&self.identity))?;
        let settings = LogSettings {
            segment_bytes: self.segment_bytes,
            alignment: self.disk.sector_bytes(),
            spare_segment_count: 1,
            ..LogSettings::default()
        };
        Ok(open_trimmed(prev_entry, Arc::clone(&self.disk), &self.identity, settings, |_, _| {})?.log)
    }
}

/// Appends the same entries to the log of each target.
#[derive(Debug)]
pub struct LogWriter<'a> {
    targets: &'a [RestoreTarget],
    /// Empty until the first entry to write.
    logs: Vec<Log>,
    /// The logs omit the entries before this index.
    first_index: Index,
    last_entry: EntryId,
    unwritten: Vec<Entry>,
    unwritten_bytes: usize,
}

impl<'a> LogWriter<'a> {
    /// Creates a writer of the entries after `prev_entry`.
    #[must_use]
    pub fn new(prev_entry: EntryId, targets: &'a [RestoreTarget]) -> Self {
        Self {
            targets,
            logs: Vec::new(),
            first_index: 0,
            last_entry: prev_entry,
            unwritten: Vec::new(),
            unwritten_bytes: 0,
        }
    }

    pub(super) fn omitting_before(self, first_index: Index) -> Self {
        Self { first_index, ..self }
    }

    pub(super) fn last_entry(&self) -> EntryId {
        self.last_entry
    }

    /// Appends the next entry. Omits entry 1, which is the empty entry of a cluster's first leader.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreFailure::LogMismatch`] if entry 1 has data, [`RestoreFailure::Full`] if a disk is full, and
    /// another variant if a disk fails.
    pub fn append(&mut self, entry: Entry) -> Result<(), RestoreFailure> {
        let prev_entry = self.last_entry;
        self.last_entry = prev_entry.successor(&entry);
        if entry.index == 1 {
            return if entry.data.is_empty() { Ok(()) } else { Err(RestoreFailure::LogMismatch) };
        }
        if entry.index < self.first_index {
            return Ok(());
        }
        if self.logs.is_empty() {
            self.logs =
                self.targets.iter().map(|target| target.create_log(prev_entry)).collect::<Result<_, _>>()?;
        }

        self.unwritten_bytes += entry.encoded_bytes();
        self.unwritten.push(entry);
        if self.unwritten_bytes >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), RestoreFailure> {
        for log in &mut self.logs {
            // The persisted Raft term must not be lower than the term of the log's last entry.
            log.set_vote(Vote { term: self.last_entry.term, voted_for: 0 });
            log.append(self.unwritten.clone())?;
            log.set_commit_index(log.last_index());
            if !log.flush()? {
                return Err(RestoreFailure::Full { brokers: self.targets.len() });
            }
        }
        self.unwritten.clear();
        self.unwritten_bytes = 0;
        Ok(())
    }

    /// Syncs the logs, and writes the cluster's initial configuration and `state` as checkpoints.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreFailure::LogMismatch`] unless `state` is the one after the last entry, and needs no omitted
    /// entry. Otherwise fails like [`LogWriter::append`].
    pub fn finish(mut self, state: &CoreStartupState) -> Result<(), RestoreFailure> {
        if state.last_entry() != self.last_entry
            || self.logs.len() != self.targets.len()
            || state.compute_log_pins().first_needed_index() < self.first_index
        {
            return Err(RestoreFailure::LogMismatch);
        }
        self.flush()?;
        self.logs.iter_mut().for_each(Log::request_sync_marker);
        self.flush()?;

        for (RestoreTarget { disk, identity, .. }, log) in self.targets.iter().zip(&self.logs) {
            let initial = state.state().initial_config().to_checkpoint(ClusterId(identity.cluster_id));
            initial.save(&**disk, &IoPriority::high())?;
            let segment_table = Some(log.segment_table(state.last_index()));
            CoreStartupState { segment_table, ..state.clone() }
                .write_verified_checkpoint(&**disk, &IoPriority::high())?;
        }
        Ok(())
    }
}

//! The state from which a core starts: a state machine, and the position of the last entry that it includes.
//!
//! Before a cluster's first entry, a core starts from the cluster's initial state. Later it starts from a checkpoint
//! that `BrokerCore::checkpoint` created. A checkpoint has the sections of the state machine
//! (`sequor_state::checkpoint`) and these:
//!
//! ```text
//! section          content (postcard)
//! 6  indexes       sparse indexes into the log: by offset, by revision, of relocated bytes, and by time
//! 11 log           Index: this broker's log starts at or before this entry, unless it has lost files
//! 14 history       the index of relocated key changes, and a lower bound on the entries with records
//! 17 placements    the sparse index of the staged batches that commits refer to
//! 30 needed log    what a snapshot or a backup must include, so that serving one decodes no state
//! ```
//!
//! A checkpoint also holds the log's table of old segments, so that startup need not read them. `load_newest` in
//! `io/storage/checkpoints.rs` loads a checkpoint from disk.

use sequor_protocol::ClusterId;
use sequor_state::{
    checkpoint::StateDecodeError,
    cluster::initial_state::InitialClusterConfig,
    sections::{Section, SectionError, SectionReader},
    state_machine::StateMachine,
};
use sequor_wal::{Checkpoint, CheckpointError, Disk, EntryId, Index, IoPriority, Log, SegmentTable};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{sparse_index::LogIndexes, state_pins::StatePins};

const SPARSE_INDEXES_SECTION: Section = Section::new(6, &[]);
const LOG_START_SECTION: Section = Section::new(11, &[]);
const HISTORY_SECTION: Section = Section::new(14, &[]);
const PLACEMENTS_SECTION: Section = Section::new(17, &[]);
pub(super) const TERMS_SECTION: Section = Section::new(18, &[]);
const NEEDED_LOG_SECTION: Section = Section::new(30, &[]);

/// The part of the log that a snapshot or a backup includes with a checkpoint.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct NeededLog {
    /// The first entry that the state needs.
    pub(super) first_index: Index,
}

impl NeededLog {
    fn new(pins: &StatePins) -> Self {
        Self { first_index: pins.first_needed_index() }
    }

    /// Reads the section of a checkpoint. Decodes the state only for an initial checkpoint, which lacks the section,
    /// or if a repair has since moved the start of the log.
    pub(super) fn from_checkpoint(checkpoint: &Checkpoint) -> Result<Self, StateDecodeError> {
        let before_log =
            SegmentTable::from_checkpoint(checkpoint).map_or(0, |table| table.prev_entry().index);
        let stored: Option<Self> = section_reader(checkpoint)?.take_optional(NEEDED_LOG_SECTION)?;
        if let Some(stored) = stored.filter(|stored| stored.first_index > before_log) {
            return Ok(stored);
        }
        let start = CoreStartupState::borrow_from_checkpoint(checkpoint)?;
        Ok(Self::new(&start.compute_log_pins()))
    }
}

fn section_reader(checkpoint: &Checkpoint) -> Result<SectionReader, SectionError> {
    let sections = checkpoint.sections.iter().filter(|section| section.id != SegmentTable::SECTION);
    SectionReader::new(sections.map(|section| (section.id, section.content())))
}

/// A state machine with its log position and indexes, from which a core can start.
#[derive(Clone, Debug)]
pub struct CoreStartupState {
    pub(super) last_entry: EntryId,
    pub(super) state: StateMachine,
    pub(in crate::core) indexes: LogIndexes,
    /// The table of this broker's log segments, up to about the last entry that the state includes.
    pub(super) segment_table: Option<SegmentTable>,
    /// An upper bound for the first index of this broker's log. A log that starts later has lost files.
    pub(super) log_start_upper_bound: Index,
}

/// An error from saving a checkpoint. The broker keeps its older checkpoints and the log after them.
#[derive(Debug, Error)]
pub enum SaveCheckpointError {
    /// The file could not be written or read.
    #[error(transparent)]
    File(#[from] CheckpointError),
    /// The checkpoint file disappeared before it was read back for verification.
    #[error("cannot verify the new checkpoint: another process has removed the checkpoint file")]
    Missing,
    /// The file does not decode to the state that was written.
    #[error("the new checkpoint failed verification: it does not decode to the state that was written")]
    State(#[from] StateDecodeError),
}

impl CoreStartupState {
    /// Returns the state before a cluster's first entry.
    #[must_use]
    pub fn initial(cluster: ClusterId, genesis: &InitialClusterConfig) -> Self {
        let last_entry = EntryId::before_first_entry(&cluster.0);
        let indexes = LogIndexes::default();
        let begins_by = Index::MAX;
        Self {
            last_entry,
            state: StateMachine::new(genesis),
            indexes,
            segment_table: None,
            log_start_upper_bound: begins_by,
        }
    }

    /// Decodes a checkpoint.
    ///
    /// # Errors
    ///
    /// Returns a [`StateDecodeError`] if a section is missing, unknown, malformed or from a newer version, or if the
    /// state does not match its hash.
    pub fn from_checkpoint(checkpoint: &Checkpoint) -> Result<Self, StateDecodeError> {
        Self::from_sections(checkpoint, section_reader(checkpoint)?)
    }

    /// Like [`Self::from_checkpoint`], but the state refers to the checkpoint's keys and producers instead of copying
    /// them. It serves to verify the checkpoint, and not to start a core.
    pub(super) fn borrow_from_checkpoint(checkpoint: &Checkpoint) -> Result<Self, StateDecodeError> {
        Self::from_sections(checkpoint, section_reader(checkpoint)?.borrowing_blocks())
    }

    fn from_sections(checkpoint: &Checkpoint, mut reader: SectionReader) -> Result<Self, StateDecodeError> {
        let state = StateMachine::take_sections(&mut reader)?;
        let mut indexes: LogIndexes = match checkpoint.index {
            0 => reader.take_optional(SPARSE_INDEXES_SECTION)?.unwrap_or_default(),
            _ => reader.take(SPARSE_INDEXES_SECTION)?,
        };
        (indexes.changes, indexes.min_record_index) =
            reader.take_optional(HISTORY_SECTION)?.unwrap_or_default();
        indexes.placements = reader.take_optional(PLACEMENTS_SECTION)?.unwrap_or_default();
        indexes.terms = match checkpoint.index {
            0 => reader.take_optional(TERMS_SECTION)?.unwrap_or_default(),
            _ => reader.take(TERMS_SECTION)?,
        };
        let log_start_upper_bound = reader.take_optional(LOG_START_SECTION)?.unwrap_or(Index::MAX);
        reader.take_optional::<NeededLog>(NEEDED_LOG_SECTION)?;
        reader.finish()?;

        let segment_table = SegmentTable::from_checkpoint(checkpoint);
        // The state needs nothing from before the log of the broker that wrote it, even if it has no mark that says so.
        indexes.trim_before(segment_table.as_ref().map_or(0, |table| table.prev_entry().index + 1), &state);
        Ok(Self { last_entry: checkpoint.last_entry(), state, indexes, segment_table, log_start_upper_bound })
    }

    /// Returns the earliest log entries that this state depends on. Scans every key and every topic.
    #[must_use]
    pub fn compute_log_pins(&self) -> StatePins {
        StatePins::from_state(&self.state, &self.indexes, self.last_index())
    }

    /// Writes the state as a checkpoint, and verifies it by reading it back as startup would. Returns the state's log
    /// requirements and the checkpoint's size in bytes. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// - [`SaveCheckpointError::File`] if the disk fails, or if the checkpoint would exceed 2 GiB.
    /// - [`SaveCheckpointError::Missing`] if another process deletes the file before it is read back.
    /// - [`SaveCheckpointError::State`] if no broker could start from the checkpoint, which indicates a bug. The file
    ///   is then deleted.
    pub fn write_verified_checkpoint(
        &self,
        disk: &dyn Disk,
        priority: &IoPriority,
    ) -> Result<(StatePins, u64), SaveCheckpointError> {
        let requirements = self.compute_log_pins();
        let checkpoint = self.to_checkpoint_with_pins(&requirements);
        checkpoint.save(disk, priority)?;
        let bytes = checkpoint.total_section_bytes();
        drop(checkpoint);
        let verify = || -> Result<Self, SaveCheckpointError> {
            let written = Checkpoint::load(disk, self.last_index())?.ok_or(SaveCheckpointError::Missing)?;
            Ok(Self::borrow_from_checkpoint(&written)?)
        };

        // An unverified file would displace a good checkpoint when the older ones are pruned.
        verify().inspect_err(|_| _ = Checkpoint::remove(disk, self.last_index()))?;
        Ok((requirements, bytes))
    }

    /// Encodes the state as a checkpoint, from which a core can start later.
    #[must_use]
    pub fn to_checkpoint(&self) -> Checkpoint {
        self.to_checkpoint_with_pins(&self.compute_log_pins())
    }

    fn to_checkpoint_with_pins(&self, requirements: &StatePins) -> Checkpoint {
        let level = self.state.feature_level();
        let first_index = self.segment_table.as_ref().map_or(0, |table| table.prev_entry().index + 1);
        let log_start = self.log_start_upper_bound.max(requirements.first_needed_index()).max(first_index);

        let mut sections = self.state.encode();
        sections.extend([
            SPARSE_INDEXES_SECTION.encode(level, &self.indexes),
            HISTORY_SECTION.encode(level, &(&self.indexes.changes, self.indexes.min_record_index)),
            LOG_START_SECTION.encode(level, &log_start),
            PLACEMENTS_SECTION.encode(level, &self.indexes.placements),
            TERMS_SECTION.encode(level, &self.indexes.terms),
            NEEDED_LOG_SECTION.encode(level, &NeededLog::new(requirements)),
        ]);
        sections.extend(self.segment_table.as_ref().map(SegmentTable::to_section));
        let EntryId { index, term, chained_crc } = self.last_entry;
        Checkpoint { index, term, chained_crc, sections }
    }

    /// Returns the position of the last entry that the state includes.
    #[must_use]
    pub fn last_entry(&self) -> EntryId {
        self.last_entry
    }

    /// Returns the index of the last entry that the state includes.
    #[must_use]
    pub fn last_index(&self) -> Index {
        self.last_entry.index
    }

    /// Returns the table of segments that startup need not read, if the checkpoint has one.
    #[must_use]
    pub fn segment_table(&self) -> Option<&SegmentTable> {
        self.segment_table.as_ref()
    }

    /// Returns an upper bound for the first index of the log of the broker that wrote this checkpoint. A log that
    /// starts later has lost files.
    #[must_use]
    pub fn log_start_upper_bound(&self) -> Index {
        self.log_start_upper_bound
    }

    /// Returns the state machine.
    #[must_use]
    pub fn state(&self) -> &StateMachine {
        &self.state
    }

    /// Returns whether the log contains the state's last entry, with the same term and chained checksum.
    #[must_use]
    pub fn is_last_entry_in_log(&self, log: &Log) -> bool {
        log.entry_id(self.last_entry.index).is_ok_and(|held| held == Some(self.last_entry))
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{BrokerId, IdempotencyKey, Revision};
    use sequor_state::{
        cluster::initial_state::Member,
        ops::{Commit, EntryEffect, LoggedOp},
    };
    use sequor_wal::disk::memory::MemoryDisk;

    use super::*;

    #[test]
    fn a_checkpoint_that_cannot_be_read_back_is_removed() {
        let member =
            Member { id: BrokerId(1), address: "broker-1:7400".into(), certificate_fingerprint: [1; 32] };
        let genesis = InitialClusterConfig::new(vec![member], Default::default()).unwrap();
        let mut start = CoreStartupState::initial(ClusterId([7; 16]), &genesis);
        let disk = MemoryDisk::new();
        start.last_entry.index = 1;
        start.write_verified_checkpoint(&disk, &IoPriority::high()).unwrap();

        // Applying a commit twice without evaluating it counts its idempotency key twice in the hash.
        let once = Some(IdempotencyKey { id: [1; 16], until_ms: 1000 });
        let op = Commit {
            idempotency_key: once,
            ..Commit::new_internal(Revision(1), Vec::new(), Default::default())
        };
        (0..2).for_each(|_| {
            _ = start
                .state
                .apply_unchecked(&EntryEffect::Commit(LoggedOp { op: op.clone(), leader_assignment: () }));
        });
        start.last_entry.index = 2;
        let error = start.write_verified_checkpoint(&disk, &IoPriority::high()).unwrap_err();
        assert!(
            matches!(error, SaveCheckpointError::State(StateDecodeError::HashMismatch { .. })),
            "{error:?}"
        );
        assert_eq!(Checkpoint::list_indexes(&disk).unwrap(), [1]);
    }
}

//! Changes the first state of a new cluster, and writes log entries that hold the new values.
//!
//! No broker applies these entries, because its state starts after them. So a key can keep the revision that it had in
//! another cluster.

use sequor_protocol::limits::KV_BYTES_MAX;
use sequor_state::{
    entry_effects::{
        Commit, ENTRY_DATA_HEADER_BYTES, EntryDataHeader, EntryEffect, LoggedOp, encode_entry_data,
    },
    state_machine::StateMachine,
};
use sequor_wal::{Entry, EntryKind};

use super::{LogWriter, RestoreFailure};
use crate::core::{
    CoreStartupState,
    applied_state::{change_index::ChangeIndex, sparse_index::SparseIndex},
};

/// The new state, and the effects that it includes but that are not written yet.
pub(super) struct SyntheticEntries {
    start: CoreStartupState,
    header: EntryDataHeader,
    effects: Vec<EntryEffect>,
    entry_bytes: usize,
}

impl SyntheticEntries {
    /// Continues after `start`, at this log time unless that is earlier, and at this wall-clock time.
    pub(super) fn new(start: CoreStartupState, log_time_ms: u64, wall_ms: u64) -> Self {
        let log_time_ms = log_time_ms.max(start.state.log_time_ms());
        let header = EntryDataHeader { feature_level: start.state.feature_level(), log_time_ms, wall_ms };
        Self { start, header, effects: Vec::new(), entry_bytes: 0 }
    }

    pub(super) fn log_time_ms(&self) -> u64 {
        self.header.log_time_ms
    }

    pub(super) fn state(&mut self) -> &mut StateMachine {
        &mut self.start.state
    }

    /// Applies a transaction at its own revision.
    pub(super) fn add_commit(
        &mut self,
        op: Commit,
        writer: &mut LogWriter<'_>,
    ) -> Result<(), RestoreFailure> {
        self.start.state.set_initial_revision(op.base_revision);
        self.add(EntryEffect::Commit(LoggedOp { op, leader_assignment: () }), writer)
    }

    pub(super) fn add(
        &mut self,
        mut effect: EntryEffect,
        writer: &mut LogWriter<'_>,
    ) -> Result<(), RestoreFailure> {
        let bytes = effect.encoded_bytes();
        if !self.effects.is_empty() && self.entry_bytes + bytes > KV_BYTES_MAX {
            self.write_entry(writer)?;
        }
        if self.effects.is_empty() {
            let EntryDataHeader { log_time_ms, wall_ms, .. } = self.header;
            let follows = self.start.state.begin_entry(writer.last_entry().index + 1, log_time_ms, wall_ms);
            assert!(follows, "`new` has chosen a log time that does not decrease");
            self.entry_bytes = ENTRY_DATA_HEADER_BYTES;
        }

        self.entry_bytes += bytes;
        effect.set_end_byte_offset(self.entry_bytes);
        self.start.state.apply_unchecked(&effect);
        self.effects.push(effect);
        Ok(())
    }

    fn write_entry(&mut self, writer: &mut LogWriter<'_>) -> Result<(), RestoreFailure> {
        let last = writer.last_entry();
        let data = encode_entry_data(self.header, &std::mem::take(&mut self.effects));
        // No broker applies this entry, but each has it as committed, and looks for it in later snapshots.
        self.start.indexes.terms.record_entry(last.index + 1, last.term, self.header.wall_ms);
        writer.append(Entry { index: last.index + 1, term: last.term, kind: EntryKind::Normal, data })
    }

    /// Writes the last entry and the checkpoints. Returns the new state, which has no key history.
    pub(super) fn finish(mut self, mut writer: LogWriter<'_>) -> Result<CoreStartupState, RestoreFailure> {
        self.write_entry(&mut writer)?;
        let mut start =
            CoreStartupState { last_entry: writer.last_entry(), log_start_upper_bound: 0, ..self.start };
        start.state.set_initial_revision(start.state.kv().revision());

        // Lookups must not scan the old log, whose revisions belong to the old cluster.
        start.indexes.offset_index.force_next_mark();
        start.indexes.revision_index = SparseIndex::default();
        start.indexes.changes = ChangeIndex::default();
        writer.finish(&start)?;
        Ok(start)
    }
}

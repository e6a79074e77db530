//! The applied state machine, and its indexes into the log.
//!
//! Only [`AppliedState::apply`] modifies the state, one entry at a time. Code that also needs past entries reads
//! through [`AppliedView`].

use bytes::Bytes;
use sequor_protocol::{Offset, Revision, StateHash};
use sequor_state::{
    entry_effects::{EntryDataHeader, EntryEffect, EntryEffectIter},
    feature_level::{RequiredLevel, UnsupportedLevel},
    keys::kv::KvView,
    ops::WindowStart,
    state_machine::StateMachine,
};
use sequor_wal::{Entry, EntryId, Index, Log, PrefetchTask, ReadBlockingPolicy, ReadError};

use super::{
    change_index::{ChangeIndex, ChangeLocation},
    initial_state::CoreStartupState,
    sparse_index::{BYTES_PER_MARK, LogIndexes, MS_PER_MARK, SparseIndex},
    state_pins::{ReaderPins, StatePins},
    time_index::TimeIndex,
    value_reader::LogValueReader,
};
use crate::core::{HaltReason, replica::Replica, work_budget::WorkBudget};

/// Interval, in entries, at which the core saves the state hash, so that brokers with different applied indexes can be
/// compared.
const HASH_INTERVAL_ENTRIES: Index = 1000;
/// Number of recent state hashes that the core keeps. The state of a follower that lags further behind cannot be
/// compared.
const HASHES_MAX: usize = 16;
/// Estimated bytes that a key version, producer or session takes in a checkpoint, apart from its name.
const ITEM_BYTES: usize = 48;
/// Estimated bytes that a topic takes in a checkpoint.
const TOPIC_BYTES: usize = 256;
/// The indexes in a checkpoint take at most one byte for this many bytes of log.
const LOG_BYTES_PER_INDEX_BYTE: usize = 1024;

/// The applied state machine, with its applied index and its sparse indexes into the log.
///
/// Invariant: `machine` is the state after all entries up to `applied_index`, and all of them are committed.
#[derive(Clone, Debug)]
pub(in crate::core) struct AppliedState {
    machine: StateMachine,
    applied_index: Index,
    indexes: LogIndexes,
    /// The latest state hashes, each with its index.
    recent_state_hashes: Vec<StateHash>,
    /// The checkpoint that last allowed segments to be deleted. Older states may need deleted entries.
    pins_at_last_log_trim: Option<StatePins>,
    /// An estimate of the bytes that the entries since startup have added to a checkpoint. It ignores what they freed.
    checkpoint_growth_bytes: u64,
    /// The bytes that relocations have written in the entries since startup.
    relocated_bytes: u64,
    /// The highest feature level that this broker supports.
    supported_feature_level: u16,
}

impl AppliedState {
    /// Creates the applied state from `start`, for a log that starts at index `first`.
    pub(in crate::core) fn new(start: CoreStartupState, first: Index, known_level: u16) -> Self {
        let applied_index = start.last_index();
        let CoreStartupState { state: machine, mut indexes, .. } = start;
        indexes.trim_before(first, &machine);

        Self {
            machine,
            applied_index,
            indexes,
            recent_state_hashes: Vec::new(),
            pins_at_last_log_trim: None,
            checkpoint_growth_bytes: 0,
            relocated_bytes: 0,
            supported_feature_level: known_level,
        }
    }

    /// Returns the state machine.
    pub(in crate::core) fn machine(&self) -> &StateMachine {
        &self.machine
    }

    /// Returns the index of the last applied entry.
    pub(in crate::core) fn applied_index(&self) -> Index {
        self.applied_index
    }

    pub(in crate::core) fn offset_index(&self) -> &SparseIndex {
        &self.indexes.offset_index
    }

    pub(in crate::core) fn revision_index(&self) -> &SparseIndex {
        &self.indexes.revision_index
    }

    pub(in crate::core) fn relocated_bytes(&self) -> u64 {
        self.relocated_bytes
    }

    pub(super) fn change_index(&self) -> &ChangeIndex {
        &self.indexes.changes
    }

    pub(super) fn checkpoint_growth_bytes(&self) -> u64 {
        self.checkpoint_growth_bytes + self.machine.producers().checkpoint_bytes()
    }

    pub(in crate::core) fn times(&self) -> &TimeIndex {
        &self.indexes.times
    }

    pub(in crate::core) fn recent_state_hashes(&self) -> &[StateHash] {
        &self.recent_state_hashes
    }

    /// Returns an immutable copy of the state with this broker's segment table. The copy shares memory with the state.
    /// The broker may soon delete the log before `removes_before`.
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::Log`] if the last applied entry cannot be read from the log.
    pub(in crate::core) fn capture_state(
        &self,
        log: &Log,
        removes_before: Index,
    ) -> Result<CoreStartupState, HaltReason> {
        let last_entry = log.entry_id(self.applied_index)?.expect("applied entries are in the log");
        let segment_table = Some(log.segment_table(self.applied_index));
        Ok(CoreStartupState {
            segment_table,
            log_start_upper_bound: removes_before,
            ..self.to_startup_state(last_entry)
        })
    }

    /// Returns a copy of the state, whose last applied entry has this id, without anything about a broker's segments.
    pub(super) fn to_startup_state(&self, last_entry: EntryId) -> CoreStartupState {
        CoreStartupState {
            last_entry,
            state: self.machine.clone(),
            indexes: self.indexes.clone(),
            segment_table: None,
            log_start_upper_bound: 0,
        }
    }

    /// Returns the first entries that readers and watchers currently need.
    pub(super) fn reader_pins(&self) -> ReaderPins {
        ReaderPins::from_state(&self.machine, &self.indexes, self.applied_index)
    }

    /// Records that the log now starts at index `first`. `by` is the checkpoint that allowed the deletion.
    pub(in crate::core) fn on_log_trimmed(&mut self, first: Index, by: StatePins) {
        self.pins_at_last_log_trim = Some(by);
        self.indexes.trim_before(first, &self.machine);
    }

    /// Applies the next committed entry, and calls `on_effect` for each effect. `keys` is the key-value view after the
    /// entry, if this broker already computed it as the leader.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the entry cannot be decoded, needs a newer feature level, decreases log time, or
    /// gives a different result than on the leader.
    pub(in crate::core) fn apply(
        &mut self,
        entry: &Entry,
        keys: Option<KvView>,
        on_effect: impl FnMut(&EntryEffect, &StateMachine),
    ) -> Result<(), HaltReason> {
        assert_eq!(entry.index, self.applied_index + 1, "entries are applied in order, each once");
        if !entry.data.is_empty() {
            self.apply_effects(entry, keys, on_effect)?;
            self.indexes.terms.record_entry(entry.index, entry.term, self.machine.entry_wall_ms());
        }

        self.applied_index = entry.index;
        if self.applied_index.is_multiple_of(HASH_INTERVAL_ENTRIES) {
            if self.recent_state_hashes.len() == HASHES_MAX {
                self.recent_state_hashes.remove(0);
            }
            self.recent_state_hashes.push(StateHash { index: self.applied_index, hash: self.machine.hash() });
        }
        Ok(())
    }

    fn apply_effects(
        &mut self,
        Entry { index, data, .. }: &Entry,
        keys: Option<KvView>,
        mut on_effect: impl FnMut(&EntryEffect, &StateMachine),
    ) -> Result<(), HaltReason> {
        let index = *index;
        let bytes = data.len();
        let undecodable = |cause| HaltReason::UndecodableEntry { index, cause };
        let end = self.machine.end_offset();
        let revision = self.machine.kv().revision();
        let effects = EntryEffectIter::from_entry_data(data.clone()).map_err(undecodable)?;
        let EntryDataHeader { feature_level, log_time_ms, wall_ms } = effects.header;
        if feature_level > self.supported_feature_level {
            // The first entry of a level raises it, and names the release.
            let required = effects.flatten().find_map(|effect| match effect {
                EntryEffect::RaiseFeatureLevel(raise) => Some(raise.op.required),
                _ => None,
            });
            let required = required.unwrap_or_else(|| RequiredLevel::new(feature_level));
            return Err(undecodable(
                UnsupportedLevel { required, supported: self.supported_feature_level }.into(),
            ));
        }

        if log_time_ms / MS_PER_MARK > self.machine.log_time_ms() / MS_PER_MARK {
            self.indexes.offset_index.force_next_mark();
            self.indexes.revision_index.force_next_mark();
            self.indexes.placements.force_next_mark();
        }

        self.indexes.advance_min_indexes(&self.machine, index);
        if !self.machine.begin_entry(index, log_time_ms, wall_ms) {
            return Err(HaltReason::LogTimeDecreased {
                index,
                before: self.machine.log_time_ms(),
                found: log_time_ms,
            });
        }

        let topics = self.machine.topics().len();
        let mut relocated_bytes = 0;
        let mut change_bytes = 0;
        let mut progress_bytes = 0;
        let mut growth_bytes = bytes / LOG_BYTES_PER_INDEX_BYTE;
        for effect in effects {
            let effect = effect.map_err(undecodable)?;
            let applied = match &keys {
                Some(_) => self.machine.apply_except_keys(&effect),
                None => self.machine.apply(&effect).map(drop),
            };
            applied.map_err(|cause| HaltReason::Mismatch { index, cause })?;
            on_effect(&effect, &self.machine);

            match &effect {
                EntryEffect::AdvanceWindow(advance) => {
                    self.indexes.min_record_index = self.indexes.min_record_index.max(advance.op.start.index);
                }
                EntryEffect::Placement(placed) => self.indexes.placements.record_placement(
                    self.machine.end_offset(),
                    placed.op.run().first_entry_index,
                    self.machine.window_start().offset,
                ),
                EntryEffect::RelocateValues(_)
                | EntryEffect::RelocateRecords(_)
                | EntryEffect::RelocateStaged(_) => {
                    relocated_bytes += effect.encoded_bytes();
                }
                EntryEffect::RelocateChanges(copy) => {
                    relocated_bytes += effect.encoded_bytes();
                    self.indexes.changes.record_relocation(index, &copy.op, effect.encoded_bytes());
                }
                EntryEffect::OpenSession(_) | EntryEffect::ChangeStaged(_) => {
                    growth_bytes += effect.encoded_bytes() + ITEM_BYTES;
                }
                _ => {}
            }

            if let Some(change) = effect.key_changes() {
                let bytes = change.encoded_bytes();
                change_bytes += bytes;
                progress_bytes += if change.is_progress_only() { bytes } else { 0 };
                growth_bytes +=
                    bytes - change.concatenated_values.len() + change.key_writes.len() * ITEM_BYTES;
            }
        }

        growth_bytes += self.machine.topics().len().saturating_sub(topics) * TOPIC_BYTES;
        self.checkpoint_growth_bytes += growth_bytes as u64;
        self.indexes.changes.record_new_change_bytes(index, change_bytes, progress_bytes);
        self.relocated_bytes += relocated_bytes as u64;
        self.indexes.placements.count_entry(bytes);
        if let Some(keys) = keys {
            self.machine.set_kv_view(keys);
        }
        self.indexes.times.record_entry(&self.machine, end);
        if self.machine.end_offset() > end {
            self.indexes.offset_index.record_entry(end.0, index, bytes);
        } else {
            self.indexes.offset_index.count_unindexed_entry(bytes);
        }

        if self.machine.kv().revision() > revision {
            self.indexes.revision_index.record_entry(revision.0 + 1, index, bytes);
        } else {
            self.indexes.revision_index.count_unindexed_entry(bytes);
        }
        Ok(())
    }

    /// Discards all producers: see [`StateMachine::clear_producers`].
    #[cfg(sequor_bugs)]
    pub(in crate::core) fn clear_producers(&mut self) {
        self.machine.clear_producers();
    }

    /// Checks the state machine and the indexes into the log.
    pub(in crate::core) fn check_invariants(&self) {
        self.machine.check_invariants();
        self.indexes.check_invariants(&self.machine, self.applied_index);
    }
}

type DecodedEffect = Result<EntryEffect, HaltReason>;

/// A read-only view of the applied state and the log up to it. Code that serves reads gets this instead of the whole
/// core.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct AppliedView<'a> {
    pub(in crate::core) state: &'a AppliedState,
    pub(in crate::core) replica: &'a Replica,
    pub(in crate::core) budget: &'a WorkBudget,
}

impl<'a> AppliedView<'a> {
    pub(in crate::core) fn machine(self) -> &'a StateMachine {
        &self.state.machine
    }

    /// Returns the first revision whose changes can be delivered to watchers from this log.
    pub(in crate::core) fn first_watchable_revision(self) -> Revision {
        let oldest = self.machine().kv().oldest_revision();
        match &self.state.pins_at_last_log_trim {
            Some(needs) => needs.oldest_revision.plus(1).max(oldest),
            // The log had already been trimmed when this broker started.
            None if self.log().first_index() > 1 => oldest.plus(1),
            None => oldest,
        }
    }

    /// Returns the first revision from which the log has all changes, even if they are compacted.
    pub(in crate::core) fn first_revision_in_log(self) -> Revision {
        // The very first change creates revision 2.
        let marked = self.state.indexes.revision_index.next_marked_number(self.log().first_index());
        marked
            .map_or(Revision(u64::MAX), |first| Revision(if first > 2 { first } else { 0 }))
            .min(self.first_watchable_revision())
    }

    /// Returns where to look for the change of a revision, which no entry before `scan_index` made.
    pub(in crate::core) fn locate_change(self, revision: Revision, scan_index: Index) -> ChangeLocation {
        if let Some(copy) = self.state.change_index().newest_copy(revision) {
            return copy;
        }
        let marked = self.state.revision_index().index_lower_bound(revision.0);
        ChangeLocation::Original(marked.max(scan_index).max(self.log().first_index()))
    }

    /// Returns the start of a window that needs no entry before `index`.
    pub(super) fn window_start_at(self, index: Index) -> WindowStart {
        let marked =
            self.state.offset_index().next_marked_number(index).map_or(self.machine().end_offset(), Offset);
        WindowStart {
            index,
            offset: marked.max(self.state.indexes.placements.end_offset_staged_before(index)),
        }
    }

    /// Returns whether entries that the state at `index` needs may have been deleted.
    pub(in crate::core) fn may_lack_entries_for_state(self, index: Index) -> bool {
        self.state.pins_at_last_log_trim.as_ref().is_some_and(|by| index < by.applied_index)
    }

    pub(in crate::core) fn log(self) -> &'a Log {
        self.replica.log()
    }

    /// Returns a reader for the values of keys.
    pub(in crate::core) fn value_reader(self, wait: ReadBlockingPolicy) -> LogValueReader<'a> {
        LogValueReader::new(self.replica, wait, self.budget)
    }

    /// Returns the disk read for a search that continues at the entry `index`, up to the next mark of a sparse index.
    pub(in crate::core) fn search_prefetch_task(self, index: Index) -> PrefetchTask {
        self.log().prefetch_task(index, 0..usize::MAX).with_read_ahead(BYTES_PER_MARK as u64)
    }

    /// Returns the data of an entry, which is empty if the entry has no effects. Returns `None` if the entry is not in
    /// memory and `wait` forbids blocking.
    pub(in crate::core) fn entry_data_at(
        self,
        index: Index,
        wait: ReadBlockingPolicy,
    ) -> Result<Option<Bytes>, HaltReason> {
        match self.log().entry_with_policy(index, wait) {
            Err(ReadError::NotInMemory { .. }) => Ok(None),
            entry => Ok(Some(entry?.data)),
        }
    }

    /// Returns the size of an entry in bytes, and its effects in order. Returns `None` if [`Self::entry_data_at`] does.
    pub(in crate::core) fn effects_at(
        self,
        index: Index,
        wait: ReadBlockingPolicy,
    ) -> Result<Option<(usize, impl Iterator<Item = DecodedEffect> + use<>)>, HaltReason> {
        let undecodable = move |cause| HaltReason::UndecodableEntry { index, cause };
        let Some(data) = self.entry_data_at(index, wait)? else { return Ok(None) };
        let bytes = data.len();
        let effects =
            (bytes > 0).then(|| EntryEffectIter::from_entry_data(data)).transpose().map_err(undecodable)?;
        Ok(Some((bytes, effects.into_iter().flatten().map(move |effect| effect.map_err(undecodable)))))
    }
}

//! Restores a cluster's state and log as the initial state and log of a new cluster.
//!
//! ```text
//!   old state ──► replay the log ──► reset: new members, no locks held ──► initial state of the new cluster
//! ```
//!
//! The new cluster keeps the records, producers, keys and consumer positions, and the old log entries that contain
//! them. It never applies those entries again, because its state starts after them. Its log must therefore not start at
//! entry 1: a new broker would then apply the whole log from the beginning, and arrive at the state of the old cluster.

use sequor_protocol::{Offset, batch::Batch};
use sequor_state::{
    cluster::initial_state::{InitialConfigError, Member},
    entry_effects::{self, EntryDecodeError, EntryEffect, EntryEffectIter, FEATURE_LEVEL, LoggedOp},
};
use sequor_wal::{Entry, EntryId, Log, SegmentTable};

use super::{change_index::ChangeIndex, indexed_state_machine::AppliedState, sparse_index::SparseIndex};
use crate::core::{CoreStartupState, HaltReason};

/// Truncates an entry before the record at offset `until`. Returns the remaining entry (`None` if nothing remains), and
/// whether the entry contained that record.
///
/// Requests stay atomic: a batch or transaction with records on both sides of `until` is dropped entirely.
///
/// # Errors
///
/// Returns an [`EntryDecodeError`] if the entry cannot be decoded.
pub fn truncate_entry(entry: Entry, until: Offset) -> Result<(Option<Entry>, bool), EntryDecodeError> {
    if entry.data.is_empty() {
        return Ok((Some(entry), false));
    }

    let effects = EntryEffectIter::from_entry_data(entry.data.clone())?;
    let envelope = effects.header;
    let mut kept = Vec::new();
    for effect in effects {
        let effect = effect?;
        if let EntryEffect::Append(done) = &effect
            && done.leader_assignment.offset.plus(done.op.batch.record_count().into()) > until
        {
            // If the batch belongs to a transaction, also drop that transaction's earlier batches and its key changes.
            kept.truncate(transaction_commit_position(&kept, &done.op.batch).unwrap_or(kept.len()));
            let data = entry_effects::encode_entry_data(envelope, &kept);
            return Ok(((!kept.is_empty()).then_some(Entry { data, ..entry }), true));
        }
        kept.push(effect);
    }
    Ok((Some(entry), false))
}

/// Returns the index of the commit that `batch` belongs to, if it is part of a transaction. `before` has the effects
/// that precede the batch in its entry.
fn transaction_commit_position(before: &[EntryEffect], batch: &Batch) -> Option<usize> {
    let start = before.iter().rposition(|effect| !matches!(effect, EntryEffect::Append(_)))?;
    let EntryEffect::Commit(LoggedOp { op: commit, .. }) = &before[start] else { return None };
    (commit.producer == batch.producer() && before.len() - start <= commit.batch_count.into())
        .then_some(start)
}

/// Returns when the leader wrote an entry, in milliseconds since the Unix epoch by its wall clock. Returns `None` if
/// the entry has no data.
#[must_use]
pub fn entry_wall_time_ms(entry: &Entry) -> Option<u64> {
    EntryEffectIter::from_entry_data(entry.data.clone()).ok().map(|effects| effects.header.wall_ms)
}

/// Applies a whole log in memory, including the entries that a restore cuts off, to learn which records they removed.
#[derive(Debug)]
pub struct FullReplay(AppliedState);

impl FullReplay {
    /// Starts after the last entry of `start`.
    #[must_use]
    pub fn new(start: CoreStartupState) -> Self {
        Self(AppliedState::new(start, 0, FEATURE_LEVEL))
    }

    /// Applies the next entry, unless the start state includes it.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the entry cannot be decoded, or if applying it gives a different result than it
    /// records.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), HaltReason> {
        if entry.index <= self.0.applied_index() { Ok(()) } else { self.0.apply(entry, None, |_, _| {}) }
    }
}

impl CoreStartupState {
    /// Removes the records that were trimmed later from the log, unless a topic has kept them.
    #[must_use]
    pub fn without_trimmed_records(mut self, later: &FullReplay) -> Self {
        self.state.apply_later_trims(later.0.machine());
        self
    }
    /// Returns this initial state with its log position moved past an empty entry. An empty entry does not change the
    /// state.
    #[must_use]
    pub fn after_empty_entry(self, last_entry: EntryId) -> Self {
        assert_eq!(self.last_index(), 0, "only the genesis state can be repositioned");
        Self { last_entry, ..self }
    }

    /// Returns a copy of this state with `table` as its segment table.
    #[must_use]
    pub fn with_segment_table(&self, table: SegmentTable) -> Self {
        Self { segment_table: Some(table), ..self.clone() }
    }

    /// Applies the remaining entries of `log`, and returns the state after the last one.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if an entry cannot be read or decoded, or if applying it gives a different result than
    /// it records.
    ///
    /// # Panics
    ///
    /// Panics if this state does not [match](CoreStartupState::is_last_entry_in_log) the log.
    pub fn replay(self, log: &Log) -> Result<Self, HaltReason> {
        assert!(self.is_last_entry_in_log(log), "the log does not contain the last entry of the start state");
        let mut state = AppliedState::new(self, log.first_index(), FEATURE_LEVEL);
        for index in state.applied_index() + 1..=log.last_index() {
            state.apply(&log.entry(index)?, None, |_, _| {})?;
        }
        state.capture_state(log, 0)
    }

    /// Converts this state into the initial state of a new cluster with these members. `now_s` is the creation time in
    /// seconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns an [`InitialConfigError`] if `members` do not form a valid cluster.
    pub fn into_new_cluster(mut self, members: Vec<Member>, now_s: u64) -> Result<Self, InitialConfigError> {
        let genesis = self.state.restored_cluster_config(members)?;
        self.state.reset_for_new_cluster(&genesis, now_s);
        // Force a sparse index mark for the next record, so that lookups do not scan the old log, whose revisions
        // belong to the old cluster.
        self.indexes.offset_index.force_next_mark();
        self.indexes.revision_index = SparseIndex::default();
        self.indexes.changes = ChangeIndex::default();
        Ok(self)
    }
}

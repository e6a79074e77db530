//! Retention: which part of the log a broker still needs, and how it frees the rest.
//!
//! | purpose | first log entry needed |
//! |---|---|
//! | reading records | the entry with the first readable offset |
//! | watching keys | the entry with the first change after the oldest readable revision |
//! | the values of keys | the entry with the oldest value |
//! | the records that topics keep | the entry with the oldest extent |
//! | the next startup | the entry after the *older* of the two latest checkpoints |
//!
//! Each checkpoint records the first entry that its state needs ([`LogRetentionBounds`]). A later state never needs an
//! earlier entry, because a change refers only to entries that are already needed and to new ones. A broker can
//! therefore delete whatever the older checkpoint does not need.
//!
//! A few old values or records could pin a large part of the log. If they make up less than half of its oldest part,
//! the leader *relocates* them: it rewrites them to the end of the log (`relocation.rs`). This is a form of log
//! compaction.
//!
//! Only relocations and trims are replicated; each broker deletes segments independently, possibly at different
//! times. `BrokerCore::handle_checkpoint` selects the segments and returns a `DeleteSegmentsTask`, which another thread
//! runs (`io/storage/checkpoints.rs`). Nothing else deletes a log file while the broker is serving. At startup, it may
//! replace a log that is corrupt or too far behind (`io/storage/repair.rs`).

use std::collections::VecDeque;

use sequor_protocol::{Offset, SegmentRetentionReason, TrimRequest};
use sequor_state::{
    ops::{Operation, RelocateValues},
    state_machine::StateMachine,
};
use sequor_wal::{Index, ReadError};

use super::{
    erasure::{HOUR_MS, roll_time_ms},
    indexed_state_machine::AppliedView,
    initial_state::LogRetentionBounds,
    relocation::Relocation,
    sparse_index::{BYTES_PER_MARK, MS_PER_MARK},
};
use crate::core::{
    RetentionPolicy,
    reads::{DiskReadWaiter, ReadService},
    time::MonotonicTime,
};

/// Number of checkpoints that are kept usable for startup.
pub const CHECKPOINTS_KEPT: usize = 2;
/// Interval between two slices of a relocation, in microseconds.
const SLICE_INTERVAL_US: u64 = 10_000;
const RETENTION_CHECK_INTERVAL_US: u64 = 1_000_000;

/// Tracks this broker's checkpoints, and the progress of value relocation and segment deletion.
#[derive(Debug, Default)]
pub(in crate::core) struct RetentionTracker {
    /// The log requirements of the latest checkpoints, oldest first.
    checkpoints: VecDeque<LogRetentionBounds>,
    relocation: Option<Relocation>,
    /// Whether the relocation is urgent, because the disk is full or a client waits for the space.
    is_relocation_urgent: bool,
    /// The index of the entry that asks all brokers to checkpoint after an urgent relocation.
    checkpoint_request_index: Index,
    /// Whether segments are being deleted.
    is_removing: bool,
    /// The index up to which old values were last relocated.
    relocated_to: Index,
    /// The log time of the entry at which [`RetentionTracker::check_segment_ages`] last ran.
    ages_checked_ms: u64,
    /// A checkpoint at or after this index would help to delete the oldest segment.
    wanted_checkpoint_index: Index,
    next_slice_at: MonotonicTime,
    next_retention_check_at: MonotonicTime,
}

/// A saved copy of the relocation progress, for rolling back.
#[derive(Debug)]
pub(in crate::core) struct RelocationProgress {
    relocation: Option<Relocation>,
    is_relocation_urgent: bool,
    relocated_to: Index,
}

impl RetentionTracker {
    pub(in crate::core) fn progress(&self) -> RelocationProgress {
        let Self { is_relocation_urgent, relocated_to, .. } = *self;
        RelocationProgress { relocation: self.relocation.clone(), is_relocation_urgent, relocated_to }
    }

    /// Rolls the relocation back to `progress`, because the operations generated since then were not proposed.
    pub(in crate::core) fn roll_back_to(&mut self, progress: RelocationProgress) {
        RelocationProgress {
            relocation: self.relocation,
            is_relocation_urgent: self.is_relocation_urgent,
            relocated_to: self.relocated_to,
        } = progress;
    }

    /// Returns an upper bound for the log's first index after the next checkpoint: earlier entries may then be deleted.
    pub(in crate::core) fn next_log_start_bound(&self) -> Index {
        self.checkpoints.back().map_or(0, LogRetentionBounds::first_needed_index)
    }

    /// Returns whether space is urgently needed, and only new checkpoints can free it.
    pub(super) fn needs_checkpoint_to_free_space(&self, applied: AppliedView<'_>) -> bool {
        let (is_disk_full, is_wanted) =
            (applied.replica.exhausted_resource().is_some(), applied.machine().is_reclaim_urgent());
        let Some(second) = second_segment_first_index(applied).filter(|_| is_disk_full || is_wanted) else {
            return false;
        };
        let (records, changes) = applied.state.first_needed_now();
        let readers = records.min(changes);
        let checkpoints = &self.checkpoints;
        let is_behind = |needs: &LogRetentionBounds| {
            is_wanted && needs.applied_index < applied.machine().last_reclaim_index()
                || is_disk_full && needs.readers_first_index < readers
        };
        readers >= second && (checkpoints.len() < CHECKPOINTS_KEPT || checkpoints.iter().any(is_behind))
    }

    /// Returns what prevents the oldest segment from being deleted.
    pub(in crate::core) fn retention_reason(&self, applied: AppliedView<'_>) -> SegmentRetentionReason {
        let is_under_way = self.is_removing
            || applied.replica.is_leader() && (self.relocation.is_some() || self.is_relocation_urgent)
            || applied.state.index() < self.checkpoint_request_index
            || self.needs_checkpoint_to_free_space(applied);
        let Some(second) = second_segment_first_index(applied).filter(|_| !is_under_way) else {
            return if is_under_way {
                SegmentRetentionReason::Checkpoints
            } else {
                SegmentRetentionReason::Readers
            };
        };
        let is_behind = |needs: &LogRetentionBounds| needs.readers_first_index < second;
        match applied.state.first_needed_now() {
            (records, _) if records < second => SegmentRetentionReason::Readers,
            (_, changes) if changes < second => SegmentRetentionReason::Changes,
            _ if self.checkpoints.len() < CHECKPOINTS_KEPT => SegmentRetentionReason::Checkpoints,
            _ if self.checkpoints.iter().any(is_behind) => SegmentRetentionReason::Checkpoints,
            _ => SegmentRetentionReason::Values,
        }
    }

    /// Returns whether the trimmed segments stay because too much of them would have to be relocated.
    pub(super) fn is_blocked(&self, applied: AppliedView<'_>) -> bool {
        self.retention_reason(applied) == SegmentRetentionReason::Values
            && self.checkpoints.back().is_some_and(|needs| !is_relocation_worthwhile(*needs, 0, applied))
    }

    /// Lets a log with few writes delete its segments. At the first entry in each ten minutes of log time, requests a
    /// checkpoint if the oldest segment waits for one, and returns whether the active segment is to be rolled.
    pub(super) fn check_segment_ages(&mut self, applied: AppliedView<'_>, policy: RetentionPolicy) -> bool {
        let now_ms = applied.machine().log_time_ms();
        let before_ms = std::mem::replace(&mut self.ages_checked_ms, now_ms);
        let is_first_in = |interval_ms| now_ms / interval_ms > before_ms / interval_ms;
        if !is_first_in(MS_PER_MARK) {
            return false;
        }
        let is_wanted = match self.retention_reason(applied) {
            SegmentRetentionReason::Checkpoints => true,
            // Only a checkpoint shows whether the values were relocated. They may also stay for ever.
            SegmentRetentionReason::Values => is_first_in(HOUR_MS),
            SegmentRetentionReason::Readers | SegmentRetentionReason::Changes => false,
        };
        if is_wanted {
            self.wanted_checkpoint_index = applied.state.index();
        }
        roll_time_ms(applied, policy).is_some_and(|roll_ms| roll_ms <= now_ms)
    }

    /// Returns the index at or after which a checkpoint would help to delete the oldest segment, or an earlier one.
    pub(super) fn wanted_checkpoint_index(&self) -> Index {
        self.wanted_checkpoint_index
    }

    /// Records whether segments are being deleted.
    pub(super) fn set_removing(&mut self, is_removing: bool) {
        self.is_removing = is_removing;
    }

    /// Stops relying on all existing checkpoints.
    pub(super) fn invalidate_checkpoints(&mut self) {
        self.checkpoints.clear();
    }

    /// Records which log entries a new durable checkpoint needs. Returns the requirements of the older retained
    /// checkpoint, if the log before them can be deleted.
    pub(super) fn record_checkpoint(
        &mut self,
        needs: LogRetentionBounds,
        applied: AppliedView<'_>,
        is_halted: bool,
    ) -> Option<LogRetentionBounds> {
        let is_awaited = self.needs_checkpoint_to_free_space(applied);
        self.checkpoints.push_back(needs);
        if self.checkpoints.len() < CHECKPOINTS_KEPT || is_halted {
            return None;
        }
        self.checkpoints.drain(..self.checkpoints.len() - CHECKPOINTS_KEPT);
        let older = self.checkpoints[0];
        self.maybe_start_relocation(older, applied, is_awaited);
        Some(older)
    }

    /// Starts a relocation if that is worthwhile, so that the log before `needs.readers_first_index` can be deleted.
    fn maybe_start_relocation(
        &mut self,
        needs: LogRetentionBounds,
        applied: AppliedView<'_>,
        is_awaited: bool,
    ) {
        if self.relocation.is_some() {
            self.is_relocation_urgent |= is_awaited;
            return;
        }
        if needs.oldest_value_index >= needs.readers_first_index || !applied.replica.is_leader() {
            return;
        }
        if is_relocation_worthwhile(needs, self.relocated_to, applied) {
            self.relocation = Some(Relocation::new(needs.readers_first_index));
            self.is_relocation_urgent = is_awaited;
        }
    }

    /// Returns the maintenance operations that the leader proposes about once a second: a trim, and no-op entries that
    /// allow new checkpoints.
    pub(in crate::core) fn periodic_operations(
        &mut self,
        now: MonotonicTime,
        applied: AppliedView<'_>,
        head: &StateMachine,
        policy: RetentionPolicy,
    ) -> Vec<Operation> {
        if now < self.next_retention_check_at {
            return Vec::new();
        }
        self.next_retention_check_at = now + RETENTION_CHECK_INTERVAL_US;
        let log_time_ms = applied.replica.log_time_ms(now);
        let mut operations = Vec::from_iter(next_trim(policy, applied, head.trim_target(), log_time_ms));
        if self.is_relocation_urgent && self.relocation.is_none() {
            self.is_relocation_urgent = false;
            self.checkpoint_request_index = applied.replica.next_index();
            operations.push(Operation::RelocateValues(RelocateValues::empty(true)));
        }
        // Propose a no-op entry if progress depends on one while clients are idle: to compact old key versions on a
        // full disk, to record the log time, or to allow another checkpoint.
        let is_saved =
            self.checkpoints.back().is_some_and(|needs| needs.applied_index == applied.state.index());
        let is_past_due =
            applied.replica.exhausted_resource().is_some() && head.kv().is_compaction_due(log_time_ms);
        let is_time_unwritten = time_to_log_time_entry_ms(head, policy, log_time_ms) == Some(0);
        if is_past_due || is_time_unwritten || is_saved && self.needs_checkpoint_to_free_space(applied) {
            operations.push(Operation::RelocateValues(RelocateValues::empty(false)));
        }
        operations
    }

    /// Returns the operations that relocate the next slice, if one is due.
    pub(in crate::core) fn next_slice(
        &mut self,
        now: MonotonicTime,
        applied: AppliedView<'_>,
        head: &StateMachine,
        reads: &mut ReadService,
    ) -> Result<Vec<Operation>, ReadError> {
        let relocation = self
            .relocation
            .as_mut()
            .filter(|relocation| now >= self.next_slice_at && !relocation.is_reading_disk);
        let Some(relocation) = relocation else { return Ok(Vec::new()) };
        let (operations, fetches) = relocation.next_slice(applied, head)?;
        // A chain of batches may need a disk read for each one, so only a write or a scan starts a pause.
        if !operations.is_empty() || fetches.is_empty() {
            self.next_slice_at = now + SLICE_INTERVAL_US;
        }
        if !fetches.is_empty() {
            relocation.is_reading_disk = true;
            reads.wait_for_disk(DiskReadWaiter::Relocation, fetches);
        }
        if let Some(done) = self.relocation.take_if(|relocation| relocation.is_done()) {
            self.relocated_to = done.end_index;
        }
        Ok(operations)
    }

    /// Resumes the relocation after its values were read from disk.
    pub(in crate::core) fn resume_relocation(&mut self) {
        if let Some(relocation) = &mut self.relocation {
            relocation.is_reading_disk = false;
        }
    }
}

/// Returns whether relocating frees more than twice what it writes, counting the segments from index `from` on.
fn is_relocation_worthwhile(needs: LogRetentionBounds, from: Index, applied: AppliedView<'_>) -> bool {
    let (log, index_range) = (applied.log(), from..needs.readers_first_index);
    let segments = log.segment_first_indexes().filter(|first| index_range.contains(first)).count() as u64;
    segments * log.settings().segment_bytes > 2 * needs.old_value_bytes
}

/// Returns the milliseconds until the leader writes an entry only to record the log time, or `None` if nothing depends
/// on that time: there are no sessions, no records with an age limit, and no trimmed records.
///
/// After a full cluster restart, log time continues from the last entry. Without such entries, a long lease on an idle
/// cluster would start its TTL again. Brokers also need entries to roll segments and to write checkpoints.
pub(in crate::core) fn time_to_log_time_entry_ms(
    state: &StateMachine,
    policy: RetentionPolicy,
    log_time_ms: u64,
) -> Option<u64> {
    let is_needed = !state.sessions().is_empty()
        || state.topics().next_expiry_ms().is_some()
        || state.first() > Offset(0)
        || policy.age_ms.is_some() && state.end() > Offset(0);
    is_needed.then(|| (state.log_time_ms() + MS_PER_MARK).saturating_sub(log_time_ms))
}

/// Returns the trim that [`RetentionPolicy`] requires, if it goes beyond the offset `first`. Segments that are already
/// trimmed may still exist while they wait for checkpoints.
fn next_trim(
    policy: RetentionPolicy,
    applied: AppliedView<'_>,
    first: Offset,
    log_time_ms: u64,
) -> Option<Operation> {
    // An age limit of 0 keeps only the active segment.
    let bytes = if policy.age_ms == Some(0) { Some(0) } else { policy.bytes };
    // Relocated data is not recent, so it does not count. A trim can extend into the oldest retained segment, up to the
    // next sparse index mark.
    let by_size = bytes.and_then(|bytes| {
        let mut kept_bytes = 0;
        let holds_enough = |&(first, size): &(Index, u64)| {
            kept_bytes += size;
            kept_bytes
                >= bytes.saturating_add(BYTES_PER_MARK as u64 + applied.state.relocated_bytes().since(first))
        };
        applied
            .log()
            .segment_sizes()
            .rev()
            .find(holds_enough)
            .map(|(first, _)| applied.first_offset_from(first))
    });
    let by_age = policy.age_ms.and_then(|age_ms| log_time_ms.checked_sub(age_ms)).map(|since_ms| {
        applied.state.record_times().first_offset_since(since_ms).unwrap_or(applied.machine().end())
    });
    let before = by_size.max(by_age).filter(|before| *before > first)?;
    Some(Operation::Trim(TrimRequest { before, reclaim_now: false }))
}

/// Returns the first index of the second segment. The first segment can be deleted once no earlier entry is needed.
fn second_segment_first_index(applied: AppliedView<'_>) -> Option<Index> {
    applied.log().segment_first_indexes().nth(1)
}

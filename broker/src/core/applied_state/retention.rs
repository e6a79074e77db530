//! When a broker takes the steps that free disk space. `log_pins.rs` and `reclaim_plan.rs` decide which are useful.
//!
//! Every broker requests checkpoints, and rolls its active segment by age. The leader also proposes two kinds of
//! entries, neither of which removes a record:
//!
//! - relocations (`relocation.rs`), which advance the window and copy the live data before it;
//! - no-op entries in an idle log, because each checkpoint needs a new entry. The leader does not know which followers
//!   wait for one, so it writes them with exponential backoff.

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{KeyRange, RemovalId, RetainRequest, Revision, SegmentResourceKind};
use sequor_state::{
    keys::kv::{KeyWrite, KvView},
    ops::{Commit, Operation, RelocateValues},
    state_machine::StateMachine,
};
use sequor_wal::Index;

use super::{
    erasure::segment_roll_deadline_ms,
    indexed_state_machine::AppliedView,
    log_pins::LogPins,
    reclaim_plan::{next_step, reclaim_target},
    relocation::Relocation,
    sparse_index::MS_PER_MARK,
};
use crate::core::{
    HaltReason,
    reads::{DiskReadWaiter, ReadService},
    time::MonotonicTime,
};

/// Interval between two slices of a throttled relocation, in microseconds.
const SLICE_INTERVAL_US: u64 = 10_000;
/// Size of a slice in bytes. An unthrottled relocation writes slices of four times this size.
const SLICE_BYTES: usize = 128 << 10;
/// The first interval between no-op entries, in milliseconds.
const NO_OP_BACKOFF_MS_MIN: u64 = 100;

/// What the next step depends on, apart from the checkpoints. The pins are evaluated again only when this changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PlanInputs {
    last_reclaim_index: Index,
    /// What has last made garbage, while clients wait for space.
    urgent_garbage: Option<(RemovalId, Index, Revision)>,
    is_space_short: bool,
    active_segment_first_index: Option<Index>,
    log_time_s: u64,
    is_disk_full: bool,
    has_spare_segment: bool,
    leader_term: Option<u64>,
}

/// Schedules the checkpoints and relocations that free disk space.
#[derive(Debug, Default)]
pub(in crate::core) struct RetentionScheduler {
    last_plan_inputs: Option<PlanInputs>,
    is_plan_outdated: bool,
    wants_checkpoint: bool,
    /// The log time at which the backoff of the no-op entries began, in milliseconds.
    no_op_backoff_start_ms: Option<u64>,
    relocation: Option<Relocation>,
    /// The relocation is throttled until the log has written this many bytes: its own slices, and one segment.
    throttled_until_log_bytes: u64,
    is_reading_disk: bool,
    /// The index of the last slice that this leader has proposed.
    last_relocation_entry_index: Index,
    next_relocation_slice_at: MonotonicTime,
}

impl RetentionScheduler {
    /// Returns whether a new checkpoint is the next step.
    pub(super) fn wants_checkpoint(&self) -> bool {
        self.wants_checkpoint
    }

    /// Returns whether a checkpoint or a relocation is still to come.
    pub(super) fn is_reclaiming_space(&self, applied: AppliedView<'_>) -> bool {
        self.wants_checkpoint
            || self.relocation.is_some()
            || applied.state.applied_index() < self.last_relocation_entry_index
    }

    /// Makes the next [`RetentionScheduler::replan_and_check_segment_roll`] evaluate the pins, because the checkpoints
    /// have changed.
    pub(super) fn invalidate_plan(&mut self) {
        self.is_plan_outdated = true;
    }

    /// Determines the next step. Returns whether the active segment is to be rolled (`erasure.rs`).
    pub(in crate::core) fn replan_and_check_segment_roll(
        &mut self,
        pins: &LogPins,
        applied: AppliedView<'_>,
    ) -> bool {
        let state = applied.machine();
        let inputs = PlanInputs {
            last_reclaim_index: state.last_reclaim_index(),
            urgent_garbage: are_writes_rejected(applied).then(|| {
                (
                    state.topics().removals().upper_bound().id,
                    state.last_abort_index(),
                    state.kv().oldest_revision(),
                )
            }),
            is_space_short: applied.replica.is_space_short(),
            active_segment_first_index: applied.log().segment_first_indexes().next_back(),
            log_time_s: state.log_time_ms() / 1000,
            is_disk_full: applied.replica.local_or_quorum_shortage().is_some(),
            has_spare_segment: applied.replica.has_spare_segment(),
            leader_term: applied.replica.is_leader().then(|| applied.replica.term()),
        };
        let before = self.last_plan_inputs.replace(inputs);
        if !std::mem::take(&mut self.is_plan_outdated) && before == Some(inputs) {
            return false;
        }

        let before = before.unwrap_or(inputs);
        let wanted_checkpoint = std::mem::replace(&mut self.wants_checkpoint, pins.wants_checkpoint(applied));
        let is_new_term = before.leader_term != inputs.leader_term;
        if self.wants_checkpoint && (!wanted_checkpoint || is_new_term)
            || before.last_reclaim_index != inputs.last_reclaim_index
                && (self.wants_checkpoint || state.is_reclaim_urgent())
            || before.urgent_garbage != inputs.urgent_garbage
            || before.is_space_short != inputs.is_space_short
        {
            self.no_op_backoff_start_ms = Some(state.log_time_ms());
        }

        // Another leader may have dropped slices. On a disk that has become full, the rest may not fit.
        if is_new_term || inputs.is_disk_full && !before.is_disk_full {
            self.abort_relocation();
        }

        if inputs.leader_term.is_some() && self.relocation.is_none() {
            self.relocation = self.next_relocation(pins, applied);
            inject_bug!(NoRelocation, self.relocation = None);
            self.throttled_until_log_bytes =
                applied.log().counters().synced_block_bytes + applied.log().settings().segment_bytes;
        }
        segment_roll_deadline_ms(applied).is_some_and(|roll_ms| roll_ms <= state.log_time_ms())
    }

    /// Returns the next relocation, if one is worthwhile according to a checkpoint that includes the previous one.
    fn next_relocation(&self, pins: &LogPins, applied: AppliedView<'_>) -> Option<Relocation> {
        let state = applied.machine();
        let newest = pins
            .newest_checkpoint()
            .filter(|newest| newest.applied_index >= self.last_relocation_entry_index)?;
        // Copies of held entries free nothing. They would fill the disk, which ends the hold and fails its transfer.
        let held_index = pins
            .first_held_index(applied.log())
            .filter(|_| applied.replica.is_space_short() && applied.replica.can_defer_reclaim());
        // Beside a transfer and on a full disk, the previous step must first return its space.
        let awaits_space = self.wants_checkpoint
            && (held_index.is_some() || applied.replica.local_or_quorum_shortage().is_some());
        if awaits_space || state.trim_progress() < state.trim_target() {
            return None;
        }
        let target = reclaim_target(applied, newest, pins.window.reclaim_limit(applied))?;
        let step = next_step(applied, newest, target.min(held_index.unwrap_or(target)))?;
        Some(Relocation::new(step, newest.has_live_data_before(step.end_index)))
    }

    /// Ends the relocation, because a slice may be lost. A later one copies what is left.
    pub(in crate::core) fn abort_relocation(&mut self) {
        self.relocation = None;
        self.last_relocation_entry_index = 0;
        self.is_plan_outdated = true;
    }

    /// Resumes the relocation after a disk read.
    pub(in crate::core) fn resume_relocation(&mut self) {
        self.is_reading_disk = false;
    }

    /// Returns the operations of the next entry that the leader proposes for retention, if one is due.
    pub(in crate::core) fn due_operations(
        &mut self,
        now: MonotonicTime,
        applied: AppliedView<'_>,
        head: &StateMachine,
        reads: &mut ReadService,
    ) -> Result<Vec<Operation>, HaltReason> {
        if applied.replica.local_or_quorum_shortage() == Some(SegmentResourceKind::Checkpoint)
            && let Some(operations) = final_compaction_operations(head.kv())
        {
            return Ok(operations);
        }

        let slice = self.next_relocation_slice(now, applied, head, reads)?;
        if slice.is_empty() && self.is_no_op_due(applied, head, applied.replica.log_time_ms(now)) {
            return Ok(vec![Operation::RelocateValues(RelocateValues::empty(false))]);
        }
        Ok(slice)
    }

    /// Returns the milliseconds until the leader writes a no-op entry in an idle log, or `None` if nothing needs one.
    ///
    /// Such entries also record the log time, which continues from the last entry after a full cluster restart. Without
    /// them, a long lease on an idle cluster would start its TTL again.
    pub(in crate::core) fn time_to_no_op_entry_ms(
        &self,
        state: &StateMachine,
        log_time_ms: u64,
    ) -> Option<u64> {
        let needs_log_time = !state.sessions().is_empty()
            || state.topics().next_retention_expiry_ms().is_some()
            || state.staging().next_deadline_ms().is_some()
            || state.topics().last_removed_record_index() > 0;
        let elapsed_ms =
            self.no_op_backoff_start_ms.map(|start_ms| state.log_time_ms().saturating_sub(start_ms));
        let backoff_ms = elapsed_ms.filter(|ms| *ms < MS_PER_MARK).map(|ms| ms.max(NO_OP_BACKOFF_MS_MIN));
        let interval_ms = backoff_ms.or(needs_log_time.then_some(MS_PER_MARK))?;
        Some((state.log_time_ms() + interval_ms).saturating_sub(log_time_ms))
    }

    fn is_no_op_due(&self, applied: AppliedView<'_>, head: &StateMachine, log_time_ms: u64) -> bool {
        let replica = applied.replica;
        // While clients cannot write, only these entries compact old key versions, and remove them from the state.
        let frees_versions = || {
            are_writes_rejected(applied)
                && replica.can_write_essential_entries()
                && (head.kv().is_compaction_due(log_time_ms)
                    && head.kv().oldest_revision() < head.kv().revision()
                    || head.kv().has_unfreed_versions())
        };
        applied.state.applied_index() + 1 == replica.next_index()
            && (self.time_to_no_op_entry_ms(head, log_time_ms) == Some(0) || frees_versions())
    }

    /// Returns the operations that relocate the next slice, if one is due. Only one slice is in flight.
    fn next_relocation_slice(
        &mut self,
        now: MonotonicTime,
        applied: AppliedView<'_>,
        head: &StateMachine,
        reads: &mut ReadService,
    ) -> Result<Vec<Operation>, HaltReason> {
        let is_due = now >= self.next_relocation_slice_at
            && !self.is_reading_disk
            && applied.replica.can_write_reclaim_entries()
            && applied.state.applied_index() >= self.last_relocation_entry_index;
        let Some(relocation) = self.relocation.as_mut().filter(|_| is_due) else { return Ok(Vec::new()) };

        let is_throttled = !is_reclaim_urgent(applied)
            && applied.log().counters().synced_block_bytes < self.throttled_until_log_bytes;
        let bytes_max = if is_throttled { SLICE_BYTES } else { 4 * SLICE_BYTES };
        let bytes_max = bytes_max.min(applied.log().settings().entry_data_bytes_max() / 8);
        let (operations, fetches) = relocation.next_slice(applied, head, bytes_max)?;
        if !operations.is_empty() {
            self.last_relocation_entry_index = applied.replica.next_index();
            let bytes = operations.iter().map(Operation::encoded_bytes_max).sum::<usize>() as u64;
            self.throttled_until_log_bytes += bytes;
            applied.replica.volume.record_relocation(bytes);
        }

        // A chain of batches may need a disk read for each one, so only a write or a scan starts a pause.
        if is_throttled && (!operations.is_empty() || fetches.is_empty()) {
            self.next_relocation_slice_at = now + SLICE_INTERVAL_US;
        }
        if !fetches.is_empty() {
            self.is_reading_disk = true;
            reads.wait_for_disk(DiskReadWaiter::Relocation, fetches);
        }
        self.relocation.take_if(|relocation| relocation.is_done());
        Ok(operations)
    }
}

/// Returns the operations that free the last old versions, if the history is compacted up to the newest revision.
///
/// A compaction keeps what its own revision has deleted, and clients cannot write a later revision while the state is
/// too large. So the leader creates a revision that changes no key, and compacts up to that one.
fn final_compaction_operations(kv: &KvView) -> Option<Vec<Operation>> {
    (kv.oldest_revision() == kv.revision() && kv.old_version_count() > 0 && !kv.has_unfreed_versions()).then(
        || {
            let no_keys = KeyWrite::Delete { keys: KeyRange::between("-", "-"), count: 0 };
            vec![
                Operation::Commit(Commit::new_internal(kv.revision(), vec![no_keys], Default::default())),
                Operation::Retain(RetainRequest {
                    oldest: Some(kv.revision().plus(1)),
                    history_ms: None,
                    history_bytes: None,
                }),
            ]
        },
    )
}

/// Returns whether clients wait for disk space, because the disk is full or because one has asked for a trim.
pub(super) fn is_reclaim_urgent(applied: AppliedView<'_>) -> bool {
    are_writes_rejected(applied) || applied.machine().is_reclaim_urgent()
}

/// Returns whether at least the appends are rejected for lack of space.
pub(super) fn are_writes_rejected(applied: AppliedView<'_>) -> bool {
    applied.replica.local_or_quorum_shortage().is_some() || applied.replica.append_rejection().is_some()
}

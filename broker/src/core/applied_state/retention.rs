//! Retention: when a broker takes the steps that free disk space. `log_pins.rs` decides which steps are useful.
//!
//! Every broker requests checkpoints, and rolls its active segment by age. The leader also proposes three kinds of
//! entries:
//!
//! - trims, as the [`RetentionPolicy`] requires;
//! - relocations (`relocation.rs`), which are a form of log compaction;
//! - no-op entries in an idle log, because each checkpoint needs a new entry. The leader does not know which followers
//!   wait for one, so it writes them with exponential backoff.

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{KeyRange, Offset, RetainRequest, Revision, SegmentResourceKind, TrimRequest};
use sequor_state::{
    keys::kv::{KeyWrite, KvView},
    ops::{Commit, Operation, RelocateValues},
    state_machine::StateMachine,
};
use sequor_wal::Index;

use super::{
    erasure::segment_roll_deadline_ms,
    indexed_state_machine::AppliedView,
    log_pins::{LogPins, staged_relocation_end_index},
    relocation::Relocation,
    sparse_index::{BYTES_PER_MARK, MS_PER_MARK},
};
use crate::core::{
    HaltReason, RetentionPolicy,
    reads::{DiskReadWaiter, ReadService},
    time::MonotonicTime,
};

/// Interval between two slices of a throttled relocation, in microseconds.
const SLICE_INTERVAL_US: u64 = 10_000;
/// Size of a slice in bytes. An unthrottled relocation writes slices of four times this size.
const SLICE_BYTES: usize = 128 << 10;
/// The leader checks the retention policy after this many microseconds, or after [`TRIM_CHECK_BYTES`] of log.
const TRIM_CHECK_INTERVAL_US: u64 = 1_000_000;
const TRIM_CHECK_BYTES: u64 = 4 << 20;
/// The first interval between no-op entries, in milliseconds.
const NO_OP_BACKOFF_MS_MIN: u64 = 100;

/// What the next step depends on, apart from the checkpoints. The pins are evaluated again only when this changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PlanInputs {
    last_reclaim_index: Index,
    urgent_record_expiry_index: Option<Index>,
    active_segment_first_index: Option<Index>,
    oldest_revision: Revision,
    log_time_s: u64,
    is_disk_full: bool,
    has_spare_segment: bool,
    leader_term: Option<u64>,
}

/// Schedules the checkpoints, trims and relocations that free disk space.
#[derive(Debug, Default)]
pub(in crate::core) struct RetentionScheduler {
    policy: RetentionPolicy,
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
    next_trim_check_at: MonotonicTime,
    trim_check_at_log_bytes: u64,
}

impl RetentionScheduler {
    pub(in crate::core) fn new(policy: RetentionPolicy) -> Self {
        Self { policy, ..Self::default() }
    }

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
            urgent_record_expiry_index: applied
                .replica
                .local_or_quorum_shortage()
                .map(|_| state.last_record_expiry_index()),
            active_segment_first_index: applied.log().segment_first_indexes().next_back(),
            oldest_revision: state.kv().oldest_revision(),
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
        {
            self.no_op_backoff_start_ms = Some(state.log_time_ms());
        }

        // Another leader may have dropped slices. On a disk that has become full, the rest may not fit.
        if is_new_term || inputs.is_disk_full && !before.is_disk_full {
            self.abort_relocation();
        }

        if inputs.leader_term.is_some() && self.relocation.is_none() {
            let of_staged_batches = || {
                let is_applied = applied.state.applied_index() >= self.last_relocation_entry_index;
                is_applied.then(|| staged_relocation_end_index(applied))?.map(Relocation::of_staged_batches)
            };
            self.relocation =
                self.next_relocation_end(pins, applied).map(Relocation::new).or_else(of_staged_batches);
            inject_bug!(NoRelocation, self.relocation = None);
            self.throttled_until_log_bytes =
                applied.log().counters().synced_block_bytes + applied.log().settings().segment_bytes;
        }
        segment_roll_deadline_ms(applied, self.policy).is_some_and(|roll_ms| roll_ms <= state.log_time_ms())
    }

    /// Returns the index before which the next relocation copies the live data. On a full disk, each relocation copies
    /// only what fits into the preallocated segments, and the segments that it frees make room for the next one.
    fn next_relocation_end(&self, pins: &LogPins, applied: AppliedView<'_>) -> Option<Index> {
        let newest = pins
            .newest_checkpoint()
            .filter(|newest| newest.applied_index >= self.last_relocation_entry_index)?;
        let target = pins.relocation_end_index(applied)?;
        if applied.replica.local_or_quorum_shortage().is_none() {
            return Some(target);
        }
        if self.wants_checkpoint {
            return None;
        }

        let bytes_max = applied.replica.relocation_budget_bytes();
        let mut bytes = 0;
        let first_excess = newest.live_bytes_by_index.range(..target).find(|(_, live)| {
            bytes += **live;
            bytes > bytes_max
        });
        Some(first_excess.map_or(target, |(index, _)| *index))
            .filter(|end| *end > newest.first_needed_index())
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
        if let Some(trim) = self.due_trim(now, applied, head) {
            return Ok(vec![Operation::Trim(trim)]);
        }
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
            || state.first_offset() > Offset(0)
            || self.policy.age_ms.is_some() && state.end_offset() > Offset(0);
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
            replica.local_or_quorum_shortage().is_some()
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
            && applied.state.applied_index() >= self.last_relocation_entry_index;
        let Some(relocation) = self.relocation.as_mut().filter(|_| is_due) else { return Ok(Vec::new()) };

        let is_throttled = !is_reclaim_urgent(applied)
            && applied.log().counters().synced_block_bytes < self.throttled_until_log_bytes;
        let bytes_max = if is_throttled { SLICE_BYTES } else { 4 * SLICE_BYTES };
        let bytes_max = bytes_max.min(applied.log().settings().entry_data_bytes_max() / 8);
        let (operations, fetches) = relocation.next_slice(applied, head, bytes_max)?;
        if !operations.is_empty() {
            self.last_relocation_entry_index = applied.replica.next_index();
            self.throttled_until_log_bytes +=
                operations.iter().map(Operation::encoded_bytes_max).sum::<usize>() as u64;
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

    /// Returns the trim that the policy requires, if a check is due.
    fn due_trim(
        &mut self,
        now: MonotonicTime,
        applied: AppliedView<'_>,
        head: &StateMachine,
    ) -> Option<TrimRequest> {
        let written_bytes = applied.log().counters().synced_block_bytes;
        if now < self.next_trim_check_at && written_bytes < self.trim_check_at_log_bytes {
            return None;
        }
        self.next_trim_check_at = now + TRIM_CHECK_INTERVAL_US;
        self.trim_check_at_log_bytes = written_bytes + TRIM_CHECK_BYTES;

        // An age limit of 0 keeps only the active segment.
        let bytes = if self.policy.age_ms == Some(0) { Some(0) } else { self.policy.keep_bytes };
        let first_index = bytes.and_then(|bytes| size_retention_start_index(applied, bytes));
        let by_size = first_index.map(|index| applied.first_indexed_offset_from(index));
        let since_ms =
            self.policy.age_ms.and_then(|age_ms| applied.replica.log_time_ms(now).checked_sub(age_ms));
        let by_age = since_ms.map(|since_ms| {
            applied
                .state
                .record_times()
                .first_offset_since(since_ms)
                .unwrap_or(applied.machine().end_offset())
        });
        let before = by_size.max(by_age).filter(|before| *before > head.trim_target())?;
        Some(TrimRequest { before, reclaim_now: false })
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
                Operation::Retain(RetainRequest { oldest: Some(kv.revision().plus(1)), history_ms: None }),
            ]
        },
    )
}

/// Returns whether clients wait for disk space, because the disk is full or because one has asked for a trim.
pub(super) fn is_reclaim_urgent(applied: AppliedView<'_>) -> bool {
    applied.replica.local_or_quorum_shortage().is_some() || applied.machine().is_reclaim_urgent()
}

/// Returns the first index of the fewest newest segments that hold `bytes` bytes, or `None` if the log is smaller.
///
/// Relocated data is not recent, so it does not count. A trim can extend into the oldest of these segments, up to the
/// next sparse index mark.
pub(super) fn size_retention_start_index(applied: AppliedView<'_>, bytes: u64) -> Option<Index> {
    let mut kept_bytes = 0;
    let holds_enough = |&(first, size): &(Index, u64)| {
        kept_bytes += size;
        kept_bytes
            >= bytes
                .saturating_add(BYTES_PER_MARK as u64 + applied.state.relocated_bytes().bytes_since(first))
    };
    applied.log().segment_size_lower_bounds().rev().find(holds_enough).map(|(first, _)| first)
}

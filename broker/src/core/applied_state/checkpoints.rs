//! The driver's interface for writing checkpoints and deleting the log before them (`log_pins.rs`).

use sequor_protocol::{ResourceUsage, RetentionStatus, SegmentResourceKind, SpacePressure, TopicErasure};
use sequor_wal::{Checkpoint, DeleteSegmentsTask, Index};

use super::{erasure, indexed_state_machine::AppliedView, retention::is_reclaim_urgent};
use crate::core::{
    BrokerCore, CoreStartupState, HaltReason, StatePins, TransferId, leader::CheckpointSize,
    replica::volume::VolumeSample, time::MonotonicTime,
};

/// The holds of transfers keep nothing while the disk has less free space than this many segments.
const FREE_SEGMENTS_MIN: u64 = 3;

impl BrokerCore {
    /// Returns an immutable copy of the state as of [`BrokerCore::applied_index`]. It shares memory with the core.
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::Log`] if the last applied entry cannot be read from the log.
    pub fn capture_state(&self) -> Result<CoreStartupState, HaltReason> {
        self.state.capture_state(
            self.log(),
            self.log_pins.newest_checkpoint().map_or(0, StatePins::first_needed_index),
        )
    }

    /// Returns the checkpoint of the cluster's initial state, which every data directory starts with.
    #[must_use]
    pub fn initial_checkpoint(&self) -> Checkpoint {
        self.state.machine().initial_config().to_checkpoint(self.settings.cluster)
    }

    /// Returns a checkpoint of the state as of [`BrokerCore::applied_index`].
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::Log`] if the last applied entry cannot be read from the log.
    pub fn checkpoint(&self) -> Result<Checkpoint, HaltReason> {
        Ok(self.capture_state()?.to_checkpoint())
    }

    /// Returns whether this broker has a checkpoint other than the cluster's initial state.
    pub(in crate::core) fn has_checkpoint(&self) -> bool {
        self.log_pins.newest_checkpoint().is_some_and(|pins| pins.applied_index > 0)
    }

    /// Returns the size limit of the window in bytes, unless it depends on a volume that is not measured.
    #[must_use]
    pub fn window_bytes_max(&self) -> Option<u64> {
        self.settings.window.bytes_max(self.applied_view())
    }

    /// Records the free space of the volume in bytes. Without these calls, the broker notices only a full disk.
    pub fn set_free_disk_bytes(&mut self, now: MonotonicTime, free: u64) -> SpacePressure {
        let state = self.state.machine();
        let live = state.topics().stored_bytes()
            + state.staging().open_transactions().map(|transaction| transaction.bytes).sum::<u64>()
            + self.log_pins.newest_checkpoint().map_or(0, |newest| newest.live_key_bytes);
        self.replica.update_volume(now, VolumeSample { free, live, is_deleting: self.is_deleting_segments })
    }

    /// Returns whether a checkpoint is due, given that the latest one is at index `newest`. One is due after `every`
    /// entries, or earlier if it would free disk space.
    #[must_use]
    pub fn is_checkpoint_due(&self, newest: Index, every: u64) -> bool {
        // Wait until the last applied entry is durable, so that the log still contains it after a power failure.
        let is_durable = self.state.applied_index() <= self.log().durable_index();
        is_durable
            && self.state.applied_index() > newest
            && (self.state.applied_index() - newest >= every
                || self.is_checkpoint_awaited_by_peer(newest)
                || self.retention.wants_checkpoint())
    }

    /// Returns whether clients wait for disk space, because the disk is full or because one has trimmed records.
    #[must_use]
    pub fn is_disk_reclaim_urgent(&self) -> bool {
        is_reclaim_urgent(self.applied_view())
    }

    /// Returns a counter of bytes. Its change over some entries estimates what they add to the size of a checkpoint.
    #[must_use]
    pub fn checkpoint_growth_bytes(&self) -> u64 {
        self.state.checkpoint_growth_bytes()
    }

    /// Records the size and the limit of the newest checkpoint, and an upper estimate of the bytes that the later
    /// entries add to it. Without these calls, principals have no share of that limit.
    pub fn set_checkpoint_size(&mut self, usage: ResourceUsage, growth_bytes: u64) {
        self.checkpoint_size = Some(CheckpointSize { usage, growth_bytes });
    }

    /// Sets the resource that further checkpoints would lack if the state grew. While there is one, this broker behaves
    /// as if its disk were full, so that it can still write the checkpoints that a trim needs.
    pub fn set_checkpoint_shortage(&mut self, now: MonotonicTime, shortage: Option<SegmentResourceKind>) {
        self.replica.set_checkpoint_shortage(now, shortage);
    }

    /// Returns what keeps this broker's segments on its disk.
    #[must_use]
    pub fn retention_status(&self) -> RetentionStatus {
        RetentionStatus {
            pins: self.log_pins.pins_by_holder(self.applied_view()),
            is_reclaiming: self.is_deleting_segments
                || self.retention.is_reclaiming_space(self.applied_view())
                || self.log_pins.deletable_end_index(self.log()).is_some(),
            has_usable_checkpoint: self.log_pins.is_checkpoint_covered_by_log(self.log()),
            space: self.replica.volume.status(),
            relocated_bytes: self.state.relocated_bytes(),
        }
    }

    /// Ends or suspends the holds of transfers that have expired, or for which the disk has no room.
    pub(in crate::core) fn expire_or_suspend_log_holds(&mut self, now: MonotonicTime) {
        let free_bytes_min = FREE_SEGMENTS_MIN * self.log().settings().segment_bytes;
        let is_low = self.host_stats.disk_space.is_some_and(|space| space.free < free_bytes_min)
            || self.replica.volume.is_in_headroom;
        // Deleting held segments frees space, descriptors and mappings, but does not make the state smaller.
        let exhausted =
            self.replica.exhausted_resource().filter(|kind| *kind != SegmentResourceKind::Checkpoint);
        self.log_pins.holds.expire_or_suspend(now, is_low || exhausted.is_some());
    }

    /// Determines the next step that frees disk space, and rolls the active segment if it is old.
    pub(in crate::core) fn plan_disk_reclaim(&mut self) {
        let applied = AppliedView { state: &self.state, replica: &self.replica, budget: &self.work_budget };
        if self.retention.replan_and_check_segment_roll(&self.log_pins, applied) {
            self.roll_segment();
        }
    }

    /// Estimates when the removed records of a topic leave this broker's disk. Returns `None` for an unknown topic.
    pub(in crate::core) fn estimate_topic_erasure(
        &self,
        now: MonotonicTime,
        name: &str,
    ) -> Option<TopicErasure> {
        let topic = self.state.machine().topics().get(name)?;
        Some(erasure::estimate_topic_erasure(
            topic,
            self.applied_view(),
            &self.log_pins,
            self.replica.log_time_ms(now),
        ))
    }

    /// Keeps the entries from `first_index` on for a transfer, as far as the log still has them. A further call moves
    /// the hold, and renews its lease of [`HOLD_LEASE_US`](crate::core::HOLD_LEASE_US). The broker still deletes held
    /// entries if they would double the size of its log, or if its disk is nearly full.
    pub fn hold_log_for_transfer(&mut self, now: MonotonicTime, transfer: TransferId, first_index: Index) {
        self.log_pins.holds.acquire_or_renew(
            now,
            transfer,
            first_index,
            self.replica.log(),
            self.window_bytes_max(),
        );
    }

    /// Ends the hold of a transfer, if it has one.
    pub fn release_log_hold(&mut self, transfer: TransferId) {
        self.log_pins.holds.release(transfer);
    }

    /// Starts a new segment with the next entry.
    pub fn roll_segment(&mut self) {
        self.replica.log_mut().roll_segment();
    }

    /// Records that a checkpoint with these pins is durable. The log is retained for the last `CHECKPOINTS_KEPT` ones.
    pub fn handle_checkpoint_durable(&mut self, pins: StatePins) {
        self.log_pins.record_checkpoint(pins, self.state.machine().log_time_ms());
        self.retention.invalidate_plan();
        self.plan_disk_reclaim();
    }

    /// Returns a task that deletes the segments that nothing pins, if there are any. Any thread can run it. Then call
    /// [`BrokerCore::handle_segments_removed`].
    pub fn poll_segment_deletion(&mut self) -> Option<DeleteSegmentsTask> {
        let first_kept = self
            .log_pins
            .deletable_end_index(self.log())
            .filter(|_| self.halt.is_none() && !self.replica.is_quarantined())?;
        let checkpoint = self.log_pins.oldest_checkpoint()?.clone();
        let bytes_before = self.log().total_segment_bytes();
        let deletion = self.replica.log_mut().drop_segments_before(first_kept)?;
        self.is_deleting_segments = true;
        self.counters.removed_bytes += bytes_before - self.log().total_segment_bytes();
        self.state.on_log_trimmed(self.replica.log().first_index(), checkpoint);
        Some(deletion)
    }

    /// Records that segment files were deleted from the start of the log.
    pub fn handle_segments_removed(&mut self) {
        self.is_deleting_segments = false;
        self.replica.reset_preallocation_backoff();
    }

    /// Stops relying on the existing checkpoints after one was found corrupt. No segment is deleted until there are
    /// `CHECKPOINTS_KEPT` new ones.
    pub fn invalidate_checkpoints(&mut self) {
        self.log_pins.invalidate_checkpoints();
        self.retention.invalidate_plan();
    }
}

//! The driver's interface for writing checkpoints and deleting the log before them (`retention.rs`).

use sequor_protocol::TopicErasure;
use sequor_wal::{Checkpoint, DeleteSegmentsTask, Index};

use super::{erasure, indexed_state_machine::AppliedView};
use crate::core::{
    BrokerCore, CoreStartupState, HaltReason, LogRetentionBounds, RetentionPolicy, TransferId,
    time::MonotonicTime,
};

impl BrokerCore {
    /// Returns an immutable copy of the state as of [`BrokerCore::applied_index`]. It shares memory with the core.
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::Log`] if the last applied entry cannot be read from the log.
    pub fn freeze(&self) -> Result<CoreStartupState, HaltReason> {
        self.state.freeze(self.log(), self.retention.next_log_start_bound())
    }

    /// Returns the checkpoint of the cluster's initial state, which every data directory starts with.
    #[must_use]
    pub fn initial_checkpoint(&self) -> Checkpoint {
        self.state.machine().initial_config().checkpoint(self.settings.cluster)
    }

    /// Returns a checkpoint of the state as of [`BrokerCore::applied_index`].
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::Log`] if the last applied entry cannot be read from the log.
    pub fn checkpoint(&self) -> Result<Checkpoint, HaltReason> {
        Ok(self.freeze()?.checkpoint())
    }

    /// Returns the retention policy that this broker applies as the leader.
    #[must_use]
    pub fn retention_policy(&self) -> RetentionPolicy {
        self.settings.retention
    }

    /// Returns whether a checkpoint is due, given that the latest one is at index `newest`. One is due after `every`
    /// entries, or earlier if it would free disk space.
    #[must_use]
    pub fn is_checkpoint_due(&self, newest: Index, every: u64) -> bool {
        // Wait until the last applied entry is durable, so that the log still contains it after a power failure.
        let is_durable = self.state.index() <= self.log().durable();
        is_durable
            && self.state.index() > newest
            && (self.state.index() - newest >= every
                || self.is_checkpoint_awaited_by_peer(newest)
                || newest < self.retention.wanted_checkpoint_index()
                || self.needs_checkpoint_to_free_space())
    }

    /// Returns whether a new checkpoint is urgently needed to delete old segments, because the disk is full or a client
    /// has trimmed records and waits for the space.
    #[must_use]
    pub fn needs_checkpoint_to_free_space(&self) -> bool {
        self.retention.needs_checkpoint_to_free_space(self.applied())
    }

    /// Rolls the active segment if it is old (`erasure.rs`), and requests the checkpoints that a quiet log needs.
    pub(in crate::core) fn check_segment_ages(&mut self) {
        let applied =
            AppliedView { state: &self.state, replica: &self.replica, work_units: &self.work_units };
        if self.retention.check_segment_ages(applied, self.settings.retention) {
            self.roll_segment();
        }
    }

    /// Estimates when the removed records of a topic leave this broker's disk. Returns `None` for an unknown topic.
    pub(in crate::core) fn estimate_erasure(&self, now: MonotonicTime, name: &str) -> Option<TopicErasure> {
        let (topic, applied) = (self.state.machine().topics().get(name)?, self.applied());
        let retention = (self.settings.retention, self.retention.is_blocked(applied));
        Some(erasure::estimate(topic, applied, retention, self.replica.log_time_ms(now)))
    }

    /// Keeps the entries from `first_index` on for a transfer, as far as the log still has them. A further call moves
    /// the hold, and renews its lease of [`HOLD_LEASE_US`](crate::core::HOLD_LEASE_US). The broker still deletes held
    /// entries if they would double the size of its log, or if its disk is nearly full.
    pub fn hold_log(&mut self, now: MonotonicTime, transfer: TransferId, first_index: Index) {
        self.holds.hold(now, transfer, first_index, self.replica.log(), self.settings.retention);
    }

    /// Ends the hold of a transfer, if it has one.
    pub fn release_log(&mut self, transfer: TransferId) {
        self.holds.release(transfer);
    }

    /// Starts a new segment with the next entry.
    pub(crate) fn roll_segment(&mut self) {
        self.replica.log_mut().roll_segment();
    }

    /// Records that a checkpoint is durable. `needs` names the earliest log entries that it depends on. The log is
    /// retained only for the last `CHECKPOINTS_KEPT` checkpoints.
    ///
    /// Returns a task that deletes the segments that are no longer needed, if there are any. Any thread can run it.
    /// Pass its result to [`BrokerCore::handle_segments_removed`].
    pub fn handle_checkpoint(&mut self, needs: LogRetentionBounds) -> Option<DeleteSegmentsTask> {
        let applied =
            AppliedView { state: &self.state, replica: &self.replica, work_units: &self.work_units };
        let older = self.retention.record_checkpoint(needs, applied, self.halt.is_some())?;
        let needed = older.first_needed_index();
        let first_kept = self.holds.pins(self.log(), needed).map(|(_, index)| index).fold(needed, Index::min);
        let removal = self.replica.log_mut().drop_segments_before(first_kept)?;
        self.retention.set_removing(true);
        self.state.on_log_trimmed(self.replica.log().first_index(), older);
        Some(removal)
    }

    /// Records that `segments` segment files were deleted from the start of the log.
    pub fn handle_segments_removed(&mut self, segments: u64) {
        self.retention.set_removing(false);
        self.counters.removed_bytes += segments * self.log().settings().segment_bytes;
    }

    /// Stops relying on the existing checkpoints after one was found corrupt. No segment is deleted until there are
    /// `CHECKPOINTS_KEPT` new ones.
    pub fn invalidate_checkpoints(&mut self) {
        self.retention.invalidate_checkpoints();
    }
}

//! What a driver asks of the core to write checkpoints, and to remove the log before them (`retention.rs`).

use sequor_wal::{Checkpoint, Index, Removal};

use super::state::Applied;
use crate::core::{Core, Halt, Needs, Start};

impl Core {
    /// The state up to [`Core::applied_index`], as it is now. It shares its memory with the core.
    ///
    /// # Errors
    /// [`Halt::Log`] if the log cannot be read there.
    pub fn freeze(&self) -> Result<Start, Halt> {
        self.state.freeze(self.log(), self.retention.removes_before())
    }

    /// The checkpoint of the state before the first entry, as every data directory has it.
    #[must_use]
    pub fn first_checkpoint(&self) -> Checkpoint {
        self.state.machine().genesis().checkpoint(self.settings.cluster)
    }

    /// A checkpoint of the state up to [`Core::applied_index`].
    ///
    /// # Errors
    /// As of [`Core::freeze`].
    pub fn checkpoint(&self) -> Result<Checkpoint, Halt> {
        Ok(self.freeze()?.checkpoint())
    }

    /// Whether it is time for a checkpoint, if the newest one holds the state after the entry `newest`. One is due
    /// after `every` entries, and at once if it helps to make room.
    #[must_use]
    pub fn is_checkpoint_due(&self, newest: Index, every: u64) -> bool {
        // After a power cut, the log must hold the entry after which the state holds.
        let is_durable = self.state.index() <= self.log().durable();
        is_durable
            && self.state.index() > newest
            && (self.state.index() - newest >= every || self.is_held_by_checkpoints())
    }

    /// Whether this broker needs new checkpoints now, to remove a part of its log. It needs them if it lacks room, or
    /// if a client has trimmed records and waits for the disk space.
    #[must_use]
    pub fn is_held_by_checkpoints(&self) -> bool {
        self.retention.is_held_by_checkpoints(self.applied())
    }

    /// Notes that a checkpoint with these needs is durable. Older ones than the last `CHECKPOINTS_KEPT` may be gone.
    ///
    /// Returns an order to remove the part of the log that nobody needs any more. Any thread can run it.
    /// [`Core::handle_removed`] takes the result.
    pub fn handle_checkpoint(&mut self, needs: Needs) -> Option<Removal> {
        let applied = Applied { state: &self.state, replica: &self.replica, effort: &self.effort };
        let older = self.retention.take_checkpoint(needs, applied, self.halt.is_some())?;
        let removal = self.replica.log_mut().drop_segments_before(older.first());
        let removal = removal.map_err(|error| self.halt(Halt::Log(error))).ok()??;
        self.retention.set_removing(true);
        self.state.cut(self.replica.log().first_index(), older);
        Some(removal)
    }

    /// Notes that so many files were removed from the beginning of the log.
    pub fn handle_removed(&mut self, segments: u64) {
        self.retention.set_removing(false);
        self.counters.removed_bytes += segments * self.log().settings().segment_bytes;
    }

    /// Notes that a checkpoint is damaged: the log stays as it is until there are `CHECKPOINTS_KEPT` new ones.
    pub fn forget_checkpoints(&mut self) {
        self.retention.forget_checkpoints();
    }
}

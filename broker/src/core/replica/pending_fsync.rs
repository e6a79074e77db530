//! Tracks how long the fsync in flight has taken, and what the leader must do about a stall. `disk_stall.rs` explains
//! the rules.

use crate::core::time::MonotonicTime;

/// Number of election timeouts after which a stalled leader steps down unconditionally, because its peers' reports may
/// be wrong.
const STALL_ELECTION_TIMEOUTS_MAX: u64 = 100;

/// The action that a leader takes for a slow fsync, in order of escalation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SlowFsyncAction {
    Nothing,
    RejectWrites,
    TransferLeadership,
    StepDown,
}

/// The fsync that is in flight, or that is needed but blocked.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingSync {
    pub(super) started_at: MonotonicTime,
    /// The time since which the other voters could form a quorum without this broker.
    peers_have_quorum_since: MonotonicTime,
    /// When the core last checked this fsync.
    last_checked: MonotonicTime,
    action: SlowFsyncAction,
}

impl PendingSync {
    pub(super) fn new(now: MonotonicTime) -> Self {
        Self {
            started_at: now,
            peers_have_quorum_since: now,
            last_checked: now,
            action: SlowFsyncAction::Nothing,
        }
    }

    /// Returns whether the fsync has taken so long that a leader stops writing.
    pub(super) fn is_stalled(&self) -> bool {
        self.action >= SlowFsyncAction::RejectWrites
    }

    /// Returns the action that the leader must take now because of this slow fsync.
    pub(super) fn due_action(
        &mut self,
        now: MonotonicTime,
        is_replaceable: bool,
        election_us: u64,
    ) -> SlowFsyncAction {
        // If the event loop was paused, the core has received no peer reports, so it cannot know whether another broker
        // could take over as the leader.
        let was_paused = now.micros_since(self.last_checked) >= election_us / 2;
        self.last_checked = now;
        if !is_replaceable || was_paused {
            self.peers_have_quorum_since = now;
        }

        self.action =
            match (now.micros_since(self.started_at), now.micros_since(self.peers_have_quorum_since)) {
                (waited, _) if waited >= STALL_ELECTION_TIMEOUTS_MAX * election_us => {
                    SlowFsyncAction::StepDown
                }
                (_, replaceable) if replaceable >= 2 * election_us => SlowFsyncAction::StepDown,
                (_, replaceable) if replaceable >= election_us => SlowFsyncAction::TransferLeadership,
                (waited, _) if waited >= election_us / 2 => SlowFsyncAction::RejectWrites,
                _ => SlowFsyncAction::Nothing,
            };
        self.action
    }
}

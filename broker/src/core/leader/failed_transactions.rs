//! Frees the entries of failed transactions that their owners never abort.
//!
//! Whether an entry is needed depends on a key, which any write can delete. The leader therefore keeps no index of the
//! obsolete entries, and visits all entries in turn.

use sequor_protocol::TransactionId;
use sequor_state::{
    ops::{ChangeStaged, Operation},
    state_machine::StateMachine,
};

use crate::core::time::MonotonicTime;

/// Number of entries that one step visits.
const ENTRIES_PER_STEP: usize = 256;
/// Microseconds between two steps. A full table takes 40 s.
const STEP_INTERVAL_US: u64 = 100_000;

/// The leader's position in the table of staged transactions.
#[derive(Debug, Default)]
pub(super) struct FailedTransactionSweep {
    next_id: TransactionId,
    next_step_at: MonotonicTime,
}

impl FailedTransactionSweep {
    /// Visits the next entries if a step is due. Returns the operations that remove the obsolete ones.
    pub(super) fn due_aborts(
        &mut self,
        now: MonotonicTime,
        state: &StateMachine,
        log_time_ms: u64,
    ) -> Vec<Operation> {
        if now < self.next_step_at || !state.staging().has_failed_transactions() {
            return Vec::new();
        }

        let mut entries = state.staging().iter_from_id(self.next_id);
        let visited = entries.by_ref().take(ENTRIES_PER_STEP);
        let obsolete = visited.filter(|transaction| state.is_failed_entry_obsolete(transaction, log_time_ms));
        let aborts = obsolete.map(|it| Operation::ChangeStaged(ChangeStaged::Abort(it.id))).collect();
        self.next_id = entries.next().map(|next| next.id).unwrap_or_default();
        self.next_step_at = now + STEP_INTERVAL_US;
        aborts
    }
}

//! Checks the invariants of all tables, for the simulator and the fuzzers.
//!
//! State hashes cannot reveal an index that is equally wrong on all brokers, so each table recomputes its own.

use crate::state_machine::StateMachine;

impl StateMachine {
    /// Recomputes the counters, indexes and hashes of all tables. Call it between two entries.
    ///
    /// A broker must never call this: it reads the whole state, and its panic would stop all brokers at the same entry.
    ///
    /// # Panics
    /// Panics if an invariant does not hold.
    pub fn check_invariants(&self) {
        assert!(
            [self.trim_target, self.window_start.offset, self.end_offset].is_sorted(),
            "the start of the window"
        );
        assert_eq!(self.members_hash, self.members.state_hash(), "the hash of the members");
        self.members.check_invariants();
        self.producers.check_invariants(self);
        self.topics.check_invariants();
        self.staging.check_invariants();
        self.sessions.check_invariants();
        self.kv.check_invariants();
        self.fences.check_invariants();
        self.groups.check_invariants(&self.kv);
        self.idempotency_keys.check_invariants();
    }
}

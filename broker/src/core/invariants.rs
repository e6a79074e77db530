//! Checks the invariants of the core's queues and indexes, for the simulator and the fuzzers.

use super::BrokerCore;

impl BrokerCore {
    /// Recomputes the counters and indexes of the applied state, the reads and the leader. A halted core is not
    /// checked, because it may have applied a part of an entry.
    ///
    /// A real broker must never call this: it reads the whole state, and its panic could stop all brokers at once.
    ///
    /// # Panics
    /// Panics if an invariant does not hold.
    pub fn check_invariants(&self) {
        if self.halt.is_some() {
            return;
        }

        self.state.check_invariants();
        self.read_service.check_invariants();
        self.request_queue.check_invariants();
        self.pending_responses.check_invariants(self.applied_index());
        if let Some(leader) = &self.leader {
            leader.proposer().check_invariants(self.applied_index());
        }
    }
}

//! Detects whether a broker is idle, and for how long it can stay idle.
//!
//! If all brokers of a cluster are idle and have the same log, they exchange only heartbeats. The simulator can skip
//! such a period.

use sequor_protocol::BrokerId;

use super::{BrokerCore, time::MonotonicTime};

impl BrokerCore {
    /// Returns whether this broker has no pending requests, has nothing left to write, evaluate, apply or send, and has
    /// written the sync marker for its last block.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let has_no_requests = self.request_queue.is_empty()
            && self.pending_responses.is_empty()
            && self.read_service.is_idle()
            && self.responses.is_empty();
        self.halt.is_none()
            && self.replica.is_idle(self.state.applied_index())
            && has_no_requests
            && !self.needs_iteration()
    }

    /// Returns whether this leader would announce a broker as unreachable if it stayed silent.
    #[must_use]
    pub fn may_announce_unreachable(&self, id: BrokerId) -> bool {
        self.state.machine().members().get(id).is_some() && !self.replica.is_announced_unreachable(id)
    }

    /// Returns the microseconds from `now` until the leader proposes an entry without a client request, to expire a
    /// session (unless a keep-alive arrives), a transaction or records, or to record the log time. Returns `None` if
    /// nothing expires.
    #[must_use]
    pub fn time_to_internal_entry_us(&self, now: MonotonicTime) -> Option<u64> {
        let state = self.state.machine();
        let log_time_ms = self.replica.log_time_ms(now);
        let tracked_ms = self.leader.as_ref().and_then(|leader| leader.proposer().next_session_deadline_ms());
        let deadlines_ms = tracked_ms
            .into_iter()
            .chain(state.sessions().earliest_deadline_ms())
            .chain(state.topics().next_retention_expiry_ms())
            .chain(
                (state.topics().is_resolving_retention() || state.trim_progress() < state.trim_target())
                    .then_some(0),
            )
            .chain(state.staging().next_deadline_ms());
        let until_ms = deadlines_ms.map(|deadline_ms| deadline_ms.saturating_sub(log_time_ms));
        Some(until_ms.fold(self.retention.time_to_no_op_entry_ms(state, log_time_ms)?, u64::min) * 1000)
    }
}

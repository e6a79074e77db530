//! Whether a broker is idle, and how long it can stay so.
//!
//! If all brokers of a cluster are idle and have the same log, they exchange only heartbeats. A simulation in virtual
//! time may skip such a period.

use super::Core;
use super::applied::retention::until_time_is_written_ms;
use super::time::Time;

impl Core {
    /// True if no request waits for this broker, if it has nothing left to write, decide, apply or send, and if its
    /// last block has its sync marker.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let is_answered = self.queue.is_empty()
            && self.waiting.is_empty()
            && self.reads.is_idle()
            && self.replies.is_empty();
        self.halt.is_none() && self.replica.is_idle(self.state.index()) && is_answered && !self.wants_pass()
    }

    /// Microseconds from `now` until the leader writes for a session: its end, unless a keep-alive comes, or the log
    /// time. `None` if there is no session.
    #[must_use]
    pub fn until_own_entry(&self, now: Time) -> Option<u64> {
        let (state, log_time_ms) = (self.state.machine(), self.replica.log_time_ms(now));
        let until_end_ms = state.sessions().first_deadline_ms()?.saturating_sub(log_time_ms);
        Some(until_end_ms.min(until_time_is_written_ms(state, log_time_ms)?) * 1000)
    }
}

//! The attempts of one request, and what is known of their outcomes.
//!
//! A request is resent when its response does not arrive in time. Two copies are then in flight, and the rejection of
//! one says nothing about the other. So each request tracks its attempts:
//!
//! ```text
//!   current    sent on the connection in use, and awaiting its response
//!   earlier    timed out, but the connection is up: a response may still arrive
//!   lost       the connection is gone, or the broker reported an unknown outcome: no response will arrive
//! ```
//!
//! While any attempt is current, earlier or lost, the request is *in doubt*: it may have been applied. Only a request
//! that is not in doubt may be reported as definitely not done.

use std::time::Duration;

use super::{MonotonicInstant, routing::Route};
use crate::protocol::{BrokerId, Rejection, RequestId, RetryClass};

#[derive(Debug)]
struct RequestAttempt {
    id: RequestId,
    broker: BrokerId,
    generation: u64,
    timeout_at: MonotonicInstant,
}

/// All attempts of one request.
///
/// Invariants: an id is in `current` or in `earlier`, never in both; `lost` never becomes false again.
#[derive(Debug)]
pub(super) struct RequestAttempts {
    deadline: MonotonicInstant,
    current: Option<RequestAttempt>,
    earlier: Vec<RequestAttempt>,
    lost: bool,
    backoff_until: MonotonicInstant,
    retries: u32,
    last_rejection: Option<Rejection>,
}

impl RequestAttempts {
    pub(super) fn new(deadline: MonotonicInstant) -> Self {
        Self {
            deadline,
            current: None,
            earlier: Vec::new(),
            lost: false,
            backoff_until: MonotonicInstant(0),
            retries: 0,
            last_rejection: None,
        }
    }

    /// Returns a fresh state for the next request of a multi-step operation, such as opening a producer. It keeps the
    /// deadline, the backoff and the last rejection.
    pub(super) fn for_next_request(&mut self) -> Self {
        let fresh = Self::new(self.deadline);
        Self {
            backoff_until: self.backoff_until,
            retries: self.retries,
            last_rejection: self.last_rejection.take(),
            ..fresh
        }
    }

    pub(super) fn deadline(&self) -> MonotonicInstant {
        self.deadline
    }

    /// Returns the last informative rejection from a broker.
    pub(super) fn last_rejection(&self) -> Option<&Rejection> {
        self.last_rejection.as_ref()
    }

    /// Returns whether an attempt was sent in this routing generation and awaits its response.
    pub(super) fn is_sent(&self, generation: u64) -> bool {
        self.current.as_ref().is_some_and(|attempt| attempt.generation == generation)
    }

    /// Returns whether the request should be sent now.
    pub(super) fn is_due(&self, now: MonotonicInstant, generation: u64) -> bool {
        !self.is_sent(generation) && self.backoff_until <= now
    }

    /// Returns whether any attempt may have been applied, or may still be.
    pub(super) fn is_in_doubt(&self) -> bool {
        let older = self.lost || !self.earlier.is_empty();
        self.current.is_some() || (older && !crate::injected_bugs::is_injected("refusal-while-open"))
    }

    /// Returns whether a response may still arrive.
    pub(super) fn is_waiting(&self) -> bool {
        self.current.is_some() || !self.earlier.is_empty()
    }

    /// Records a new attempt. An unanswered current attempt becomes an earlier one.
    pub(super) fn record_sent(&mut self, id: RequestId, route: Route, timeout_at: MonotonicInstant) {
        let Route { broker, generation } = route;
        self.earlier.extend(self.current.replace(RequestAttempt { id, broker, generation, timeout_at }));
    }

    /// Removes an attempt that got a definite response.
    pub(super) fn close(&mut self, id: RequestId) {
        self.current.take_if(|attempt| attempt.id == id);
        self.earlier.retain(|attempt| attempt.id != id);
    }

    /// Removes an attempt whose response leaves its outcome unknown.
    pub(super) fn mark_lost(&mut self, id: RequestId) {
        self.close(id);
        self.lost = true;
    }

    /// Marks the attempts that were sent to a disconnected broker as lost.
    pub(super) fn on_disconnected(&mut self, broker: BrokerId) {
        let before = self.earlier.len();
        self.earlier.retain(|attempt| attempt.broker != broker);
        let current = self.current.take_if(|attempt| attempt.broker == broker);
        self.lost |= current.is_some() || self.earlier.len() != before;
    }

    /// Stops waiting for the current attempt if it has timed out. Returns the routing generation in which it was sent.
    pub(super) fn expire_current(&mut self, now: MonotonicInstant) -> Option<u64> {
        let attempt = self.current.take_if(|attempt| attempt.timeout_at <= now)?;
        let generation = attempt.generation;
        self.earlier.push(attempt);
        Some(generation)
    }

    /// Ends a rejected attempt, and keeps the rejection to report it at the deadline. "Not the leader" and
    /// "unavailable" are not informative, so they do not replace another rejection.
    pub(super) fn on_rejection(&mut self, id: RequestId, rejection: Rejection) {
        match rejection.class() {
            RetryClass::Unknown => self.mark_lost(id),
            RetryClass::OtherBroker | RetryClass::Backoff | RetryClass::Permanent => self.close(id),
        }
        let is_informative = |rejection: &Rejection| {
            !matches!(rejection, Rejection::NotLeader { .. } | Rejection::Unavailable)
        };
        if is_informative(&rejection) || !self.last_rejection.as_ref().is_some_and(is_informative) {
            self.last_rejection = Some(rejection);
        }
    }

    /// Returns the number of unsuccessful attempts, which is used to rotate through the brokers.
    pub(super) fn unsuccessful_count(&self) -> usize {
        self.retries as usize + self.earlier.len()
    }

    /// Returns the number of consecutive backoffs, which determines the length of the next one.
    pub(super) fn retries(&self) -> u32 {
        self.retries
    }

    /// Delays the next attempt by `pause`.
    pub(super) fn back_off(&mut self, now: MonotonicInstant, pause: Duration) {
        self.retries = self.retries.saturating_add(1);
        self.backoff_until = now.after(pause);
    }

    /// Resets the backoff, so that the request can be sent immediately.
    pub(super) fn reset_backoff(&mut self) {
        self.retries = 0;
        self.backoff_until = MonotonicInstant(0);
    }

    /// Returns the request's next timer: its attempt timeout, the end of its backoff, or its deadline.
    pub(super) fn next_wake(&self, now: MonotonicInstant) -> MonotonicInstant {
        self.deadline.min(self.next_retry_at(now))
    }

    /// Returns the time at which the current attempt times out or the backoff ends, ignoring the deadline.
    pub(super) fn next_retry_at(&self, now: MonotonicInstant) -> MonotonicInstant {
        let timeout_at = self.current.as_ref().map_or(MonotonicInstant::NEVER, |attempt| attempt.timeout_at);
        let pause = if self.backoff_until > now { self.backoff_until } else { MonotonicInstant::NEVER };
        timeout_at.min(pause)
    }

    /// Returns the ids of the attempts whose responses may still arrive.
    pub(super) fn request_ids(&self) -> impl Iterator<Item = RequestId> {
        self.current.iter().chain(&self.earlier).map(|attempt| attempt.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::SegmentResourceKind;

    const BROKER: BrokerId = BrokerId(1);

    fn send(attempts: &mut RequestAttempts, id: u64, generation: u64) {
        attempts.record_sent(RequestId(id), Route { broker: BROKER, generation }, MonotonicInstant(10));
    }

    #[test]
    fn request_is_not_in_doubt_after_its_only_attempt_is_rejected() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        send(&mut attempts, 1, 1);
        assert!(attempts.is_in_doubt());
        attempts.close(RequestId(1));
        assert!(!attempts.is_in_doubt());
    }

    #[test]
    fn rejected_retry_leaves_the_first_attempt_in_doubt() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        send(&mut attempts, 1, 1);
        assert_eq!(attempts.expire_current(MonotonicInstant(10)), Some(1));
        send(&mut attempts, 2, 1);
        attempts.close(RequestId(2));
        assert!(attempts.is_in_doubt() && attempts.is_waiting());
        attempts.close(RequestId(1));
        assert!(!attempts.is_in_doubt());
    }

    #[test]
    fn attempt_on_a_broken_connection_stays_in_doubt() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        send(&mut attempts, 1, 1);
        attempts.on_disconnected(BROKER);
        send(&mut attempts, 2, 2);
        attempts.close(RequestId(2));
        assert!(attempts.is_in_doubt() && !attempts.is_waiting());
    }

    #[test]
    fn redirect_does_not_replace_an_informative_rejection() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        let full = Rejection::ResourceExhausted { resource: SegmentResourceKind::Disk, segment_bytes: 1 };
        for rejection in [Rejection::Unavailable, full.clone(), Rejection::NotLeader { leader: None }] {
            attempts.on_rejection(RequestId(1), rejection);
        }
        assert_eq!(attempts.last_rejection(), Some(&full));
        attempts.on_rejection(RequestId(1), Rejection::ReplicaBehind);
        assert_eq!(attempts.last_rejection(), Some(&Rejection::ReplicaBehind));
    }

    #[test]
    fn disconnect_from_another_broker_has_no_effect() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        send(&mut attempts, 1, 1);
        attempts.on_disconnected(BrokerId(2));
        attempts.close(RequestId(1));
        assert!(!attempts.is_in_doubt());
    }
}

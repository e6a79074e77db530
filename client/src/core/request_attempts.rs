//! The attempts of one request, and what is known of their outcomes.
//!
//! A broker responds to every request unless the connection ends, so a request has at most one attempt on each
//! connection. After a leader change, it may have attempts at two brokers, and the rejection of one says nothing about
//! the other. So each request tracks its attempts:
//!
//! ```text
//!   pending    the connection is up: a response may still arrive
//!   lost       the connection is gone, or the broker reported an unknown outcome: no response will arrive
//! ```
//!
//! While any attempt is pending or lost, the request is *in doubt*: it may have been applied. Only a request that is
//! not in doubt may be reported as definitely not done.

use std::time::Duration;

use sequor_injected_bugs::inject_bug;

use super::{MonotonicInstant, routing::Route};
use crate::protocol::{BrokerId, Rejection, RequestId, RetryClass};

#[derive(Debug)]
struct RequestAttempt {
    id: RequestId,
    broker: BrokerId,
}

/// All attempts of one request.
///
/// Invariants: `pending` has at most one attempt per broker; `has_lost_attempt` never becomes false again.
#[derive(Debug)]
pub(super) struct RequestAttempts {
    deadline: MonotonicInstant,
    pending: Vec<RequestAttempt>,
    has_lost_attempt: bool,
    backoff_until: MonotonicInstant,
    backoff_count: u32,
    last_rejection: Option<Rejection>,
}

impl RequestAttempts {
    pub(super) fn new(deadline: MonotonicInstant) -> Self {
        Self {
            deadline,
            pending: Vec::new(),
            has_lost_attempt: false,
            backoff_until: MonotonicInstant(0),
            backoff_count: 0,
            last_rejection: None,
        }
    }

    /// Returns a fresh state for the next request of a multi-step operation, such as opening a producer. It keeps the
    /// deadline, the backoff and the last rejection.
    pub(super) fn for_next_request(&mut self) -> Self {
        let fresh = Self::new(self.deadline);
        Self {
            backoff_until: self.backoff_until,
            backoff_count: self.backoff_count,
            last_rejection: self.last_rejection.take(),
            ..fresh
        }
    }

    pub(super) fn deadline(&self) -> MonotonicInstant {
        self.deadline
    }

    pub(super) fn extend_deadline(&mut self, by: Duration) {
        self.deadline = self.deadline.after(by);
    }

    /// Returns the last informative rejection from a broker.
    pub(super) fn last_rejection(&self) -> Option<&Rejection> {
        self.last_rejection.as_ref()
    }

    /// Returns whether an attempt awaits a response from this broker.
    pub(super) fn is_pending_at(&self, broker: BrokerId) -> bool {
        self.pending.iter().any(|attempt| attempt.broker == broker)
    }

    /// Returns whether the backoff has ended.
    pub(super) fn has_backoff_elapsed(&self, now: MonotonicInstant) -> bool {
        self.backoff_until <= now
    }

    /// Returns whether an attempt on this route can achieve more than the pending ones. An unconfirmed target would
    /// probably reject it, after it has used the same slow link.
    pub(super) fn needs_attempt(&self, route: Route) -> bool {
        !self.is_awaiting_response() || (route.is_broker_confirmed && !self.is_pending_at(route.broker))
    }

    /// Returns whether any attempt may have been applied, or may still be.
    pub(super) fn may_be_applied(&self) -> bool {
        inject_bug!(RejectionWhileInDoubt, return self.is_awaiting_response());
        self.is_awaiting_response() || self.has_lost_attempt
    }

    /// Returns whether a response may still arrive.
    pub(super) fn is_awaiting_response(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Records a new attempt.
    pub(super) fn record_sent(&mut self, id: RequestId, broker: BrokerId) {
        debug_assert!(!self.is_pending_at(broker), "a request has one attempt per connection");
        self.pending.push(RequestAttempt { id, broker });
    }

    /// Removes an attempt that got a definite response.
    pub(super) fn mark_answered(&mut self, id: RequestId) {
        self.pending.retain(|attempt| attempt.id != id);
    }

    /// Removes an attempt whose response leaves its outcome unknown.
    pub(super) fn mark_lost(&mut self, id: RequestId) {
        self.mark_answered(id);
        self.has_lost_attempt = true;
    }

    /// Marks the attempt that was sent to a disconnected broker as lost, so that the request is due immediately.
    pub(super) fn on_disconnected(&mut self, broker: BrokerId) {
        if self.is_pending_at(broker) {
            self.pending.retain(|attempt| attempt.broker != broker);
            self.has_lost_attempt = true;
            self.backoff_until = MonotonicInstant(0);
        }
    }

    /// Ends a rejected attempt, and keeps the rejection to report it at the deadline. "Not the leader" and
    /// "unavailable" are not informative, so they do not replace another rejection.
    pub(super) fn on_rejection(&mut self, id: RequestId, rejection: Rejection) {
        match rejection.retry_class() {
            RetryClass::Unknown => self.mark_lost(id),
            RetryClass::OtherBroker | RetryClass::Backoff | RetryClass::Permanent => self.mark_answered(id),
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
        self.backoff_count as usize + self.pending.len()
    }

    /// Returns the number of consecutive backoffs, which determines the length of the next one.
    pub(super) fn backoff_count(&self) -> u32 {
        self.backoff_count
    }

    /// Delays the next attempt by `pause`.
    pub(super) fn back_off(&mut self, now: MonotonicInstant, pause: Duration) {
        self.backoff_count = self.backoff_count.saturating_add(1);
        self.backoff_until = now.after(pause);
    }

    /// Delays the next attempt until `until`, without counting a retry.
    pub(super) fn delay_until(&mut self, until: MonotonicInstant) {
        self.backoff_until = until;
    }

    /// Resets the backoff, so that the request can be sent immediately.
    pub(super) fn reset_backoff(&mut self) {
        self.backoff_count = 0;
        self.backoff_until = MonotonicInstant(0);
    }

    /// Returns the request's next timer: the end of its backoff, or its deadline.
    pub(super) fn next_wake(&self, now: MonotonicInstant) -> MonotonicInstant {
        if self.has_backoff_elapsed(now) { self.deadline } else { self.deadline.min(self.backoff_until) }
    }

    /// Returns the ids of the attempts whose responses may still arrive.
    pub(super) fn pending_request_ids(&self) -> impl Iterator<Item = RequestId> {
        self.pending.iter().map(|attempt| attempt.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::SegmentResourceKind;

    const BROKER: BrokerId = BrokerId(1);

    #[test]
    fn request_is_not_in_doubt_after_its_only_attempt_is_rejected() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        attempts.record_sent(RequestId(1), BROKER);
        assert!(attempts.may_be_applied());
        attempts.mark_answered(RequestId(1));
        assert!(!attempts.may_be_applied());
    }

    #[test]
    fn rejected_retry_leaves_the_first_attempt_in_doubt() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        attempts.record_sent(RequestId(1), BROKER);
        attempts.record_sent(RequestId(2), BrokerId(2));
        attempts.mark_answered(RequestId(2));
        assert!(attempts.may_be_applied() && attempts.is_awaiting_response());
        attempts.mark_answered(RequestId(1));
        assert!(!attempts.may_be_applied());
    }

    #[test]
    fn attempt_on_a_broken_connection_stays_in_doubt() {
        let mut attempts = RequestAttempts::new(MonotonicInstant(100));
        attempts.record_sent(RequestId(1), BROKER);
        attempts.on_disconnected(BROKER);
        attempts.record_sent(RequestId(2), BROKER);
        attempts.mark_answered(RequestId(2));
        assert!(attempts.may_be_applied() && !attempts.is_awaiting_response());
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
        attempts.record_sent(RequestId(1), BROKER);
        attempts.on_disconnected(BrokerId(2));
        attempts.mark_answered(RequestId(1));
        assert!(!attempts.may_be_applied());
    }
}

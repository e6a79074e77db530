//! A call that has no final response yet, and how each kind of response is handled.
//!
//! | response | handling |
//! |---|---|
//! | success | returned to the originator |
//! | retry at another broker, or outcome unknown | resent when another broker is available |
//! | retry later, or this attempt's deadline passed | resent after a backoff |
//! | permanent rejection | returned to the originator |

use std::time::Duration;

use super::{LocalProducerId, MonotonicInstant, request_attempts::RequestAttempts};
use crate::protocol::{
    BrokerId, ReadConsistency, Rejection, Request, RequestId, Response, RetryClass, Token,
};

/// The part of the client that started a call and receives its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallOrigin {
    /// The application, which receives an event.
    Caller,
    /// A producer that is being opened.
    Opening(LocalProducerId),
    /// A keep-alive for sessions, with the longest of their TTLs.
    KeepAlive(Duration),
    /// A producer that aborts sequence numbers.
    Abort(LocalProducerId),
}

impl CallOrigin {
    pub(super) fn producer(self) -> Option<LocalProducerId> {
        match self {
            Self::Caller | Self::KeepAlive(_) => None,
            Self::Opening(key) | Self::Abort(key) => Some(key),
        }
    }
}

/// The broker to which a request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetBroker {
    /// The current leader.
    Leader,
    /// This broker, whether or not it is the leader. It may respond from its local state.
    Broker(BrokerId),
    /// Any broker that is connected.
    Any {
        /// Whether the broker may respond from its local state, without contacting the leader.
        stale: bool,
    },
}

impl TargetBroker {
    /// Returns the broker if the target is a specific one.
    pub(super) fn broker(self) -> Option<BrokerId> {
        if let Self::Broker(broker) = self { Some(broker) } else { None }
    }

    pub(super) fn read_consistency(self) -> ReadConsistency {
        match self {
            Self::Leader => ReadConsistency::Leader,
            Self::Any { stale: false } => ReadConsistency::Any,
            Self::Broker(_) | Self::Any { stale: true } => ReadConsistency::Stale,
        }
    }
}

/// A call that has no final response yet.
#[derive(Debug)]
pub(super) struct PendingCall {
    pub(super) origin: CallOrigin,
    pub(super) target: TargetBroker,
    pub(super) request: Request,
    /// Fencing tokens to send in addition to those of the client.
    pub(super) extra_fencing_tokens: Vec<Token>,
    /// The cutoff for fencing tokens, as a value of the core's handle counter. Tokens that were added later are not
    /// sent with the request.
    pub(super) fencing_token_cutoff: u64,
    pub(super) attempts: RequestAttempts,
}

/// The final result of a call.
#[derive(Debug)]
pub(super) enum CallOutcome {
    /// The call got a successful response.
    Success(Response),
    /// The call was rejected permanently.
    Rejected(Rejection),
    /// The call's deadline passed.
    TimedOut,
}

impl PendingCall {
    /// Handles the response to one attempt. Returns the outcome if the call has ended. `backoff` computes the next
    /// backoff.
    pub(super) fn on_response(
        &mut self,
        now: MonotonicInstant,
        id: RequestId,
        response: Response,
        backoff: impl FnOnce(u32) -> Duration,
    ) -> Option<CallOutcome> {
        let rejection = match response {
            Response::Rejected(rejection) => rejection,
            response if response.is_response_to(&self.request) => {
                return Some(CallOutcome::Success(response));
            }
            // Only a faulty broker sends a response of the wrong kind.
            _ => {
                self.attempts.mark_lost(id);
                self.attempts.back_off(now, backoff(self.attempts.backoff_count()));
                return None;
            }
        };
        let class = rejection.retry_class();
        let retry_after = rejection.retry_after();
        self.attempts.on_rejection(id, rejection.clone());

        let was_late = matches!(rejection, Rejection::DeadlinePassed { .. });
        if class == RetryClass::Permanent && !was_late {
            return Some(CallOutcome::Rejected(rejection));
        }

        if class == RetryClass::Backoff || was_late || self.target != TargetBroker::Leader {
            self.attempts
                .back_off(now, retry_after.unwrap_or_else(|| backoff(self.attempts.backoff_count())));
        }
        None
    }
}

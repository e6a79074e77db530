//! Opens a producer: looks up its epoch, then opens it on the condition that the epoch is unchanged.
//!
//! ```text
//!   ListProducers ── epoch e ──► OpenProducer(e) ──► opened
//!     ▲                             │
//!     └── Fenced, and no ───────────┴──── Fenced, and an earlier attempt is in doubt ──► failed
//!         attempt is in doubt
//!
//!   OpenSession ──► opened
//! ```
//!
//! Not retrying the lookup while an attempt is in doubt avoids the following race. The client's first attempt succeeds,
//! but its response is lost. Another client then opens the producer, so the retry is rejected as `Fenced`. Looking up
//! the epoch and opening again would now fence the newer, legitimate writer.

use std::time::Duration;

use super::{
    OpenProducerFailure, ProducerOptions, pending_call::CallOutcome, request_attempts::RequestAttempts,
};
use crate::protocol::{
    Epoch, Instance, ListProducersRequest, OpenProducerRequest, OpenSessionRequest, ProducerInfo, Rejection,
    Request, Response, Sequence, SessionPurpose,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpenProducerPhase {
    Lookup,
    Open {
        expected_epoch: Epoch,
    },
    /// Opens a session directly. A session has no name, so there is no epoch to look up.
    Session {
        ttl_ms: u64,
    },
}

/// The next action while opening a producer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OpenProducerAction {
    /// Send this request, after a backoff if `backs_off` is set.
    Send { request: Request, backs_off: bool },
    /// The producer is open.
    Opened(ProducerInfo),
    /// The producer cannot be opened.
    Failed(OpenProducerFailure),
}

/// The state of a producer that is being opened.
///
/// Invariant: the instance never changes, so a retried open request is granted the same epoch.
#[derive(Debug)]
pub(super) struct PendingProducerOpen {
    name: String,
    instance: Instance,
    pub(super) options: ProducerOptions,
    phase: OpenProducerPhase,
}

impl PendingProducerOpen {
    pub(super) fn new(name: String, instance: Instance, options: ProducerOptions) -> Self {
        Self { name, instance, options, phase: OpenProducerPhase::Lookup }
    }

    /// Starts opening a session for an anonymous producer.
    pub(super) fn for_session(instance: Instance, ttl_ms: u64, options: ProducerOptions) -> Self {
        Self { name: String::new(), instance, options, phase: OpenProducerPhase::Session { ttl_ms } }
    }

    /// Returns the TTL if this opens a session.
    pub(super) fn session_ttl(&self) -> Option<Duration> {
        match self.phase {
            OpenProducerPhase::Session { ttl_ms } => Some(Duration::from_millis(ttl_ms)),
            OpenProducerPhase::Lookup | OpenProducerPhase::Open { .. } => None,
        }
    }

    /// Returns the request of the current phase.
    pub(super) fn current_request(&self) -> Request {
        let name = self.name.clone();
        let instance = self.instance;
        match self.phase {
            OpenProducerPhase::Lookup => ListProducersRequest { from: name, limit: 1 }.into(),
            OpenProducerPhase::Open { expected_epoch } => {
                OpenProducerRequest { name, instance, expected_epoch }.into()
            }
            OpenProducerPhase::Session { ttl_ms } => {
                OpenSessionRequest { instance, ttl_ms, purpose: SessionPurpose::Writer, requested_id: None }
                    .into()
            }
        }
    }

    /// Handles the outcome of the current phase's request, and returns the next action.
    pub(super) fn on_phase_outcome(
        &mut self,
        outcome: CallOutcome,
        attempts: &RequestAttempts,
    ) -> OpenProducerAction {
        match (self.phase, outcome) {
            (OpenProducerPhase::Lookup, CallOutcome::Success(Response::ListProducers(page))) => {
                match page.into_first_if_named(&self.name) {
                    Some(existing) => self.enter_open_phase(existing.epoch, existing.next),
                    None => self.enter_open_phase(Epoch::default(), Sequence(0)),
                }
            }
            (_, CallOutcome::Success(Response::OpenProducer(producer)))
                if producer.instance == self.instance =>
            {
                OpenProducerAction::Opened(producer)
            }
            (_, CallOutcome::Success(Response::OpenSession(producer))) => {
                OpenProducerAction::Opened(producer)
            }
            (_, CallOutcome::Rejected(Rejection::Fenced { .. })) if !attempts.may_be_applied() => {
                self.phase = OpenProducerPhase::Lookup;
                OpenProducerAction::Send { request: self.current_request(), backs_off: true }
            }
            // Only a faulty broker responds with another instance's producer.
            (_, CallOutcome::Success(_)) => {
                OpenProducerAction::Send { request: self.current_request(), backs_off: true }
            }
            (_, CallOutcome::Rejected(rejection)) => {
                OpenProducerAction::Failed(OpenProducerFailure::Rejected(rejection))
            }
            (_, CallOutcome::TimedOut) => OpenProducerAction::Failed(OpenProducerFailure::TimedOut {
                last: attempts.last_rejection().cloned(),
            }),
        }
    }

    /// Moves from the lookup phase to the open phase. If the requested first sequence number would leave a gap, the
    /// open fails here, before the current writer is fenced. The producer's next sequence number never decreases, so
    /// this check stays valid.
    fn enter_open_phase(&mut self, expected_epoch: Epoch, next: Sequence) -> OpenProducerAction {
        if let Some(from) = self.options.first_sequence.filter(|from| *from > next) {
            return OpenProducerAction::Failed(OpenProducerFailure::Gap { from, next });
        }
        self.phase = OpenProducerPhase::Open { expected_epoch };
        OpenProducerAction::Send { request: self.current_request(), backs_off: false }
    }
}

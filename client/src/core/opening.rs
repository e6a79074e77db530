//! How a producer's name is taken: look its epoch up, then open it if that is still the epoch.
//!
//! ```text
//!   ListProducers ── epoch e ──► Open(e) ──► Opened: ours
//!     ▲                             │
//!     └── Fenced, and no ───────────┴──── Fenced, and an earlier attempt is open ──► refused
//!         attempt is open
//!
//!   OpenSession ──────────────────► Opened: ours
//! ```
//!
//! The bug this shape avoids: our first attempt is granted but its answer is lost; somebody else then opens the name,
//! rightly; our second attempt is told `Fenced`. To look up and open again now would throw out the one who came after
//! us. So that is done only when it is certain that none of our attempts ever held the name.

use std::time::Duration;

use super::{OpenFailure, ProducerOptions, asked::Outcome, attempts::Attempts};
use crate::protocol::{
    Epoch, Instance, ListProducers, Open, OpenSession, Producer, Purpose, Refusal, Request, Response,
    Sequence,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Lookup,
    Open {
        expected_epoch: Epoch,
    },
    /// A session has no name that anybody else could hold.
    Session {
        ttl_ms: u64,
    },
}

/// How an opening goes on.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// With this request, perhaps after a pause.
    Ask { request: Request, pauses: bool },
    /// The name is ours.
    Opened(Producer),
    /// It will not be ours.
    Failed(OpenFailure),
}

/// A producer's name on the way to being ours.
///
/// Invariant: the instance never changes, so that a repeated `Open` is granted the same epoch.
#[derive(Debug)]
pub(super) struct Opening {
    name: String,
    instance: Instance,
    pub(super) style: ProducerOptions,
    step: Step,
}

impl Opening {
    pub(super) fn new(name: String, instance: Instance, style: ProducerOptions) -> Self {
        Self { name, instance, style, step: Step::Lookup }
    }

    /// A session, to write without a name.
    pub(super) fn session(instance: Instance, ttl_ms: u64, style: ProducerOptions) -> Self {
        Self { name: String::new(), instance, style, step: Step::Session { ttl_ms } }
    }

    /// How long the session lives, if it is one.
    pub(super) fn ttl(&self) -> Option<Duration> {
        match self.step {
            Step::Session { ttl_ms } => Some(Duration::from_millis(ttl_ms)),
            Step::Lookup | Step::Open { .. } => None,
        }
    }

    /// What to ask in this step.
    pub(super) fn request(&self) -> Request {
        let (name, instance) = (self.name.clone(), self.instance);
        match self.step {
            Step::Lookup => ListProducers { from: name, limit: 1 }.into(),
            Step::Open { expected_epoch } => Open { name, instance, expected_epoch }.into(),
            Step::Session { ttl_ms } => {
                OpenSession { instance, ttl_ms, purpose: Purpose::Writer, chosen: None }.into()
            }
        }
    }

    /// Takes how the request of this step ended.
    pub(super) fn next(&mut self, outcome: Outcome, attempts: &Attempts) -> Next {
        match (self.step, outcome) {
            (Step::Lookup, Outcome::Answered(Response::Producers(page))) => match page.named(&self.name) {
                Some(known) => self.open(known.epoch, known.next),
                None => self.open(Epoch::default(), Sequence(0)),
            },
            (_, Outcome::Answered(Response::Opened(producer))) if producer.instance == self.instance => {
                Next::Opened(producer)
            }
            (_, Outcome::Answered(Response::SessionOpened(producer))) => Next::Opened(producer),
            (_, Outcome::Refused(Refusal::Fenced { .. })) if !attempts.is_open() => {
                self.step = Step::Lookup;
                Next::Ask { request: self.request(), pauses: true }
            }
            // The answer to somebody else's opening, which only a faulty broker gives.
            (_, Outcome::Answered(_)) => Next::Ask { request: self.request(), pauses: true },
            (_, Outcome::Refused(refusal)) => Next::Failed(OpenFailure::Refused(refusal)),
            (_, Outcome::Overdue) => {
                Next::Failed(OpenFailure::DeadlinePassed { last: attempts.last().cloned() })
            }
        }
    }

    /// A number that would leave a gap is noticed here, before anybody is fenced. The name's next number never falls,
    /// so one that fits now fits later.
    fn open(&mut self, expected_epoch: Epoch, next: Sequence) -> Next {
        if let Some(from) = self.style.from.filter(|from| *from > next) {
            return Next::Failed(OpenFailure::Gap { from, next });
        }
        self.step = Step::Open { expected_epoch };
        Next::Ask { request: self.request(), pauses: false }
    }
}

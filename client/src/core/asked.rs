//! A request that has no answer yet: who asks whom, and what comes of each answer.
//!
//! | answer | what comes of it |
//! |---|---|
//! | not a refusal | its asker has it |
//! | ask elsewhere, or its outcome is unknown | sent again when there is another broker to ask |
//! | ask later, or too late for this attempt | sent again after a pause |
//! | refused for good | its asker hears why |

use std::time::Duration;

use super::{ProducerKey, Time, attempts::Attempts};
use crate::protocol::{BrokerId, Class, Reads, Refusal, Request, RequestId, Response, Token};

/// Who wants an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asker {
    /// The caller, who is told by an event.
    Caller,
    /// A producer that is being opened.
    Opening(ProducerKey),
    /// Sessions that are kept alive, with their longest time to live.
    Keeping(Duration),
    /// A producer that gives numbers up.
    Sealing(ProducerKey),
}

impl Asker {
    pub(super) fn producer(self) -> Option<ProducerKey> {
        match self {
            Self::Caller | Self::Keeping(_) => None,
            Self::Opening(key) | Self::Sealing(key) => Some(key),
        }
    }
}

/// Whom to ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Whom {
    /// Whoever leads.
    Leader,
    /// This broker, whether it leads or not.
    Broker(BrokerId),
    /// Any broker that is connected.
    Any {
        /// It may answer from what it has, without asking the leader.
        stale: bool,
    },
}

impl Whom {
    /// The broker, if it is a certain one.
    pub(super) fn broker(self) -> Option<BrokerId> {
        if let Self::Broker(broker) = self { Some(broker) } else { None }
    }

    pub(super) fn reads(self) -> Reads {
        match self {
            Self::Leader | Self::Broker(_) => Reads::Leader,
            Self::Any { stale: false } => Reads::Any,
            Self::Any { stale: true } => Reads::Stale,
        }
    }
}

/// A request that has no answer yet.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) asker: Asker,
    pub(super) whom: Whom,
    pub(super) request: Request,
    /// Sent with it besides those of the session.
    pub(super) tokens: Vec<Token>,
    /// The request gets no fencing token that the session has added after this key.
    pub(super) tokens_as_of: u64,
    pub(super) attempts: Attempts,
}

/// How a request ended.
#[derive(Debug)]
pub(super) enum Outcome {
    /// With this answer, which is no refusal.
    Answered(Response),
    /// It is refused for good.
    Refused(Refusal),
    /// Its deadline has passed.
    Overdue,
}

impl Asked {
    /// Takes the answer to one attempt. How the request ended, if it did; `pause` gives the next pause.
    pub(super) fn answered(
        &mut self,
        now: Time,
        id: RequestId,
        response: Response,
        pause: impl FnOnce(u32) -> Duration,
    ) -> Option<Outcome> {
        let refusal = match response {
            Response::Refused(refusal) => refusal,
            response if response.answers(&self.request) => return Some(Outcome::Answered(response)),
            // Only a faulty broker says that.
            _ => {
                self.attempts.lose(id);
                self.attempts.pause(now, pause(self.attempts.pauses()));
                return None;
            }
        };
        let (class, told) = (refusal.class(), refusal.pause());
        self.attempts.refused(id, refusal.clone());
        let was_late = matches!(refusal, Refusal::DeadlinePassed { .. });
        if class == Class::Final && !was_late {
            return Some(Outcome::Refused(refusal));
        }
        if class == Class::Later || was_late || self.whom != Whom::Leader {
            self.attempts.pause(now, told.unwrap_or_else(|| pause(self.attempts.pauses())));
        }
        None
    }
}

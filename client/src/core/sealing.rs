//! Sealing: giving up sequences, so that "not written" is certain.
//!
//! A refusal is about one attempt. Another attempt of the same batch may still be in flight. Suppose that the caller
//! hears "failed" and sends the same records again with new sequences. If the old attempt then arrives, the records are
//! in the log twice. So a producer *seals* the sequences of a batch before it reports a failure. One entry of the log
//! moves the producer's next sequence past them. From then on no copy of the batch can be written, and later sequences
//! can.
//!
//! ```text
//!   refused for good, or its time is nearly up
//!        │
//!        ▼                ┌─► Sealed      failed, for certain
//!   Resolve(seal) ────────┼─► Committed   it was written after all
//!                         └─► no answer   unknown; the producer is broken
//! ```
//!
//! If a sequence stands for something outside the log, such as a line of a file, the library never seals it. Its
//! outcome is then *unknown*, and the next program that opens the name finds it out.

use super::{
    Failure, Time,
    asked::Outcome,
    in_flight::InFlight,
    producer::{News, Producer},
};
use crate::protocol::{Refusal, Request, Resolve, Resolved, Response, Sequence};

impl Producer {
    /// The batch is not sent again. It is sealed before its caller is told, if it may be.
    pub(super) fn doom(&mut self, at: usize, why: Failure) {
        self.window[at].verdict = Some(why);
        self.has_doomed = true;
        if self.window[at].give_up_at == Time::NEVER {
            self.break_at(at);
        }
    }

    /// Numbers are given up only by a producer that still has them to give.
    pub(super) fn may_give_up(&self) -> bool {
        self.fenced.is_none() && self.broken_at.is_none()
    }

    /// The seal to ask for next, if there is one, and its deadline.
    pub(super) fn next_seal(&mut self) -> Option<(Request, Time)> {
        if !self.has_doomed || self.sealing.is_some() || !self.may_give_up() {
            return None;
        }
        let (through, deadline) = self.doomed()?;
        self.sealing = Some(through);
        let seal = Resolve { producer: self.id, epoch: self.epoch, sequence: through, seal: true };
        Some((seal.into(), deadline))
    }

    /// The last number of the oldest batch that is to be given up, and its deadline. One that was refused waits for
    /// those before it: they may be written.
    fn doomed(&self) -> Option<(Sequence, Time)> {
        let mut waiting = self.window.iter().filter(|batch| !batch.done);
        let is_first =
            |batch: &InFlight| self.window.iter().find(|b| !b.done).map(|b| b.first) == Some(batch.first);
        let doomed = waiting.find(|batch| match &batch.verdict {
            Some(Failure::DeadlinePassed { .. }) => true,
            Some(_) => is_first(batch),
            None => false,
        })?;
        Some((Sequence(doomed.end().0 - 1), doomed.attempts.deadline()))
    }

    /// Takes how the seal ended.
    pub(super) fn seal_ended(&mut self, outcome: Outcome, news: &mut News) {
        // It was fenced or broken meanwhile.
        let Some(through) = self.sealing.take() else { return };
        match outcome {
            Outcome::Answered(Response::Resolved(resolved)) => self.resolved(through, resolved, news),
            Outcome::Refused(refusal @ Refusal::Fenced { .. }) => {
                // What was given up is asked for once more: no attempt of it can be written from now on.
                self.window.iter_mut().for_each(|batch| batch.verdict = None);
                self.fence(refusal);
            }
            Outcome::Answered(_) | Outcome::Refused(_) | Outcome::Overdue => {
                if let Some(at) = self.window.iter().position(|batch| batch.end().0 == through.0 + 1) {
                    self.break_at(at);
                }
            }
        }
        self.tidy(news);
    }

    /// The fate of the number up to which was sealed is known, and with it that of its batch.
    fn resolved(&mut self, through: Sequence, resolved: Resolved, news: &mut News) {
        self.unsent = 0;
        let Some(at) = self.window.iter().position(|batch| !batch.done && batch.end().0 == through.0 + 1)
        else {
            return;
        };
        match (resolved, self.window[at].verdict.take()) {
            (Resolved::Sealed, Some(why)) => self.failed(at, why, news),
            // Its numbers are written; whether by it or, if somebody else has the name by now, by another batch, only
            // its digest tells: it is sent once more, to be recognised.
            (Resolved::Committed { .. } | Resolved::Sealed | Resolved::Open, _) => {
                self.window[at].give_up_at = Time::NEVER;
                self.window[at].attempts.resume();
            }
        }
        self.resume(0);
    }
}

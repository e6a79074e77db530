//! `ResolveRequest` returns the outcome of a sequence number. It can also abort all unwritten sequence numbers up to
//! and including that one.

use sequor_protocol::{Epoch, Rejection, ResolveRequest, Response, Sequence, SequenceOutcome};
use serde::{Deserialize, Serialize};

use super::{ReadContext, ReadOp, WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

/// The start of a range of aborted sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstAbortedSequence {
    /// The first aborted sequence number. It was the producer's next sequence number.
    pub first: Sequence,
}

impl WriteOp for ResolveRequest {
    type Assignment = FirstAbortedSequence;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.epoch)
    }

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<FirstAbortedSequence>, Rejection> {
        Ok(match state.producer(self.producer)?.evaluate_abort(self.epoch, self.sequence)? {
            Ok(first) => WriteEvaluation::Write(FirstAbortedSequence { first }),
            Err(response) => WriteEvaluation::AlreadyApplied(Response::Resolve(response)),
        })
    }

    fn apply(
        &self,
        FirstAbortedSequence { first }: FirstAbortedSequence,
        state: &mut StateMachine,
    ) -> Response {
        state.producers.apply_abort(self.producer, first, self.sequence.plus(1));
        Response::Resolve(SequenceOutcome::Aborted)
    }
}

impl ReadOp for ResolveRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<SequenceOutcome, Rejection> {
        view.state.sequence_outcome(self.producer, self.sequence)
    }
}

//! `ResolveRequest` returns the outcome of a sequence number. It can also abort all unwritten sequence numbers up to
//! and including that one.

use sequor_protocol::{Epoch, ProducerId, Rejection, ResolveRequest, Response, Sequence, SequenceOutcome};
use serde::{Deserialize, Serialize};

use super::{ReadContext, ReadOp, WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// The start of a range of aborted sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstAbortedSequence {
    /// The first aborted sequence number. It was the producer's next sequence number.
    pub first: Sequence,
}

/// Aborts unwritten sequence numbers of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolve {
    /// The id of the producer.
    pub producer: ProducerId,
    /// The producer's epoch.
    pub epoch: Epoch,
    /// The last aborted sequence number.
    pub sequence: Sequence,
}

impl WriteRequest for ResolveRequest {
    type Op = Resolve;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.epoch)
    }

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<FirstAbortedSequence>, Rejection> {
        Ok(match state.producer(self.producer)?.evaluate_abort(self.epoch, self.sequence)? {
            Ok(first) => WriteEvaluation::Write(FirstAbortedSequence { first }),
            Err(response) => WriteEvaluation::AlreadyApplied(Response::Resolve(response)),
        })
    }

    fn to_op(&self) -> Resolve {
        Resolve { producer: self.producer, epoch: self.epoch, sequence: self.sequence }
    }
}

impl WriteOp for Resolve {
    type Assignment = FirstAbortedSequence;

    const OPCODE: u16 = 0x0012;

    fn is_applicable(
        &self,
        FirstAbortedSequence { first }: FirstAbortedSequence,
        state: &StateMachine,
    ) -> bool {
        state.producers.is_next_sequence(self.producer, self.epoch, first)
            && (first..Sequence(u64::MAX)).contains(&self.sequence)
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

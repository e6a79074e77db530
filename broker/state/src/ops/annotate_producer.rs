//! `AnnotateRequest` stores an annotation with a producer name.

use sequor_protocol::{AnnotateRequest, ProducerId, Rejection, Response};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// Replaces the annotation of a producer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotate {
    /// The id of the producer.
    pub producer: ProducerId,
    /// The new annotation.
    pub note: String,
}

impl WriteRequest for AnnotateRequest {
    type Op = Annotate;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let producer = state.producer(self.producer)?;
        Ok(if *producer.annotation == *self.note {
            WriteEvaluation::AlreadyApplied(Response::Annotate(()))
        } else {
            WriteEvaluation::Write(())
        })
    }

    fn to_op(&self) -> Annotate {
        Annotate { producer: self.producer, note: self.note.clone() }
    }
}

impl WriteOp for Annotate {
    type Assignment = ();

    const OPCODE: u16 = 0x0013;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        state.producer(self.producer).is_ok()
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.producers.update_producer(self.producer, |producer| producer.apply_annotation(&self.note));
        Response::Annotate(())
    }
}

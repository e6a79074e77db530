//! `AnnotateRequest` stores an annotation with a producer name.

use sequor_protocol::{AnnotateRequest, Rejection, Response};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

impl WriteOp for AnnotateRequest {
    type Assignment = ();

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let producer = state.producer(self.producer)?;
        Ok(if *producer.annotation == *self.note {
            WriteEvaluation::AlreadyApplied(Response::Annotate(()))
        } else {
            WriteEvaluation::Write(())
        })
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.producers.update_producer(self.producer, |producer| producer.apply_annotation(&self.note));
        Response::Annotate(())
    }
}

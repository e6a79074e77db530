//! `OpenProducerRequest` opens a named producer, and fences its previous epoch.

use sequor_protocol::{
    Epoch, LimitedResourceKind, OpenProducerRequest, ProducerId, Rejection, Response, Token,
};

use super::{WriteEvaluation, WriteOp};
use crate::{
    append::producer_table::{AssignedProducerEpoch, OpenProducerDecision},
    state_machine::StateMachine,
};

impl WriteOp for OpenProducerRequest {
    type Assignment = AssignedProducerEpoch;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.expected_epoch)
    }

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<AssignedProducerEpoch>, Rejection> {
        let limit = state.initial_config.settings().producers_max;
        let granted = match state.producers.evaluate_open(&self.name, self.instance, self.expected_epoch)? {
            OpenProducerDecision::AlreadyOpen(producer) => {
                return Ok(WriteEvaluation::AlreadyApplied(Response::OpenProducer(producer)));
            }
            OpenProducerDecision::Create if state.producers.len() as u64 >= limit => {
                return Err(Rejection::TooMany { of: LimitedResourceKind::Names, limit });
            }
            OpenProducerDecision::Create => {
                AssignedProducerEpoch { id: ProducerId(state.id_counter.plus(1).0), epoch: Epoch(1) }
            }
            OpenProducerDecision::BumpEpoch(id, epoch) => AssignedProducerEpoch { id, epoch },
        };
        Ok(WriteEvaluation::Write(granted))
    }

    fn apply(&self, granted: AssignedProducerEpoch, state: &mut StateMachine) -> Response {
        state.id_counter = state.id_counter.max(Token(granted.id.0));
        state.producers.apply_open(&self.name, self.instance, granted, state.end_offset);
        let info = state.producers.describe(&self.name);
        Response::OpenProducer(info.expect("the producer was just inserted"))
    }
}

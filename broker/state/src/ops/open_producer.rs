//! `OpenProducerRequest` opens a named producer, and fences its previous epoch.

use sequor_protocol::{Epoch, Instance, OpenProducerRequest, Rejection, Response, Token};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::{
    append::producer_table::{AssignedProducerEpoch, OpenProducerDecision},
    state_machine::StateMachine,
};

/// Starts the next epoch of a named producer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenProducer {
    /// The name of the producer.
    pub name: String,
    /// Identifies the client that opens it.
    pub instance: Instance,
    /// The previous epoch, or 0 for a new name.
    pub expected_epoch: Epoch,
}

impl WriteRequest for OpenProducerRequest {
    type Op = OpenProducer;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.expected_epoch)
    }

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<AssignedProducerEpoch>, Rejection> {
        let granted = match state.producers.evaluate_open(&self.name, self.instance, self.expected_epoch)? {
            OpenProducerDecision::AlreadyOpen(producer) => {
                return Ok(WriteEvaluation::AlreadyApplied(Response::OpenProducer(producer)));
            }
            OpenProducerDecision::Create => {
                AssignedProducerEpoch { id: state.next_producer_id(), epoch: Epoch(1) }
            }
            OpenProducerDecision::BumpEpoch(id, epoch) => AssignedProducerEpoch { id, epoch },
        };
        Ok(WriteEvaluation::Write(granted))
    }

    fn to_op(&self) -> OpenProducer {
        OpenProducer { name: self.name.clone(), instance: self.instance, expected_epoch: self.expected_epoch }
    }
}

impl WriteOp for OpenProducer {
    type Assignment = AssignedProducerEpoch;

    const OPCODE: u16 = 0x0010;

    fn is_applicable(&self, granted: AssignedProducerEpoch, state: &StateMachine) -> bool {
        let is_previous_epoch = match state.producers.get_by_name(&self.name) {
            Some((id, producer)) => {
                (id, producer.epoch) == (granted.id, self.expected_epoch) && !producer.is_retired
            }
            None => {
                (granted.id, self.expected_epoch) == (state.next_producer_id(), Epoch(0))
                    && state.producer(granted.id).is_err()
            }
        };
        is_previous_epoch && !self.name.is_empty() && granted.epoch == self.expected_epoch.plus(1)
    }

    fn apply(&self, granted: AssignedProducerEpoch, state: &mut StateMachine) -> Response {
        state.id_counter = state.id_counter.max(Token(granted.id.0));
        state.abort_transaction_of(granted.id);
        state.producers.apply_open(
            &self.name,
            self.instance,
            granted,
            state.entry_principal,
            state.end_offset,
        );
        let info = state.producers.describe(&self.name);
        Response::OpenProducer(info.expect("the producer was just inserted"))
    }
}

//! `RetireRequest` closes a producer name permanently, or deletes it from the producer table.
//!
//! A deleted name can be reused. Late requests under its old id are rejected forever, as for an ended session: the id
//! is at most the id counter, and not in the table.
//!
//! Readers filter records by the current name of their producer, so a name cannot be deleted while a consumer group
//! needs it. The name's fence is removed with it, and needs no token once its holder's lease has ended.

use sequor_protocol::{
    Epoch, FenceScope, ProducerId, Rejection, Response, RetireRequest, RetireResponse, Sequence,
};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// Closes a producer name permanently, or deletes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retire {
    /// The id of the producer.
    pub producer: ProducerId,
    /// The producer's epoch.
    pub epoch: Epoch,
    /// Whether the name is deleted from the producer table.
    pub delete: bool,
}

impl WriteRequest for RetireRequest {
    type Op = Retire;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.epoch)
    }

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        if state.sessions.is_alive(self.producer) {
            // A session has no name, and ending it may have to delete keys. `RevokeRequest` handles that.
            return Err(Rejection::UnknownProducer);
        }
        let evaluation = match state
            .producer(self.producer)
            .and_then(|producer| producer.evaluate_retire(self.epoch))
        {
            Ok(Some(retired)) if !self.delete => {
                Ok(WriteEvaluation::AlreadyApplied(Response::Retire(retired)))
            }
            Err(Rejection::SessionExpired) if self.delete => {
                Ok(WriteEvaluation::AlreadyApplied(Response::Retire(RetireResponse { next: Sequence(0) })))
            }
            Ok(_) if self.delete => {
                state.check_producer_deletable(self.producer)?;
                Ok(WriteEvaluation::Write(()))
            }
            validated => validated.map(|_| WriteEvaluation::Write(())),
        }?;

        if let (Some(found), Ok(producer)) = (self.if_next, state.producer(self.producer))
            && found != producer.next_sequence
        {
            return Err(Rejection::SequenceGap { expected: producer.next_sequence, found });
        }
        Ok(evaluation)
    }

    fn to_op(&self) -> Retire {
        Retire { producer: self.producer, epoch: self.epoch, delete: self.delete }
    }
}

impl StateMachine {
    /// Checks that no consumer group needs the name of a producer.
    pub(super) fn check_producer_deletable(&self, id: ProducerId) -> Result<(), Rejection> {
        let Some(name) = self.producers.name(id) else { return Ok(()) };
        let reach = self.producer(id)?.end_offset().unwrap_or(self.end_offset);
        self.groups.check_producer_consumed(name, reach.max(self.staging.placed_end_offset(id)), self)
    }
}

impl WriteOp for Retire {
    type Assignment = ();

    const OPCODE: u16 = 0x0014;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        !state.sessions.is_alive(self.producer)
            && state.producer(self.producer).is_ok_and(|it| it.is_retired || it.epoch == self.epoch)
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        if let Some(name) = state.producers.name(self.producer) {
            state.fences.remove(&FenceScope::Producer(name.to_owned()));
        }
        let retired = state.producers.apply_retire(self.producer);
        state.abort_transaction_of(self.producer);
        state.staging.remove_placed_end_offset(self.producer);
        if self.delete {
            state.producers.apply_delete(self.producer);
        }
        Response::Retire(retired)
    }
}

//! `OpenSessionRequest` starts a session.

use sequor_protocol::{Instance, OpenSessionRequest, ProducerId, Rejection, Response, SessionPurpose, Token};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// The id that the leader assigned to a new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedSessionId {
    /// The id of the session.
    pub id: ProducerId,
}

/// Starts a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// Identifies the client that opens it.
    pub instance: Instance,
    /// The TTL in milliseconds.
    pub ttl_ms: u64,
    /// The purpose of the session.
    pub purpose: SessionPurpose,
    /// The id that the client has chosen for a lease, if any.
    pub requested_id: Option<ProducerId>,
}

impl WriteRequest for OpenSessionRequest {
    type Op = OpenSession;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<AssignedSessionId>, Rejection> {
        let Some(id) = state.sessions.id_of_instance(self.instance) else {
            return match self.requested_id {
                Some(lease) if state.sessions.is_alive(lease) => {
                    Err(Rejection::LeaseExists { lease: lease.into() })
                }
                chosen => Ok(WriteEvaluation::Write(AssignedSessionId {
                    id: chosen.unwrap_or(state.next_producer_id()),
                })),
            };
        };

        let info = state.producers.describe_by_id(id);
        Ok(WriteEvaluation::AlreadyApplied(Response::OpenSession(info.expect("a session has its producer"))))
    }

    fn to_op(&self) -> OpenSession {
        OpenSession {
            instance: self.instance,
            ttl_ms: self.ttl_ms,
            purpose: self.purpose,
            requested_id: self.requested_id,
        }
    }
}

impl WriteOp for OpenSession {
    type Assignment = AssignedSessionId;

    const OPCODE: u16 = 0x0016;

    fn is_applicable(&self, AssignedSessionId { id }: AssignedSessionId, state: &StateMachine) -> bool {
        id == self.requested_id.unwrap_or(state.next_producer_id())
            && self.requested_id.is_none_or(|id| OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(&id))
            && state.producer(id).is_err()
            && state.sessions.id_of_instance(self.instance).is_none()
    }

    fn apply(&self, AssignedSessionId { id }: AssignedSessionId, state: &mut StateMachine) -> Response {
        if self.requested_id.is_none() {
            state.id_counter = state.id_counter.max(Token(id.0));
        }
        state.producers.apply_open_session(id, self.instance, state.entry_principal, state.end_offset);
        state.sessions.apply_open(id, self, state.entry_principal, state.log_time_ms);
        let info = state.producers.describe_by_id(id);
        Response::OpenSession(info.expect("the session was just inserted"))
    }
}

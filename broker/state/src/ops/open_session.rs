//! `OpenSessionRequest` starts a session.

use sequor_protocol::{OpenSessionRequest, ProducerId, Rejection, Response, Token};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

/// The id that the leader assigned to a new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedSessionId {
    /// The id of the session.
    pub id: ProducerId,
}

impl WriteOp for OpenSessionRequest {
    type Assignment = AssignedSessionId;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<AssignedSessionId>, Rejection> {
        let Some(id) = state.sessions.find_or_check_capacity(self.instance, self.purpose)? else {
            return match self.requested_id {
                Some(lease) if state.sessions.is_alive(lease) => {
                    Err(Rejection::LeaseExists { lease: lease.into() })
                }
                chosen => Ok(WriteEvaluation::Write(AssignedSessionId {
                    id: chosen.unwrap_or(ProducerId(state.id_counter.plus(1).0)),
                })),
            };
        };

        let info = state.producers.describe_by_id(id);
        Ok(WriteEvaluation::AlreadyApplied(Response::OpenSession(info.expect("a session has its producer"))))
    }

    fn apply(&self, AssignedSessionId { id }: AssignedSessionId, state: &mut StateMachine) -> Response {
        if self.requested_id.is_none() {
            state.id_counter = state.id_counter.max(Token(id.0));
        }
        state.producers.apply_open_session(id, self.instance, state.end_offset);
        state.sessions.apply_open(id, self, state.log_time_ms);
        let info = state.producers.describe_by_id(id);
        Response::OpenSession(info.expect("the session was just inserted"))
    }
}

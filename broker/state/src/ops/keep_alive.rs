//! `KeepAliveRequest` renews sessions: their TTLs restart at the entry's log time.
//!
//! A request that renews only tracked sessions (`leases/sessions.rs`) needs no entry.

use sequor_protocol::{KeepAliveRequest, KeepAliveResponse, ProducerId, Rejection, Response};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// Builds the response with the TTL of each session, or 0 if the session has ended.
fn keep_alive_response(sessions: &[ProducerId], state: &StateMachine) -> Response {
    let ttl_ms = |session: &ProducerId| state.sessions.renewable_ttl_ms(*session).unwrap_or_default();
    Response::KeepAlive(KeepAliveResponse { ttls_ms: sessions.iter().map(ttl_ms).collect() })
}

/// Restarts the TTLs of sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepAlive {
    /// The ids of the sessions. Those that have ended are ignored.
    pub sessions: Vec<ProducerId>,
}

impl WriteRequest for KeepAliveRequest {
    type Op = KeepAlive;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let is_untracked = |id: &ProducerId| {
            state.sessions.renewable_ttl_ms(*id).is_some() && state.sessions.tracked_ttl_ms(*id).is_none()
        };
        crate::cpu_cost::charge_units(4 * self.sessions.len() as u64);
        Ok(if self.sessions.iter().any(is_untracked) {
            WriteEvaluation::Write(())
        } else {
            WriteEvaluation::AlreadyApplied(keep_alive_response(&self.sessions, state))
        })
    }

    fn to_op(&self) -> KeepAlive {
        KeepAlive { sessions: self.sessions.clone() }
    }
}

impl WriteOp for KeepAlive {
    type Assignment = ();

    const OPCODE: u16 = 0x0017;

    fn is_applicable(&self, (): (), _: &StateMachine) -> bool {
        true
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        self.sessions.iter().for_each(|session| state.sessions.apply_keep_alive(*session, state.log_time_ms));
        keep_alive_response(&self.sessions, state)
    }
}

//! `KeepAliveRequest` renews sessions: their TTLs restart at the entry's log time.
//!
//! A request that renews only tracked sessions (`leases/sessions.rs`) needs no entry.

use sequor_protocol::{KeepAliveRequest, KeepAliveResponse, ProducerId, Rejection, Response};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

/// Builds the response with the TTL of each session, or 0 if the session has ended.
fn keep_alive_response(request: &KeepAliveRequest, state: &StateMachine) -> Response {
    let ttl_ms = |session: &ProducerId| state.sessions.ttl_ms(*session).unwrap_or_default();
    Response::KeepAlive(KeepAliveResponse { ttls_ms: request.sessions.iter().map(ttl_ms).collect() })
}

impl WriteOp for KeepAliveRequest {
    type Assignment = ();

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let is_untracked =
            |id: &ProducerId| state.sessions.is_alive(*id) && state.sessions.tracked_ttl_ms(*id).is_none();
        crate::cpu_cost::charge_units(4 * self.sessions.len() as u64);
        Ok(if self.sessions.iter().any(is_untracked) {
            WriteEvaluation::Write(())
        } else {
            WriteEvaluation::AlreadyApplied(keep_alive_response(self, state))
        })
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        self.sessions.iter().for_each(|session| state.sessions.apply_keep_alive(*session, state.log_time_ms));
        keep_alive_response(self, state)
    }
}

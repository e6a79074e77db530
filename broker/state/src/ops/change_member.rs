//! `ChangeMemberRequest` changes the membership of one broker. `members.rs` defines the changes, and `membership.rs`
//! defines when the leader allows them.

use sequor_protocol::{ChangeMemberRequest, Rejection, Response};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

impl WriteOp for ChangeMemberRequest {
    type Assignment = ();

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let after = state.members.with_change(self)?;
        Ok(after.map_or(WriteEvaluation::AlreadyApplied(Response::ChangeMember(())), |_| {
            WriteEvaluation::Write(())
        }))
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        if let Ok(Some(after)) = state.members.with_change(self) {
            state.set_members(after);
        }
        Response::ChangeMember(())
    }
}

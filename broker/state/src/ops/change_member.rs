//! `ChangeMemberRequest` changes the membership of one broker. `members.rs` defines the changes, and `membership.rs`
//! defines when the leader allows them.

use sequor_protocol::{BrokerId, ChangeMemberRequest, MemberChange, Rejection, Response};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// Changes the membership of one broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeMember {
    /// The broker whose membership changes.
    pub member: BrokerId,
    /// The change.
    pub change: MemberChange,
}

impl WriteRequest for ChangeMemberRequest {
    type Op = ChangeMember;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let after = state.members.with_change(self)?;
        Ok(after.map_or(WriteEvaluation::AlreadyApplied(Response::ChangeMember(())), |_| {
            WriteEvaluation::Write(())
        }))
    }

    fn to_op(&self) -> ChangeMember {
        ChangeMember { member: self.member, change: self.change.clone() }
    }
}

impl WriteOp for ChangeMember {
    type Assignment = ();

    const OPCODE: u16 = 0x0024;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        state.members.after_change(self.member, &self.change).is_some()
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        if let Some(after) = state.members.after_change(self.member, &self.change) {
            state.set_members(after);
        }
        Response::ChangeMember(())
    }
}

//! `LeaveJoint` leaves a joint configuration (Raft paper, section 6). From then on, only the new voters form the
//! quorum. If voters were removed, a second entry drops them from the membership (`members.rs` explains why). The
//! leader proposes both entries. No client can send them.

use sequor_protocol::Response;
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::state_machine::StateMachine;

/// Leaves a joint configuration, or drops the voters that it removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaveJoint;

impl WriteOp for LeaveJoint {
    type Assignment = ();

    const OPCODE: u16 = 0x4010;

    fn is_applicable(&self, (): (), _: &StateMachine) -> bool {
        true
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.set_members(state.members.after_leave_joint());
        Response::ChangeMember(())
    }
}

//! `SettleMembers` ends a joint configuration. From then on the new voters decide alone. If voters have left, a second
//! one lets them go (`members.rs` says why). The leader proposes both; no client can send them.

use sequor_protocol::{Refusal, Response};
use serde::{Deserialize, Serialize};

use super::{Change, Decision};
use crate::machine::Machine;

/// See the file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleMembers;

impl SettleMembers {
    /// Its number in the log.
    pub(super) const NUMBER: u16 = 0x4010;
}

impl Change for SettleMembers {
    type Stamp = ();

    fn decide(&self, _: &Machine) -> Result<Decision<()>, Refusal> {
        Ok(Decision::Write(()))
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        state.set_members(state.members.settled());
        Response::MemberChanged(())
    }
}

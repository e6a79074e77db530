//! `SetPrincipal` names the principal whose writes follow in the entry. No client sends it: the leader logs it before a
//! write whose principal differs from that of the previous one.

use sequor_protocol::{Rejection, Response, limits::CLIENT_NAME_BYTES_MAX};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::{entry_effects::EFFECT_HEADER_BYTES, state_machine::StateMachine};

/// Makes a principal the owner of what the following effects of the entry create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPrincipal {
    /// The name of the principal.
    pub name: String,
}

impl SetPrincipal {
    /// Maximum size of the effect in an entry, in bytes.
    pub const BYTES_MAX: usize = EFFECT_HEADER_BYTES + 2 + CLIENT_NAME_BYTES_MAX;
}

impl WriteOp for SetPrincipal {
    type Assignment = ();

    const OPCODE: u16 = 0x400d;

    fn is_applicable(&self, (): (), _: &StateMachine) -> bool {
        true
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.entry_principal = state.principals.insert(&self.name);
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}

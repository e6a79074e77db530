//! `ExtendSessions` restarts the TTLs of sessions that an earlier leader tracked, because their last renewals are not
//! in the log. No client sends it: a new leader proposes it.
//!
//! The sessions are no longer tracked afterwards. The next election therefore extends only those that a client has
//! renewed in the meantime.

use sequor_protocol::{ProducerId, Rejection, Response};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::state_machine::StateMachine;

/// Gives tracked sessions one more TTL, and makes them untracked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtendSessions {
    /// The ids of the sessions.
    pub sessions: Vec<ProducerId>,
}

impl WriteOp for ExtendSessions {
    type Assignment = ();

    const OPCODE: u16 = 0x4004;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        self.sessions.iter().all(|session| state.sessions.is_alive(*session))
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        self.sessions
            .iter()
            .for_each(|session| state.sessions.apply_ttl_extension(*session, state.log_time_ms));
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}

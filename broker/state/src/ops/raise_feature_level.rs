//! `RaiseFeatureLevel` raises the feature level of the cluster once every broker supports a higher one. No client sends
//! it: the leader proposes it.

use sequor_protocol::{Rejection, Response};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

/// Raises the feature level of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseFeatureLevel {
    /// The new feature level.
    pub level: u16,
}

impl RaiseFeatureLevel {
    /// The opcode in the log.
    pub(super) const OPCODE: u16 = 0x4001;
}

impl WriteOp for RaiseFeatureLevel {
    type Assignment = ();

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        if self.level > state.feature_level {
            Ok(WriteEvaluation::Write(()))
        } else {
            Err(Rejection::Unavailable)
        }
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.feature_level = self.level;
        Response::Rejected(Rejection::Unavailable)
    }
}

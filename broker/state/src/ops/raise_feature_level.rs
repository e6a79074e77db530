//! `RaiseFeatureLevelRequest` raises the feature level of the cluster. The leader also checks that every broker
//! supports the level (`broker/src/core/leader/membership.rs`).

use sequor_protocol::{RaiseFeatureLevelRequest, Rejection, Response};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::{feature_level::RequiredLevel, state_machine::StateMachine};

/// Raises the feature level of the cluster. The level applies from the next effect on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseFeatureLevel {
    /// The new feature level.
    pub required: RequiredLevel,
}

impl WriteRequest for RaiseFeatureLevelRequest {
    type Op = RaiseFeatureLevel;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        Ok(if self.level > state.feature_level {
            WriteEvaluation::Write(())
        } else {
            WriteEvaluation::AlreadyApplied(Response::RaiseFeatureLevel(state.feature_level))
        })
    }

    fn to_op(&self) -> RaiseFeatureLevel {
        RaiseFeatureLevel { required: RequiredLevel::new(self.level) }
    }
}

impl WriteOp for RaiseFeatureLevel {
    type Assignment = ();

    const OPCODE: u16 = 0x0029;
    const FEATURE_LEVEL: u16 = 0;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        self.required.level > state.feature_level
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.feature_level = self.required.level;
        Response::RaiseFeatureLevel(state.feature_level)
    }
}

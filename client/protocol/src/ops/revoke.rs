//! Ending a session.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{ProducerId, Refusal, StreamKind};

/// End a session now. Its keys are deleted in the same moment, and what comes late under it is refused. Repeating it is
/// harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoke {
    /// The session's producer.
    pub session: ProducerId,
}

impl Op for Revoke {
    const STREAM: StreamKind = StreamKind::Control;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

//! Revoking a session.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{ProducerId, Rejection, StreamKind};

/// Ends a session immediately. Its keys are deleted atomically, and later requests under it are rejected. The request
/// is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokeRequest {
    /// The id of the session.
    pub session: ProducerId,
}

impl Rpc for RevokeRequest {
    const STREAM: StreamKind = StreamKind::Control;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

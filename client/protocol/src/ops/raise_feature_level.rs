//! Raising the feature level of the cluster, which ends an upgrade.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{Rejection, StreamKind};

/// Raises the feature level. The response is the cluster's level afterwards, which is never lower than before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseFeatureLevelRequest {
    /// The new level. Every member must be connected to the leader, and support it.
    pub level: u16,
}

impl Rpc for RaiseFeatureLevelRequest {
    const STREAM: StreamKind = StreamKind::Control;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

/// The reason why a member prevents a higher feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FeatureLevelError {
    /// The member supports only this level.
    Outdated(u16),
    /// The leader has not received a message from the member recently, so its version is unknown.
    Unreachable,
    /// The member's state differs from the leader's.
    Diverged,
}

impl fmt::Display for FeatureLevelError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outdated(level) => write!(f, "supports only level {level}. Upgrade it first"),
            Self::Unreachable => f.write_str("does not respond to the leader. Start it, or remove it"),
            Self::Diverged => f.write_str("has another state than the leader. Run `sequor check`"),
        }
    }
}

//! Trimming the oldest records.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{Offset, Rejection, StreamKind};

/// Deletes the records without a topic before a log offset, and lets the brokers reclaim the log up to there without
/// regard to their window. The offsets of the other records do not change. The request is idempotent.
///
/// The leader deletes the records in later entries. Until then, the response has an earlier offset than was requested.
/// The trim completes without further requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimRequest {
    /// The first offset to keep, unless it is already trimmed.
    pub before: Offset,
    /// Whether the brokers immediately write the checkpoints that they need to delete the segments. Otherwise they
    /// delete the segments after their next two checkpoints.
    pub reclaim_now: bool,
}

/// The progress of a trim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimResponse {
    /// No record without a topic precedes this log offset.
    pub first: Offset,
}

impl Rpc for TrimRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

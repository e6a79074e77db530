//! Compaction and retention of old key versions.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{InvalidRequestPart, Rejection, Revision, StreamKind, limits::check_limit};

/// Maximum retention of old key versions: ten years, in milliseconds.
const HISTORY_MS_MAX: usize = 10 * 366 * 24 * 3_600_000;

/// Compacts old key versions, or sets their retention. With all fields `None`, it only reads the current
/// settings. Compaction cannot be undone. The request is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainRequest {
    /// Compacts the versions that were replaced or deleted up to this revision. The revision itself stays readable.
    pub oldest: Option<Revision>,
    /// Sets how long replaced or deleted versions are retained, in milliseconds of log time.
    pub history_ms: Option<u64>,
    /// Sets how many bytes of a broker's memory these versions may take. Values that stay in the log do not count.
    pub history_bytes: Option<u64>,
}

/// The current retention of old key versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainResponse {
    /// The oldest revision that can be read.
    pub oldest: Revision,
    /// How long old versions are retained, in milliseconds of log time.
    pub history_ms: u64,
    /// How many bytes of a broker's memory old versions may take.
    pub history_bytes: u64,
}

impl Rpc for RetainRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        self.oldest.is_some() || self.history_ms.is_some() || self.history_bytes.is_some()
    }

    fn check(&self) -> Result<(), Rejection> {
        let requested = usize::try_from(self.history_ms.unwrap_or_default()).unwrap_or(usize::MAX);
        check_limit(InvalidRequestPart::History, requested, HISTORY_MS_MAX)
    }
}

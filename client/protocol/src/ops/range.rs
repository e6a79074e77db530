//! Reading keys.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{InvalidRequestPart, KeyPage, KeyRange, Offset, RangeQuery, Rejection, Revision, StreamKind};

/// Reads a range of keys, or the version history of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRequest {
    /// The keys to read, and the options of the read.
    pub query: RangeQuery,
    /// Whether to return all versions of a single key up to the revision, newest first. A deletion is an item with
    /// version 0. Compacted versions are omitted.
    pub history: bool,
}

/// The result of a range read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResult {
    /// The keys and values that were read.
    pub page: KeyPage,
    /// The current revision, even if an older revision was read.
    pub revision: Revision,
    /// The end offset of the log at that revision.
    pub end: Offset,
}

impl Rpc for RangeRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        match self.query.keys {
            KeyRange::Between { .. } if self.history => {
                Err(Rejection::Malformed { what: InvalidRequestPart::Key })
            }
            _ => self.query.keys.check(),
        }
    }
}

//! Reading keys.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Field, Keys, Offset, Query, Refusal, Revision, Selection, StreamKind};

/// What have these keys? Or: what has this key had?
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// Which, and what of them.
    pub query: Query,
    /// Whether the answer has all that a single key has had up to the revision, the newest first. A deletion is an item
    /// with version 0. What was compacted is not told.
    pub history: bool,
}

/// What was read, and when it was true.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranged {
    /// The keys.
    pub selection: Selection,
    /// The newest revision, whichever was read.
    pub revision: Revision,
    /// End offset of the log then.
    pub end: Offset,
}

impl Op for Range {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        match self.query.keys {
            Keys::Between { .. } if self.history => Err(Refusal::Malformed { what: Field::Key }),
            _ => self.query.keys.check(),
        }
    }
}

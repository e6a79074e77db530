//! How long can be read what keys had before.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Field, Refusal, Revision, StreamKind, limits::within};

/// Ten years. Milliseconds.
const HISTORY_MS_MAX: usize = 10 * 366 * 24 * 3_600_000;

/// How far back can be read what keys had before? And: forget what is older than this. What is forgotten does not come
/// back. Repeating it is harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retain {
    /// Forget now what was replaced or deleted up to this revision. The state at that revision can still be read.
    pub oldest: Option<Revision>,
    /// Forget from now on what was replaced or deleted so long ago. Milliseconds of log time.
    pub history_ms: Option<u64>,
}

/// How far back can be read what keys had before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retained {
    /// The oldest revision that can be read.
    pub oldest: Revision,
    /// After how long it is forgotten. Milliseconds of log time.
    pub history_ms: u64,
}

impl Op for Retain {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        self.oldest.is_some() || self.history_ms.is_some()
    }

    fn check(&self) -> Result<(), Refusal> {
        let asked = usize::try_from(self.history_ms.unwrap_or_default()).unwrap_or(usize::MAX);
        within(Field::History, asked, HISTORY_MS_MAX)
    }
}

//! What comes of one attempt to read, and how often somebody has tried.

use sequor_protocol::Response;
use sequor_wal::{Fetch, Wait};

/// How often the core sets a request or a reader aside before it waits for the disk itself. Count.
const TRIES_MAX: u8 = 4;

/// What somebody who reads has come to.
#[derive(Debug)]
pub(in crate::core) enum Found {
    /// The answer, or the next delivery.
    Answer(Response),
    /// Nothing new for a reader, or an answer that another thread prepares.
    Nothing,
    /// These have to come from the disk first.
    Lacks(Vec<Fetch>),
}

/// How often the core has set a request or a reader aside.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::core) struct Tries(u8);

impl Tries {
    pub(in crate::core) fn wait(self) -> Wait {
        if self.0 < TRIES_MAX { Wait::Never } else { Wait::ForDisk }
    }

    pub(in crate::core) fn more(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

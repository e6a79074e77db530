//! Where the log ended at a moment.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Lineage, Offset, Refusal, Revision, StreamKind};

/// Where did the log end at this moment?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetEnd {
    /// The moment.
    pub at: Moment,
}

/// A moment in the life of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Moment {
    /// Now. The answer holds everything that was acknowledged before.
    Now,
    /// This time of day, in milliseconds since 1970. The log ended with the first record that was written then or
    /// later, or where it ends now if there is none yet.
    ///
    /// What counts is the time on which the brokers agreed when the record was written. The record before the answer
    /// was written earlier, or is trimmed. If the clocks were set back, this can be true of several places. The answer
    /// is then one of them.
    Time(u64),
    /// When the record at this offset was written. What its own transaction has written to keys counts. The end of the
    /// log stands for now.
    Offset(Offset),
}

impl GetEnd {
    /// Where does the log end now?
    #[must_use]
    pub fn now() -> Self {
        Self { at: Moment::Now }
    }
}

impl Op for GetEnd {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// The committed end of the log at a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// First offset that can be read now.
    pub first: Offset,
    /// One past the last record then.
    pub end: Offset,
    /// Revision of the key-value view then.
    pub revision: Revision,
    /// The history in which these mean something.
    pub lineage: Lineage,
}

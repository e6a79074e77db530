//! Forgetting the oldest records.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Offset, Refusal, StreamKind};

/// Forget the records before an offset. Nobody can read them any more, and the brokers give their disk space back.
/// Offsets never change. Repeating it is harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The first record that stays, unless it is already gone.
    pub before: Offset,
    /// Whether the brokers write the checkpoints at once that they need to remove the files. Otherwise they remove them
    /// after their next two checkpoints.
    pub at_once: bool,
}

/// The log begins later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trimmed {
    /// The first offset that can be read.
    pub first: Offset,
}

impl Op for Trim {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

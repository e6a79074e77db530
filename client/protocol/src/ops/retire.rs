//! Closing a producer's name for ever.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Epoch, ProducerId, Refusal, Sequence, StreamKind};

/// Close a producer's name for ever, or forget it. Repeating it is harmless. A session ends with
/// [`Revoke`](super::Revoke).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retire {
    /// The producer.
    pub producer: ProducerId,
    /// The epoch the caller believes is current.
    pub epoch: Epoch,
    /// Whether the name leaves the table, too. Whoever opens it later gets another producer, which begins at number 0.
    pub forget: bool,
}

impl Op for Retire {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// The end of a producer's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retired {
    /// The sequence that would have come next. 0 if the producer was forgotten before.
    pub next: Sequence,
}

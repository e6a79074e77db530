//! What became of one number, and giving it up.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Epoch, Offset, ProducerId, Refusal, Sequence, StreamKind};

/// What became of one number; on request, give it up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolve {
    /// The producer.
    pub producer: ProducerId,
    /// The epoch the caller holds.
    pub epoch: Epoch,
    /// The number in question.
    pub sequence: Sequence,
    /// Give the number up if it is still open, and every open number before it: one entry, after which none of them can
    /// ever be written. Reaches at most [`SEAL_REACH_MAX`](crate::limits::SEAL_REACH_MAX) numbers.
    pub seal: bool,
}

impl Op for Resolve {
    const STREAM: StreamKind = StreamKind::Control;

    fn changes(&self) -> bool {
        self.seal
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// What became of a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolved {
    /// It is written.
    Committed {
        /// Where, if the broker still remembers it one by one.
        offset: Option<Offset>,
        /// The epoch that wrote it, if the broker still knows. Only the holder of that epoch may call the record its
        /// own.
        epoch: Option<Epoch>,
    },
    /// It was given up, for ever.
    Sealed,
    /// Neither: it may still be written by a request on its way.
    Open,
}

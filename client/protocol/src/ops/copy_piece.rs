//! A backup, piece by piece: a state, and the entries behind it, which give every later one.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{End, Op};
use crate::{Refusal, StreamKind};

/// Send me this piece of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyPiece {
    /// Of a state that you have on your disk. Of those that the log goes on from, it is the oldest.
    State {
        /// The state, by the last entry that it includes. None asks for the first piece, of whichever it is.
        index: Option<u64>,
        /// Where the piece begins. Bytes.
        at: u64,
    },
    /// Of the log: entries as they are.
    Log {
        /// Index of the first entry.
        from: u64,
        /// Index of the last entry that is of interest.
        until: u64,
    },
}

impl Op for CopyPiece {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// A piece of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Piece {
    /// To [`CopyPiece::State`].
    State(StatePiece),
    /// To [`CopyPiece::Log`].
    Log(LogPiece),
}

/// A piece of a state. Only brokers know what it means.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatePiece {
    /// Index of the last entry that the state includes.
    pub index: u64,
    /// The first entry that belongs to a copy of the cluster with this state.
    pub needs: u64,
    /// Length of the whole state. 0 if the broker does not have it any more. Bytes.
    pub total: u64,
    /// The piece.
    pub bytes: Bytes,
}

/// Entries of the log. Only brokers know what they mean.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPiece {
    /// The first entry that the broker still has. If it is behind the one that was asked for, this answer is empty.
    pub first: u64,
    /// The last entry that was committed when the broker answered.
    pub last: u64,
    /// What the log holds up to that entry.
    pub holds: End,
    /// The entry with which the next piece begins.
    pub next: u64,
    /// Term of the entry before this piece.
    pub term: u64,
    /// Chained checksum of that entry.
    pub chain: u32,
    /// The entries.
    pub entries: Bytes,
}

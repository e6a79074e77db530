//! Taking a producer's name.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Epoch, Instance, Offset, ProducerId, Refusal, Sequence, StreamKind, array, limits::check_name};

/// Take a producer's name, and fence whoever had it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// The producer's name: 1 to 255 bytes of UTF-8. Names that begin with the byte 0 are reserved.
    pub name: String,
    /// Who opens. Repeating an `open` with the same instance is harmless.
    pub instance: Instance,
    /// The epoch the caller believes is current; 0 for a new name.
    pub expected_epoch: Epoch,
}

impl Op for Open {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        check_name(&self.name)
    }
}

/// A producer's state, as far as a client needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Producer {
    /// Its name; empty for a session.
    pub name: String,
    /// The number that stands for the name in batches.
    pub id: ProducerId,
    /// The current epoch.
    pub epoch: Epoch,
    /// Who holds it.
    pub instance: Instance,
    /// The sequence that comes next.
    pub next: Sequence,
    /// Newest batches remembered, oldest first.
    pub batches: Vec<Remembered>,
    /// Newest intervals of numbers that were given up, oldest first: first, and one past the last.
    pub sealed: Vec<(Sequence, Sequence)>,
    /// All numbers that were given up. Count.
    pub given_up: u64,
    /// Whether the name was retired: nothing can ever be written under it again.
    pub retired: bool,
    /// The note that is kept with the name; empty if there is none.
    pub note: String,
}

/// A batch as the broker remembers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// Its first sequence.
    pub first: Sequence,
    /// Its records.
    pub count: u32,
    /// Offset of its first record.
    pub offset: Offset,
    /// The epoch that wrote it.
    pub epoch: Epoch,
    /// Digest of its content.
    #[serde(with = "array")]
    pub digest: [u8; 16],
}

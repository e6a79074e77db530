//! A note that is kept with a producer's name: who writes under it, whom to ask.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Field, ProducerId, Refusal, StreamKind, limits::within};

/// Longest note. Bytes of UTF-8.
pub const NOTE_BYTES_MAX: usize = 1024;

/// Keep this note with a producer's name, instead of the one before. An empty one takes it away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotate {
    /// The producer.
    pub producer: ProducerId,
    /// The note: at most [`NOTE_BYTES_MAX`].
    pub note: String,
}

impl Op for Annotate {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        within(Field::Name, self.note.len(), NOTE_BYTES_MAX)
    }
}

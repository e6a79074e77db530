//! What a guard covers.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Field, Refusal,
    limits::{KV_KEY_BYTES_MAX, check_name, within},
};

/// A part of the state in which only the holder of a token may write. Keys that begin with the byte 0 are in none: with
/// them others can queue for a lock while it is held.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// All keys that begin like this.
    Prefix(Bytes),
    /// The producer of this name: who may open it, and write under it.
    Producer(String),
    /// Everything: all keys, and every record.
    Log,
}

impl Scope {
    /// Whether something can lie in both.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Log, _) | (_, Self::Log) => true,
            (Self::Prefix(a), Self::Prefix(b)) => a.starts_with(b) || b.starts_with(a),
            (Self::Producer(a), Self::Producer(b)) => a == b,
            (Self::Prefix(_), Self::Producer(_)) | (Self::Producer(_), Self::Prefix(_)) => false,
        }
    }

    /// Length of the name or prefix in it. Bytes.
    #[must_use]
    pub fn name_bytes(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Producer(name) => name.len(),
            Self::Log => 0,
        }
    }

    /// What is wrong with it on its face.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        match self {
            Self::Prefix(prefix) if prefix.first() == Some(&0) => {
                Err(Refusal::Malformed { what: Field::Scope })
            }
            Self::Prefix(prefix) => within(Field::Key, prefix.len(), KV_KEY_BYTES_MAX),
            Self::Producer(name) => check_name(name),
            Self::Log => Ok(()),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix(prefix) => write!(f, "the keys {}*", String::from_utf8_lossy(prefix).escape_debug()),
            Self::Producer(name) => write!(f, "the producer {}", name.escape_debug()),
            Self::Log => f.write_str("the whole log"),
        }
    }
}

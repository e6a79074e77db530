//! The scope of a fence.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    InvalidRequestPart, Rejection, check_parent_topic_name,
    limits::{KV_KEY_BYTES_MAX, check_limit, check_producer_name},
};

/// The keys, producer or topic that a fence protects. Only requests with the current fencing token may write to them.
///
/// No scope includes the reserved keys, which start with a zero byte, so other clients can queue for a lock while it is
/// held.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FenceScope {
    /// All keys with this prefix.
    Prefix(Bytes),
    /// The producer with this name. The fence restricts opening it and writing as it.
    Producer(String),
    /// All keys and all records.
    Log,
    /// The topic with this name, and its subtopics. The fence restricts appending to them, and all changes of them.
    Topic(String),
}

impl FenceScope {
    /// Returns whether the two scopes have a key, producer or topic in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Log, _) | (_, Self::Log) => true,
            (Self::Prefix(a), Self::Prefix(b)) => a.starts_with(b) || b.starts_with(a),
            _ => self == other,
        }
    }

    /// Returns the scope as ACL rules and the command line write it, such as `topic:orders` or `keys:deploy/`.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        match self {
            Self::Prefix(prefix) => format!("keys:{}", String::from_utf8_lossy(prefix)),
            Self::Producer(name) => format!("producer:{name}"),
            Self::Log => "log".to_owned(),
            Self::Topic(name) => format!("topic:{name}"),
        }
    }

    /// Returns the length of the scope's name or prefix in bytes.
    #[must_use]
    pub fn name_len(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Producer(name) | Self::Topic(name) => name.len(),
            Self::Log => 0,
        }
    }

    /// Validates the scope's name or prefix.
    pub(super) fn check(&self) -> Result<(), Rejection> {
        match self {
            Self::Prefix(prefix) if prefix.first() == Some(&0) => {
                Err(Rejection::Malformed { what: InvalidRequestPart::Scope })
            }
            Self::Prefix(prefix) => check_limit(InvalidRequestPart::Key, prefix.len(), KV_KEY_BYTES_MAX),
            Self::Producer(name) => check_producer_name(name),
            Self::Topic(name) => check_parent_topic_name(name),
            Self::Log => Ok(()),
        }
    }
}

impl fmt::Display for FenceScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix(prefix) => write!(f, "the keys {}*", String::from_utf8_lossy(prefix).escape_debug()),
            Self::Producer(name) => write!(f, "the producer {}", name.escape_debug()),
            Self::Log => f.write_str("the whole log"),
            Self::Topic(name) => write!(f, "the topic {name}"),
        }
    }
}

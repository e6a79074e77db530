//! Topics: named subsequences of the log, each with its own offsets and its own retention.
//!
//! ```text
//!   log offset     0        1        2        3        4        5
//!   topic          orders   -        audit    orders   orders   audit
//!   topic offset   0        -        0        1        2        1
//! ```
//!
//! A topic is a label on a batch. There is still one log, one order and one leader.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Offset, Rejection, TopicId, limits::TOPIC_NAME_BYTES_MAX};

/// How long a topic keeps its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicRetention {
    /// The topic keeps a record as long as the log does.
    #[default]
    Log,
    /// The topic keeps its records until one of these limits removes them, whatever the log keeps.
    Own {
        /// The topic keeps the records that are younger than this many milliseconds of log time.
        age_ms: Option<u64>,
        /// The topic keeps its newest batches, up to a total of at least this many bytes.
        bytes: Option<u64>,
    },
}

impl TopicRetention {
    /// Keeps every record until the topic is trimmed or deleted.
    pub const FOREVER: Self = Self::Own { age_ms: None, bytes: None };

    /// Returns the age limit in milliseconds, if the topic has one.
    #[must_use]
    pub fn age_limit_ms(self) -> Option<u64> {
        if let Self::Own { age_ms, .. } = self { age_ms } else { None }
    }

    /// Returns the size limit in bytes, if the topic has one.
    #[must_use]
    pub fn size_limit_bytes(self) -> Option<u64> {
        if let Self::Own { bytes, .. } = self { bytes } else { None }
    }
}

/// The state of a topic, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicInfo {
    /// The name of the topic.
    pub name: String,
    /// The id of the topic. A topic that is deleted and created again gets a new one.
    pub id: TopicId,
    /// The topic offset of the first readable record.
    pub first: Offset,
    /// The topic offset that the next record will get.
    pub end: Offset,
    /// How long the topic keeps its records.
    pub retention: TopicRetention,
    /// The stored size of the readable batches in bytes. After a trim, it can include up to 256 KiB of trimmed ones.
    pub bytes: u64,
    /// When the newest record was written, in milliseconds since the Unix epoch. `None` if the topic is empty.
    pub last_write_ms: Option<u64>,
}

impl TopicInfo {
    /// Returns the number of readable records.
    #[must_use]
    pub fn record_count(&self) -> u64 {
        self.end.0 - self.first.0
    }
}

/// When the bytes of a topic's removed records leave a broker's disk, and therefore its new backups. That happens when
/// the broker deletes the last segment with a copy of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicErasure {
    /// No removed record is on disk.
    Done,
    /// The segment will be deleted within about this many milliseconds of log time.
    Within(u64),
    /// The segment will be deleted when new records have pushed it out of the log's size limit.
    AfterAppends,
    /// Never, unless the log is trimmed to this offset. The log has no retention limit.
    AfterTrim(Offset),
    /// Never, unless more is removed: most of the trimmed segments are records of topics or values of keys that are
    /// still kept.
    Blocked,
}

/// Why a request for a topic was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TopicError {
    /// The name is not valid: see [`check_topic_name`].
    InvalidName,
    /// No topic has this name.
    NotFound,
    /// The topic exists already, with another retention.
    Exists,
    /// The topic that the request refers to was deleted. A topic that has its name now is a different one.
    Deleted,
}

impl fmt::Display for TopicError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidName => write!(
                f,
                "has an invalid name: use 1 to {TOPIC_NAME_BYTES_MAX} bytes without spaces, control characters or `*`"
            ),
            Self::NotFound => f.write_str("does not exist: `sequor topic list` shows all topics"),
            Self::Exists => {
                f.write_str("already exists with another retention: change it with `sequor topic alter`")
            }
            Self::Deleted => f.write_str("was deleted. A new topic with this name starts again at offset 0"),
        }
    }
}

impl TopicError {
    /// Returns the rejection for the topic with this name.
    #[must_use]
    pub fn into_rejection(self, name: &str) -> Rejection {
        let topic = name[..name.floor_char_boundary(TOPIC_NAME_BYTES_MAX)].to_owned();
        Rejection::Topic { topic, reason: self }
    }
}

/// Validates a topic name: 1 to 255 bytes of UTF-8 without white space, control characters or `*`.
///
/// # Errors
///
/// Returns [`Rejection::Topic`] with [`TopicError::InvalidName`] for any other name.
pub fn check_topic_name(name: &str) -> Result<(), Rejection> {
    let is_forbidden = |c: char| c == '*' || c.is_control() || c.is_whitespace();
    if name.is_empty() || name.len() > TOPIC_NAME_BYTES_MAX || name.contains(is_forbidden) {
        return Err(TopicError::InvalidName.into_rejection(name));
    }
    Ok(())
}

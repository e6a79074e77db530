//! Topics: named subsequences of the log, each with its own offsets and its own retention.
//!
//! ```text
//!   log offset     0        1        2        3        4        5
//!   topic          orders   -        audit    orders   orders   audit
//!   topic offset   0        -        0        1        2        1
//! ```
//!
//! A topic is a label on a batch. There is still one log, one order and one leader.
//!
//! A name `PARENT#SUFFIX` denotes a *subtopic*. It has its own offsets, and shares the retention, the ACL rules, the
//! fence and the lifetime of its parent. Only a change of the parent creates it. Clients store Kafka's partitions in
//! subtopics (`partition.rs`).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Offset, Rejection, TopicId, limits::TOPIC_NAME_BYTES_MAX};

/// Separates the name of a subtopic's parent from its suffix.
pub const SUBTOPIC_SEPARATOR: char = '#';

/// The name under which the brokers keep the records without a topic. This topic always exists.
pub const UNNAMED_TOPIC: &str = "";

/// How long a topic keeps its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicRetention {
    /// The topic has the retention of its longest prefix with a rule, or else the cluster's default.
    #[default]
    Inherited,
    /// The topic keeps its records until one of these limits removes them.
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

    /// Returns whether one of the limits is lower than that of `other`, so that it may remove records that `other`
    /// keeps. [`TopicRetention::Inherited`] counts as unlimited.
    #[must_use]
    pub fn is_shorter_than(self, other: Self) -> bool {
        let is_lower =
            |own: Option<u64>, other: Option<u64>| own.unwrap_or(u64::MAX) < other.unwrap_or(u64::MAX);
        is_lower(self.age_limit_ms(), other.age_limit_ms())
            || is_lower(self.size_limit_bytes(), other.size_limit_bytes())
    }
}

/// The retention that the topics with a name prefix inherit, unless a longer prefix has a rule too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRule {
    /// The prefix, without a `*`. It is empty for the cluster's default.
    pub prefix: String,
    /// The retention of each topic and partition. This is never [`TopicRetention::Inherited`].
    pub retention: TopicRetention,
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
    /// The topic's own setting.
    pub retention: TopicRetention,
    /// How long the topic keeps its records. This is never [`TopicRetention::Inherited`].
    pub effective_retention: TopicRetention,
    /// The rule with the longest matching prefix. It applies only while the topic has no retention of its own.
    pub retention_rule: RetentionRule,
    /// The stored size of the readable batches in bytes. A partly trimmed batch counts in full.
    pub bytes: u64,
    /// When the newest record was written, in milliseconds since the Unix epoch. `None` if the topic is empty.
    pub last_write_ms: Option<u64>,
    /// Number of subtopics. The offsets, the size and the time above do not include them.
    pub subtopic_count: u32,
}

impl TopicInfo {
    /// Returns the name for users. It is `NAME#0` if this is only the first of several partitions.
    #[must_use]
    pub fn display_name(&self) -> String {
        if self.subtopic_count == 0 { self.name.clone() } else { format!("{}#0", self.name) }
    }

    /// Returns the number of readable records.
    #[must_use]
    pub fn record_count(&self) -> u64 {
        self.end.0 - self.first.0
    }
}

/// When the bytes of a topic's removed records leave a broker's disk, and therefore its new backups. That happens when
/// the broker deletes the last segment with a copy of them. A later erasure compares as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TopicErasure {
    /// No removed record is on disk.
    Done,
    /// The segment will be deleted within about this many milliseconds of log time.
    Within(u64),
    /// Not until more is removed: most of the log up to that segment is records or values that are still kept.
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
    /// The topic exists already, with another retention or other subtopics.
    Exists,
    /// The topic that the request refers to was deleted. A topic that has its name now is a different one.
    Deleted,
    /// The topic is a subtopic, which is created, altered, fenced and deleted only with its parent.
    IsSubtopic,
    /// The topic has subtopics, and the reader has not said whether it wants their records.
    HasSubtopics,
    /// A reader of several topics may have missed records that this topic has removed.
    Trimmed,
    /// The change would shorten the retention of a topic or of a prefix, and the caller has not allowed that.
    RetentionShortened,
}

impl fmt::Display for TopicError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidName => write!(
                f,
                "has an invalid name: use 1 to {TOPIC_NAME_BYTES_MAX} bytes without spaces, control characters, `*` \
                 or a leading `#`"
            ),
            Self::NotFound => f.write_str("does not exist: `sequor topic list` shows all topics"),
            Self::Exists => {
                f.write_str("already exists with another retention or number of partitions: use `sequor topic alter`")
            }
            Self::RetentionShortened => f.write_str(
                "would get a shorter retention, which deletes records. Preview the change, and then confirm it with \
                 `--yes`, `ShorteningPolicy::Allow` in Rust, or `shorten=True` in Python",
            ),
            Self::Deleted => f.write_str("was deleted. A new topic with this name starts again at offset 0"),
            Self::IsSubtopic => f.write_str(
                "has a `#`, which is reserved for partitions. To change a partition, name its whole topic",
            ),
            Self::HasSubtopics => f.write_str(
                "has several partitions: add `#0`, `#1` and so on to its name to select one, or `#*` to read all",
            ),
            Self::Trimmed => f.write_str(
                "has removed records that this reader may not have read. Read from the start to get those that remain",
            ),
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

/// Names a topic in a sentence: ``the topic `orders` ``, or `the log` for the records without a topic.
pub(crate) fn describe_topic(name: &str, reason: TopicError) -> String {
    if name == UNNAMED_TOPIC && reason == TopicError::Trimmed {
        "the log".to_owned()
    } else if name == UNNAMED_TOPIC && reason == TopicError::RetentionShortened {
        "the records without a topic".to_owned()
    } else if name.ends_with('*') && reason == TopicError::RetentionShortened {
        format!("the topics `{}`", name.escape_debug())
    } else {
        format!("the topic `{}`", name.escape_debug())
    }
}

/// Validates a topic name: 1 to 255 bytes of UTF-8 without white space, control characters, `*` or a leading `#`.
///
/// # Errors
///
/// Returns [`Rejection::Topic`] with [`TopicError::InvalidName`] for any other name.
pub fn check_topic_name(name: &str) -> Result<(), Rejection> {
    let is_forbidden = |c: char| c == '*' || c.is_control() || c.is_whitespace();
    if name.is_empty()
        || name.starts_with(SUBTOPIC_SEPARATOR)
        || name.len() > TOPIC_NAME_BYTES_MAX
        || name.contains(is_forbidden)
    {
        return Err(TopicError::InvalidName.into_rejection(name));
    }
    Ok(())
}

/// Returns the name of a subtopic's parent. Returns any other name unchanged.
#[must_use]
pub fn parent_or_own_name(name: &str) -> &str {
    name.split_once(SUBTOPIC_SEPARATOR).map_or(name, |(parent, _)| parent)
}

/// Validates the name of a topic that must not be a subtopic.
///
/// # Errors
///
/// Fails like [`check_topic_name`], and with [`TopicError::IsSubtopic`] if the name has a `#`.
pub fn check_parent_topic_name(name: &str) -> Result<(), Rejection> {
    check_topic_name(name)?;
    if name.contains(SUBTOPIC_SEPARATOR) {
        return Err(TopicError::IsSubtopic.into_rejection(name));
    }
    Ok(())
}

/// Selects the records that the topics with a name prefix keep, in the order of the log and with its offsets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TopicPrefix {
    /// The prefix of the names. `NAME#` also selects the topic `NAME` itself.
    pub prefix: String,
}

impl TopicPrefix {
    /// Returns whether the topic with this name is selected.
    #[must_use]
    pub fn matches(&self, topic: &str) -> bool {
        topic != UNNAMED_TOPIC && topic.starts_with(&self.prefix) || self.parent_topic() == Some(topic)
    }

    /// Returns the topic that is selected with all its subtopics, if the prefix is `NAME#`.
    #[must_use]
    pub fn parent_topic(&self) -> Option<&str> {
        self.prefix.strip_suffix(SUBTOPIC_SEPARATOR).filter(|name| !name.contains(SUBTOPIC_SEPARATOR))
    }

    /// Returns the name or the pattern that an ACL rule must cover.
    #[must_use]
    pub fn acl_pattern(&self) -> String {
        self.parent_topic().map_or_else(|| format!("{}*", self.prefix), str::to_owned)
    }
}

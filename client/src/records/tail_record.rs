//! A record that was read from the log.

use std::sync::Arc;

use bytes::Bytes;

use crate::protocol::{
    Offset, RecordFilter, Sequence,
    batch::{Header, Record},
};

/// A record that was read from the log, with its offset and producer. Cloning it does not copy the key or the value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "Message", alias = "ConsumerRecord")]
#[non_exhaustive]
pub struct TailRecord {
    /// The record's offset in what was read: in the topic for a reader of a topic, and otherwise in the log.
    pub offset: Offset,
    /// The record's topic and its two offsets, if it has a topic.
    pub topic: Option<RecordTopic>,
    /// The name of the producer. For an anonymous producer, `#` followed by its session ID.
    pub producer: Arc<str>,
    /// The record's sequence number within its producer.
    pub sequence: Sequence,
    /// The creation time by the producer's clock, in milliseconds since the Unix epoch.
    pub timestamp: i64,
    /// The key, if the record has one.
    pub key: Option<Bytes>,
    /// The headers, in the producer's order.
    pub headers: Vec<Header>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Bytes>,
}

/// The topic of a [`TailRecord`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordTopic {
    /// The name of the topic.
    pub name: Arc<str>,
    /// The record's offset in the topic.
    pub offset: Offset,
    /// The record's offset in the log.
    pub log_offset: Offset,
}

impl TailRecord {
    /// Adds its position to a record. The result has no topic.
    #[must_use]
    pub fn new(offset: Offset, producer: Arc<str>, sequence: Sequence, record: Record) -> Self {
        let Record { timestamp, key, headers, value, topic: _ } = record;
        Self { offset, topic: None, producer, sequence, timestamp, key, headers, value }
    }

    /// Returns the record's offset in the log.
    #[must_use]
    pub fn log_offset(&self) -> Offset {
        self.topic.as_ref().map_or(self.offset, |topic| topic.log_offset)
    }

    /// Returns the value as a string, or `None` if the record is a tombstone or the value is not UTF-8.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        std::str::from_utf8(self.value.as_ref()?).ok()
    }

    /// Deserializes the value from JSON, as [`Record::json`] writes it. A tombstone counts as `null`.
    ///
    /// # Errors
    ///
    /// Fails if the value is not JSON, or does not match `T`.
    pub fn json<'a, T: serde::Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(self.value.as_deref().unwrap_or(b"null"))
    }

    /// Returns whether `offset` is the record's offset in this topic, or in the log if `topic` is `None`.
    pub(crate) fn is_read_from(&self, topic: Option<&str>) -> bool {
        let Some(name) = topic else { return self.offset == self.log_offset() };
        self.topic.as_ref().is_some_and(|own| *own.name == *name && own.offset == self.offset)
    }

    /// Returns whether the record matches the filter with which it was read.
    #[must_use]
    pub fn matches(&self, filter: &RecordFilter) -> bool {
        filter.matches(&self.producer, self.key.as_deref(), self.offset)
    }
}

/// The result has no topic, so that a consumer does not append to its own input by mistake.
impl From<TailRecord> for Record {
    fn from(TailRecord { timestamp, key, headers, value, .. }: TailRecord) -> Self {
        Self { timestamp, key, headers, value, topic: None }
    }
}

/// Lets [`Consumer::commit`](crate::Consumer::commit) take one record as well as a batch.
impl AsRef<[TailRecord]> for TailRecord {
    fn as_ref(&self) -> &[Self] {
        std::slice::from_ref(self)
    }
}

//! Exposes the cluster's log as a stream at `/v1/log`, with records as messages. Reading the stream returns the records
//! of `sequor append`, and records appended to the stream appear in `sequor tail`.
//!
//! A record whose value is JSON becomes that message; any other value becomes a JSON string. With `show=records`, a
//! message is the whole record, as `sequor tail -o json` prints it. `/v1/log/NAME` is the same for one topic, in the
//! topic's own offsets. The generation of an offset changes with a restore, and when a topic is created again.
//!
//! Each request becomes one batch, which the brokers deduplicate (`log_producer.rs`).

pub(crate) mod anonymous_sessions;
mod append;
pub(crate) mod log_producer;

use std::{collections::HashMap, ops::Range, sync::Arc};

use axum::http::HeaderMap;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use sequor_cli_common::record_json::RecordJson;
use sequor_client::{
    Record, Tail, TailBatch, TailError, TailRecord,
    core::SubscriptionFailure,
    protocol::{
        Offset as LogOffset, RecordFilter, Rejection, Revision, TopicError, TopicId, check_topic_name,
        limits::KEY_BYTES_MAX,
    },
};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    server::error_response::{HttpError, error_chain},
    streams::{
        StreamHandle, StreamStore,
        offset::{OFFSET_PART_LIMIT, ReadStartPosition},
        read::catch_up_read::{PAGE_BYTES, StreamPage},
        storage::{
            key_layout::StreamKeys,
            message_chunk::{Chunk, PART_BYTES_MAX},
            metadata::StreamMetadata,
        },
        stream_name::StreamName,
    },
};

/// The content type of the log's messages.
const JSON: &str = "application/json";

/// Parses the part of a path after `/v1/log/`. `None` stands for the whole log.
///
/// # Errors
/// 400 if the topic name is invalid.
pub(crate) fn parse_name(path: Option<&str>) -> Result<StreamName, HttpError> {
    let Some(path) = path else { return Ok(StreamName::log(None)) };
    let topic = percent_decode_str(path).decode_utf8();
    let topic = topic.map_err(|_| HttpError::malformed("a topic name must be valid UTF-8"))?;
    check_topic_name(&topic).map_err(|rejection| HttpError::malformed(rejection.to_string()))?;
    Ok(StreamName::log(Some(&topic)))
}

/// Returns 404 for a topic that does not exist.
pub(crate) fn not_found(name: &StreamName) -> HttpError {
    HttpError::new(404, TopicError::NotFound.for_topic(name.topic().unwrap_or_default()).to_string())
}

fn deleted(name: &StreamName) -> HttpError {
    HttpError::new(410, TopicError::Deleted.for_topic(name.topic().unwrap_or_default()).to_string())
}

fn trimmed(first: u64) -> HttpError {
    HttpError::new(410, format!("the records before offset {first} were trimmed: read from `offset=-1`"))
}

fn tail_error(error: &TailError) -> HttpError {
    let rejected = match error {
        TailError::Failed(SubscriptionFailure::Rejected(
            gone @ (Rejection::OffsetOutOfRange { .. } | Rejection::Topic { .. }),
        )) => Some(HttpError::new(410, gone.to_string())),
        TailError::Failed(SubscriptionFailure::Rejected(other)) => HttpError::from_permission_denied(other),
        _ => None,
    };
    rejected.unwrap_or_else(|| HttpError::new(503, format!("the log cannot be read: {}", error_chain(error))))
}

impl StreamStore {
    /// Returns the generation of the offsets of a topic, or of the log.
    fn generation(&self, topic: Option<TopicId>) -> u64 {
        let timeline = self.shared.timeline;
        topic.map_or(timeline, |id| xxh3_64_with_seed(&id.0.to_le_bytes(), timeline) % OFFSET_PART_LIMIT)
    }

    /// Returns the log or a topic as a stream, with its current offsets. Returns `None` if there is no such topic.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub(crate) async fn log(
        &self,
        name: &StreamName,
    ) -> Result<Option<(StreamHandle, Range<u64>)>, HttpError> {
        let bounds = self.shared.client.bounds(name.topic()).await.map_err(HttpError::from_read_error)?;
        if name.topic().is_some() && bounds.topic_id.is_none() {
            return Ok(None);
        }
        let line = self.generation(bounds.topic_id);
        let metadata =
            StreamMetadata { line, ..StreamMetadata::new(0, self.shared.timeline, JSON.to_owned()) };
        // Readers with the same keys share a feed. The lowest bit of the ID selects whole records.
        let keys = StreamKeys { name: name.clone(), id: line << 1 };
        let stream = StreamHandle { keys, metadata: Arc::new(metadata), mod_revision: Revision(0) };
        Ok(Some((stream, bounds.first.0..bounds.end.0)))
    }

    /// Returns the stream for a reader of the log or a topic, and its end offset.
    ///
    /// # Errors
    /// 404 if there is no such topic, 410 if the reader's offset is gone, and 503 if the cluster does not respond.
    pub(crate) async fn open_log(
        &self,
        name: &StreamName,
        start: Option<ReadStartPosition>,
        shows_records: bool,
    ) -> Result<(StreamHandle, u64), HttpError> {
        let offset = if let Some(ReadStartPosition::At(offset)) = start { Some(offset) } else { None };
        let Some((mut stream, bounds)) = self.log(name).await? else {
            return Err(if offset.is_some_and(|at| at.position > 0) {
                deleted(name)
            } else {
                not_found(name)
            });
        };
        if offset.is_some_and(|at| at.generation == stream.metadata.line && at.position < bounds.start) {
            return Err(trimmed(bounds.start));
        }
        stream.keys.id |= u64::from(shows_records);
        Ok((stream, bounds.end))
    }

    /// Reads a page of records, starting at offset `from`. Offset 0 stands for the first record that is not trimmed.
    ///
    /// # Errors
    /// 410 if the records were trimmed or their topic was deleted, and 503 if the cluster does not respond.
    pub(crate) async fn read_log(&self, stream: &StreamHandle, from: u64) -> Result<StreamPage, HttpError> {
        let name = &stream.keys.name;
        let current = self.log(name).await?.filter(|(now, _)| now.metadata.line == stream.metadata.line);
        let (_, Range { start: first, end }) = current.ok_or_else(|| deleted(name))?;
        let next = if from == 0 { first } else { from };
        if next < first {
            return Err(trimmed(first));
        }
        let mut page = StreamPage {
            parts: Vec::new(),
            next_position: next,
            is_up_to_date: next >= end,
            is_closed: false,
            revision: Revision(0),
        };
        if page.is_up_to_date {
            // Check the read permission even if there is nothing to read.
            let checked = self.shared.client.offset_at_in(name.topic(), i64::MAX).await;
            return checked.map(|_| page).map_err(HttpError::from_read_error);
        }
        let _permit = self.shared.log_reads.acquire().await;
        let (mut tail, mut bytes) =
            (self.tail_log(stream, LogOffset(next)).await.map_err(|error| tail_error(&error))?, 0);
        while bytes < PAGE_BYTES
            && let Some(batch) =
                tail.next_batch_before(LogOffset(end)).await.map_err(|error| tail_error(&error))?
        {
            let chunk = self.log_chunk(stream, &batch)?;
            bytes += chunk.data.len();
            page.next_position = batch.end_offset().0;
            page.parts.push(chunk.data);
        }
        page.is_up_to_date = page.next_position >= end;
        Ok(page)
    }

    /// Opens a tail of the log or topic that `stream` stands for.
    pub(crate) async fn tail_log(&self, stream: &StreamHandle, from: LogOffset) -> Result<Tail, TailError> {
        let filter = stream.keys.name.topic().map(RecordFilter::topic).unwrap_or_default();
        self.shared.client.tail_filtered(from, filter).await
    }

    /// Converts a batch of records to a chunk of messages.
    ///
    /// # Errors
    /// 410 if the batch belongs to a newer topic with the same name.
    pub(crate) fn log_chunk(&self, stream: &StreamHandle, batch: &TailBatch) -> Result<Chunk, HttpError> {
        let topic = stream.keys.name.topic().and(batch.position.topic).map(|topic| topic.id);
        if self.generation(topic) != stream.metadata.line {
            return Err(deleted(&stream.keys.name));
        }
        let to_message = |record: TailRecord| match stream.keys.id & 1 {
            0 => message(record.into()),
            _ => serde_json::to_string(&RecordJson::new(&record)).expect("a record is serializable"),
        };
        Ok(Chunk::from_messages(batch.first_offset.0, batch.records().map(to_message)))
    }
}

/// How the records of a request get their keys.
#[derive(Debug)]
pub(crate) enum RecordKeySource {
    /// `Record-Key`: all records have this key.
    Same(Bytes),
    /// `Record-Key-Field`: each message is an object whose key is in this field.
    Field(String),
}

impl RecordKeySource {
    /// Parses the key headers. Returns `None` if the records have no keys.
    ///
    /// # Errors
    /// 400 if there is more than one key header.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<Self>, HttpError> {
        let all = |name| headers.get_all(name).into_iter().map(axum::http::HeaderValue::as_bytes);
        let same = all("record-key").map(|key| Self::Same(Bytes::copy_from_slice(key)));
        let fields =
            all("record-key-field").map(|name| Self::Field(String::from_utf8_lossy(name).into_owned()));
        let mut given = same.chain(fields);
        match (given.next(), given.next()) {
            (first, None) => Ok(first),
            _ => {
                Err(HttpError::malformed("a request may have only one Record-Key or Record-Key-Field header"))
            }
        }
    }

    /// Returns the key of each of the comma-separated `messages`.
    ///
    /// # Errors
    /// 400 if a message has no key, or if its key is too long.
    pub(crate) fn keys(&self, messages: &[u8]) -> Result<Vec<Bytes>, HttpError> {
        if messages.len() > PART_BYTES_MAX {
            // The request will be rejected for its size anyway.
            return Ok(Vec::new());
        }
        let array = [b"[", messages, b"]"].concat();
        let parsed: Vec<&RawValue> =
            serde_json::from_slice(&array).map_err(|_| HttpError::malformed("the log accepts only JSON"))?;
        let key = |(number, message): (usize, &RawValue)| {
            let key = match self {
                Self::Same(key) => key.clone(),
                Self::Field(name) => field(message, name).ok_or_else(|| {
                    HttpError::malformed(format!(
                        "message {number} has no string or number in the field {name:?}"
                    ))
                })?,
            };
            match key.len() {
                ..=KEY_BYTES_MAX => Ok(key),
                _ => Err(HttpError::malformed(format!(
                    "the key of message {number} has more than {KEY_BYTES_MAX} bytes"
                ))),
            }
        };
        (1..).zip(parsed).map(key).collect()
    }
}

/// Returns a field of a JSON object: a string without its quotes, or a number with all its digits.
fn field(message: &RawValue, name: &str) -> Option<Bytes> {
    let fields: HashMap<String, &RawValue> = serde_json::from_str(message.get()).ok()?;
    let value = fields.get(name)?.get();
    match value.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        true => Some(value.to_owned().into()),
        false => serde_json::from_str::<String>(value).ok().map(Bytes::from),
    }
}

/// Converts a record to JSON: its value if that is JSON, and otherwise a string. A tombstone becomes null.
fn message(record: Record) -> String {
    let Some(value) = record.value else { return "null".to_owned() };
    match serde_json::from_slice::<&RawValue>(&value) {
        Ok(json) => json.get().to_owned(),
        Err(_) => serde_json::Value::from(String::from_utf8_lossy(&value)).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_value_becomes_json_or_a_string() {
        let to_message = |value: &'static [u8]| message(Record::new(value));
        assert_eq!(to_message(br#" {"id": 1} "#), r#"{"id": 1}"#);
        assert_eq!(to_message(b"42"), "42");
        assert_eq!(to_message(b"a \"line\""), r#""a \"line\"""#);
        assert_eq!(to_message(b"\xff"), "\"\u{fffd}\"");
    }
}

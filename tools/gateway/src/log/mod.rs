//! The log itself, as a stream at `/v1/log`: its records are the messages. What `sequor append` writes is read there,
//! and what is appended there is printed by `sequor tail`.
//!
//! A record whose value is JSON is that message. Any other is a text. With `show=records`, a message is the whole
//! record, as `sequor tail -o json` prints it. The offsets are those of the log, and their
//! second part is the history of the cluster: a restored one has another.
//!
//! The numbers of a producer are kept as those of any stream: the transaction that appends the records writes a chunk
//! with the numbers, and without data, into a stream that nobody else sees. Each producer has one.

pub(crate) mod author;

use axum::http::HeaderMap;
use bytes::Bytes;
use sequor_cli_common::content::Printed;
use sequor_client::{
    Record, TailBatch, TailError, TailRecord,
    core::SubscriptionFailure,
    protocol::{
        End, Offset as LogOffset, Revision,
        limits::{KEY_BYTES_MAX, NAME_BYTES_MAX},
    },
};
use serde_json::value::RawValue;
use std::{collections::HashMap, sync::Arc};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{streams::{storage::{about::About, chunk::{Chunk, PART_BYTES_MAX}, keys::Place}, write::{append::{Answer, Append, Appended}, writer::Writers}, name::Name, offset::{self, Offset}, read::reading::{PAGE_BYTES, Page}, Found, Streams}, server::refusal::{Refusal, causes}};

/// The type of its messages.
const JSON: &str = "application/json";

/// The id of the log as a stream of whole records. Its readers have a feed of their own.
pub(crate) const WHOLE: u64 = 1;

impl Streams {
    /// The log, as a reader finds it.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn log(&self) -> Result<(Found, End), Refusal> {
        let end = self.shared.client.end().await.map_err(Refusal::unread)?;
        let about =
            About { line: self.shared.history, ..About::new(0, self.shared.history, JSON.to_owned()) };
        let found = Found {
            place: Place { name: Name::log(), id: 0 },
            about: Arc::new(about),
            modified: Revision(0),
        };
        Ok((found, end))
    }

    /// Reads records from an offset on.
    ///
    /// # Errors
    /// 410 if they were trimmed, or if the cluster does not answer.
    pub(crate) async fn read_log(&self, place: &Place, from: u64) -> Result<Page, Refusal> {
        let (_, End { first, end, revision, .. }) = self.log().await?;
        let next = if from == 0 { first.0 } else { from };
        if next < first.0 {
            let text = format!("the records before offset {first} were trimmed: read from `offset=-1`");
            return Err(Refusal::new(410, text));
        }
        let mut page =
            Page { parts: Vec::new(), next, is_up_to_date: next >= end.0, is_closed: false, revision };
        if page.is_up_to_date {
            // Who lacks the rule to read the log hears of it also when there is nothing to read.
            let looked = self.shared.client.offset_at(i64::MAX).await;
            return looked.map(|_| page).map_err(Refusal::unread);
        }
        let failed = |error: TailError| {
            let refused = match &error {
                TailError::Failed(SubscriptionFailure::Refused(refused)) => Refusal::not_allowed(refused),
                _ => None,
            };
            refused
                .unwrap_or_else(|| Refusal::new(503, format!("the log cannot be read: {}", causes(&error))))
        };
        let _permit = self.shared.log_reads.acquire().await;
        let (mut tail, mut bytes) = (self.shared.client.tail(LogOffset(next)).await.map_err(failed)?, 0);
        while bytes < PAGE_BYTES
            && let Some(batch) = tail.next_batch_before(end).await.map_err(failed)?
        {
            let chunk = chunk(place, &batch);
            bytes += chunk.data.len();
            page.next = batch.end_offset().0;
            page.parts.push(chunk.data);
        }
        page.is_up_to_date = page.next >= end.0;
        Ok(page)
    }

    /// The stream with the numbers of a producer, as the first request creates it.
    pub(crate) fn new_numbers(&self, name: &Name) -> Found {
        let place = Place { name: name.clone(), id: rand::random_range(1..offset::END) };
        let about = Arc::new(About::new(place.id, self.shared.history, JSON.to_owned()));
        Found { place, about, modified: Revision(0) }
    }

    /// Appends records. Those of one request are all there, or none of them.
    ///
    /// # Errors
    /// Why they were not appended, or why that is not known.
    pub(crate) async fn append_to_log(&self, writers: &Writers, append: Append) -> Answer {
        if append.closes {
            return Err(Refusal::new(405, "the log cannot be closed"));
        }
        if append.bytes() > PART_BYTES_MAX {
            let text = format!(
                "a request to the log has at most {PART_BYTES_MAX} bytes, with its keys: send the records in several"
            );
            return Err(Refusal::new(413, text));
        }
        let name = match append.numbered.as_ref().map(|one| &*one.producer) {
            Some(producer) if producer.len() > NAME_BYTES_MAX => {
                let text = format!("the name of a producer of the log has at most {NAME_BYTES_MAX} bytes");
                return Err(Refusal::malformed(text));
            }
            Some(producer) => Name::log_of(producer),
            None => Name::log(),
        };
        let appended = writers.append(self, &name, append).await?;
        let (found, end) = self.log().await?;
        let line = found.about.line;
        // Where a repetition has its first records is not kept.
        let position = if appended.is_repeated { end.end.0 } else { appended.next.position };
        Ok(Appended { next: Offset { position, line }, ..appended })
    }
}

/// Where the records of a request get their keys.
#[derive(Debug)]
pub(crate) enum Keying {
    /// `Record-Key`: all have this one.
    Same(Bytes),
    /// `Record-Key-Field`: each is an object, and has its key in this field.
    Field(String),
}

impl Keying {
    /// What the headers say. None: the records have no keys.
    ///
    /// # Errors
    /// If they say it twice.
    pub(crate) fn of(headers: &HeaderMap) -> Result<Option<Self>, Refusal> {
        let all = |name| headers.get_all(name).into_iter().map(axum::http::HeaderValue::as_bytes);
        let same = all("record-key").map(|key| Self::Same(Bytes::copy_from_slice(key)));
        let fields =
            all("record-key-field").map(|name| Self::Field(String::from_utf8_lossy(name).into_owned()));
        let mut said = same.chain(fields);
        match (said.next(), said.next()) {
            (first, None) => Ok(first),
            _ => Err(Refusal::malformed("a request has one Record-Key or one Record-Key-Field")),
        }
    }

    /// Part of the digest of a request: with other keys, it is another one.
    pub(crate) fn digest(&self) -> u64 {
        match self {
            Self::Same(key) => xxh3_64_with_seed(key, 1),
            Self::Field(name) => xxh3_64_with_seed(name.as_bytes(), 2),
        }
    }

    /// The key of each of these messages, which are joined by commas.
    ///
    /// # Errors
    /// If one has no key, or one that is too long.
    pub(crate) fn keys(&self, messages: &[u8]) -> Result<Vec<Bytes>, Refusal> {
        if messages.len() > PART_BYTES_MAX {
            // The request is refused for its size.
            return Ok(Vec::new());
        }
        let array = [b"[", messages, b"]"].concat();
        let parsed: Vec<&RawValue> =
            serde_json::from_slice(&array).map_err(|_| Refusal::malformed("the log takes JSON"))?;
        let key = |(place, message): (usize, &RawValue)| {
            let key = match self {
                Self::Same(key) => key.clone(),
                Self::Field(name) => field(message, name).ok_or_else(|| {
                    Refusal::malformed(format!(
                        "message {place} has no text and no number in the field {name:?}"
                    ))
                })?,
            };
            match key.len() {
                ..=KEY_BYTES_MAX => Ok(key),
                _ => Err(Refusal::malformed(format!(
                    "the key of message {place} has more than {KEY_BYTES_MAX} bytes"
                ))),
            }
        };
        (1..).zip(parsed).map(key).collect()
    }
}

/// A field of an object: a text without its quotes, or a number with all its digits.
fn field(message: &RawValue, name: &str) -> Option<Bytes> {
    let fields: HashMap<String, &RawValue> = serde_json::from_str(message.get()).ok()?;
    let value = fields.get(name)?.get();
    match value.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        true => Some(value.to_owned().into()),
        false => serde_json::from_str::<String>(value).ok().map(Bytes::from),
    }
}

/// The records of a batch, as messages.
pub(crate) fn chunk(place: &Place, batch: &TailBatch) -> Chunk {
    let shown = |record: TailRecord| match place.id {
        WHOLE => serde_json::to_string(&Printed::new(&record)).expect("it has a JSON form"),
        _ => message(record.record),
    };
    Chunk::of_messages(batch.first_offset.0, batch.records().map(shown))
}

/// A record as JSON: its value, if that is JSON, or else a text. A tombstone is null.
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
    fn a_record_is_json_or_a_text() {
        let shown = |value: &'static [u8]| message(Record::new(value));
        assert_eq!(shown(br#" {"id": 1} "#), r#"{"id": 1}"#);
        assert_eq!(shown(b"42"), "42");
        assert_eq!(shown(b"a \"line\""), r#""a \"line\"""#);
        assert_eq!(shown(b"\xff"), "\"\u{fffd}\"");
    }
}

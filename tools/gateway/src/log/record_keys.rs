//! The keys of appended records, which a request header selects.

use std::collections::HashMap;

use axum::http::HeaderMap;
use bytes::Bytes;
use serde_json::value::RawValue;

use crate::server::error_response::HttpError;

/// How the records of a request get their keys.
#[derive(Debug)]
pub(super) enum RecordKeySource {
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
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Option<Self>, HttpError> {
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

    /// Returns the key of a message. `number` is its position in the request, from 1.
    ///
    /// # Errors
    /// 400 if the message has no key.
    pub(super) fn key_for_message(&self, number: usize, message: &RawValue) -> Result<Bytes, HttpError> {
        match self {
            Self::Same(key) => Ok(key.clone()),
            Self::Field(name) => json_field_bytes(message, name).ok_or_else(|| {
                HttpError::malformed(format!(
                    "message {number} has no string or number in the field {name:?}"
                ))
            }),
        }
    }
}

/// Returns a field of a JSON object: a string without its quotes, or a number with all its digits.
fn json_field_bytes(message: &RawValue, name: &str) -> Option<Bytes> {
    let fields: HashMap<String, &RawValue> = serde_json::from_str(message.get()).ok()?;
    let value = fields.get(name)?.get();
    if value.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        Some(value.to_owned().into())
    } else {
        serde_json::from_str::<String>(value).ok().map(Bytes::from)
    }
}

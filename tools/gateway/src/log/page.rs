//! Consecutive records, encoded as the JSON array that a reader receives.

use std::{ops::Range, sync::Mutex};

use bytes::Bytes;
use sequor_cli_common::record_json::RecordJson;
use sequor_client::TailRecord;
use serde_json::value::RawValue;

/// The records of one response or server-sent event.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) offsets: Range<u64>,
    pub(super) json: Bytes,
    /// The size as a server-sent event, which prefixes each line.
    pub(super) response_bytes: usize,
    /// A cursor, and the server-sent events that were last encoded with it. Readers that are up to date share them.
    pub(super) cached_sse_events: Mutex<Option<(u64, Bytes)>>,
}

impl Page {
    pub(super) fn new(offsets: Range<u64>, messages: &[String]) -> Self {
        let json = format!("[{}]", messages.join(","));
        let line_breaks = json.matches('\n').count() + json.matches('\r').count();
        Self {
            offsets,
            response_bytes: json.len() + line_breaks * "data: ".len(),
            json: json.into(),
            cached_sse_events: Mutex::default(),
        }
    }

    pub(super) fn empty(position: u64) -> Self {
        Self::new(position..position, &[])
    }
}

/// How a record becomes a JSON message: the `show` query parameter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum MessageFormat {
    /// The value if it is JSON, and otherwise a string. A tombstone becomes null.
    #[default]
    Value,
    /// The whole record, as `sequor tail -o json` prints it.
    Record,
}

impl MessageFormat {
    pub(super) fn encode(self, record: &TailRecord) -> String {
        match self {
            Self::Value => value_to_json(record.value.as_deref().unwrap_or(b"null")),
            Self::Record => {
                serde_json::to_string(&RecordJson::new(record)).expect("a record is serializable")
            }
        }
    }
}

fn value_to_json(value: &[u8]) -> String {
    match serde_json::from_slice::<&RawValue>(value) {
        Ok(json) => json.get().to_owned(),
        Err(_) => serde_json::Value::from(String::from_utf8_lossy(value)).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_value_becomes_json_or_a_string() {
        assert_eq!(value_to_json(br#" {"id": 1} "#), r#"{"id": 1}"#);
        assert_eq!(value_to_json(b"42"), "42");
        assert_eq!(value_to_json(b"a \"line\""), r#""a \"line\"""#);
        assert_eq!(value_to_json(b"\xff"), "\"\u{fffd}\"");
    }
}

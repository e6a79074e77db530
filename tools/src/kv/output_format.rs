//! Formats keys, watch events and transaction results as text and as JSON.
//!
//! ```json
//! {"key":"a","value":"text","created":2,"modified":3,"version":2}
//! {"key":"a","value":null,"created":4,"modified":4,"version":0}
//! ```
//!
//! The second line describes a deleted key. Bytes that are not UTF-8 are base64-encoded and marked, as in `tail`.

use std::fmt;

use bytes::Bytes;
use sequor_cli_common::{record_json::RecordJsonFields, terminal::sanitize::sanitize};
use sequor_client::{
    KeyValue, WatchEvent,
    protocol::{KeyChange, OpResult, Revision, TransactionResult},
};
use serde::Serialize;

/// The JSON output for a key, its value and its metadata.
#[derive(Debug, Serialize)]
pub(super) struct KeyValueJson<'a> {
    #[serde(flatten)]
    content: RecordJsonFields<'a>,
    created: u64,
    modified: u64,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<u64>,
    /// The revision of the store at the time of the read.
    #[serde(skip_serializing_if = "Option::is_none")]
    current_revision: Option<u64>,
}

impl<'a> KeyValueJson<'a> {
    pub(super) fn new(item: &'a KeyValue) -> Self {
        let KeyValue { key, value, created, modified, version, lease } = item;
        let content = RecordJsonFields::from_key_value(Some(key), value.as_ref());
        Self {
            content,
            created: created.0,
            modified: modified.0,
            version: *version,
            lease: lease.map(|lease| lease.0),
            current_revision: None,
        }
    }

    /// Like `new`, but also includes the revision of the store at the time of the read.
    pub(super) fn with_store_revision(item: &'a KeyValue, newest: Option<Revision>) -> Self {
        Self { current_revision: newest.map(|newest| newest.0), ..Self::new(item) }
    }
}

/// The JSON output for a watch event.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum WatchEventJson<'a> {
    Begin {
        begin: bool,
    },
    Changed {
        #[serde(flatten)]
        now: KeyValueJson<'a>,
        #[serde(skip_serializing_if = "Option::is_none")]
        previous: Option<Box<KeyValueJson<'a>>>,
    },
    Until {
        until: u64,
    },
}

impl<'a> WatchEventJson<'a> {
    pub(super) fn new(event: &'a WatchEvent) -> Self {
        match event {
            WatchEvent::Reset => Self::Begin { begin: true },
            WatchEvent::Changed(KeyChange { current: now, previous }) => Self::Changed {
                now: KeyValueJson::new(now),
                previous: previous.as_ref().map(|previous| KeyValueJson::new(previous).into()),
            },
            WatchEvent::Progress(revision) => Self::Until { until: revision.0 },
        }
    }
}

/// Converts untrusted bytes to text that is safe to print on a terminal.
pub(super) fn to_printable_text(bytes: &Bytes) -> String {
    sanitize(&String::from_utf8_lossy(bytes))
}

/// Maximum number of characters of a value in a message. `-o json` prints the whole value.
const MESSAGE_CHARS_MAX: usize = 100;

/// Truncates a text to the maximum length for a message.
pub(super) fn truncate_for_message(text: &str) -> String {
    match text.char_indices().nth(MESSAGE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns the start of a value in quotes.
fn quoted_excerpt(value: &Bytes) -> String {
    // Convert only as many bytes as the message can show: a UTF-8 character has at most four bytes.
    let begin = value.slice(..value.len().min(4 * MESSAGE_CHARS_MAX + 4));
    format!("\"{}\"", truncate_for_message(&to_printable_text(&begin)))
}

/// Describes the current state of a key after a failed compare. Returns `fallback` if the key does not exist.
pub(super) fn describe_current_value(found: Option<&KeyValue>, fallback: &str) -> String {
    match found {
        None => fallback.to_owned(),
        Some(KeyValue { key, value, modified, .. }) => {
            let value = value.as_ref().map_or_else(|| "a value".to_owned(), quoted_excerpt);
            format!("{} has {value} since revision {modified}", to_printable_text(key))
        }
    }
}

/// Formats the change of a key as one line.
pub(super) fn format_change(KeyChange { current: now, .. }: &KeyChange) -> String {
    match &now.value {
        Some(value) => {
            format!("{} put {} {}", now.modified, to_printable_text(&now.key), to_printable_text(value))
        }
        None => format!("{} del {}", now.modified, to_printable_text(&now.key)),
    }
}

/// The result of a transaction. It serializes to JSON and displays as text.
#[derive(Debug, Serialize)]
pub(super) struct TxnResultJson<'a> {
    /// Whether all conditions held.
    succeeded: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_compare: Option<FailedCompareJson<'a>>,
    revision: u64,
    /// Offset of the first appended record.
    offset: Option<u64>,
    /// For each run of appended records with the same topic, the topic offset of the first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    topic_offsets: Vec<u64>,
    end: u64,
    results: Vec<OpResultJson<'a>>,
}

#[derive(Debug, Serialize)]
struct FailedCompareJson<'a> {
    /// Position of the condition in the transaction, starting at 1.
    condition: u32,
    found: Option<KeyValueJson<'a>>,
}

/// The result of one operation: `{"put":true}`, `{"deleted":2}`, `{"got":[…],"more":false}`. Appends have no entry.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum OpResultJson<'a> {
    Put { put: bool },
    Added { sum: u64 },
    Deleted { deleted: u64 },
    // An earlier attempt applied the operation, and the brokers have evicted its result.
    Evicted { evicted: bool },
    Fenced { fencing_token: u64 },
    Unfenced { unfenced: bool },
    // `more` is true if the keys did not all fit into the response.
    Got { got: Vec<KeyValueJson<'a>>, more: bool },
}

impl<'a> TxnResultJson<'a> {
    pub(super) fn new(done: &'a TransactionResult) -> Self {
        let response = |result: &'a OpResult| match result {
            OpResult::Put { .. } => OpResultJson::Put { put: true },
            OpResult::Deleted { count, .. } => OpResultJson::Deleted { deleted: *count },
            OpResult::Added { sum } => OpResultJson::Added { sum: *sum },
            OpResult::Unavailable => OpResultJson::Evicted { evicted: true },
            OpResult::Fenced { token } => OpResultJson::Fenced { fencing_token: token.0 },
            OpResult::Unfenced => OpResultJson::Unfenced { unfenced: true },
            OpResult::Staged => unreachable!("a script has no op on a staged transaction"),
            OpResult::Get(selection) => OpResultJson::Got {
                got: selection.items.iter().map(KeyValueJson::new).collect(),
                more: selection.rest.is_some(),
            },
        };

        let unmet = |unmet: &'a sequor_client::protocol::FailedCompare| FailedCompareJson {
            condition: unmet.compare + 1,
            found: unmet.found.as_ref().map(KeyValueJson::new),
        };
        Self {
            succeeded: done.failed_compare.is_none(),
            failed_compare: done.failed_compare.as_ref().map(unmet),
            revision: done.revision.0,
            offset: done.offset.map(|offset| offset.0),
            topic_offsets: done.topic_offsets.iter().map(|offset| offset.0).collect(),
            end: done.end.0,
            results: done.results.iter().map(response).collect(),
        }
    }
}

impl fmt::Display for TxnResultJson<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for response in &self.results {
            match response {
                OpResultJson::Put { .. } | OpResultJson::Unfenced { .. } => {}
                OpResultJson::Added { sum } => writeln!(f, "sum {sum}")?,
                OpResultJson::Evicted { .. } => {
                    writeln!(f, "applied; the response was lost, and the brokers no longer have the result")?;
                }
                OpResultJson::Fenced { fencing_token: token } => writeln!(f, "fencing token {token}")?,
                OpResultJson::Deleted { deleted } => writeln!(f, "deleted {deleted}")?,
                OpResultJson::Got { got, more } => {
                    got.iter().try_for_each(|item| writeln!(f, "{}", item.content))?;
                    if *more {
                        writeln!(
                            f,
                            "more keys did not fit into the response: `sequor kv range` lists them all"
                        )?;
                    }
                }
            }
        }

        if let Some(offset) = self.offset {
            match self.topic_offsets.iter().map(u64::to_string).collect::<Vec<_>>().join(", ").as_str() {
                "" => writeln!(f, "appended at offset {offset}")?,
                in_topics => {
                    writeln!(f, "appended at log offset {offset}, and at the topic offsets {in_topics}")?;
                }
            }
        }

        let has_written = self.results.iter().any(|response| match response {
            OpResultJson::Put { .. } | OpResultJson::Added { .. } => true,
            OpResultJson::Deleted { deleted } => *deleted > 0,
            OpResultJson::Fenced { .. }
            | OpResultJson::Unfenced { .. }
            | OpResultJson::Got { .. }
            | OpResultJson::Evicted { .. } => false,
        });
        if has_written { writeln!(f, "revision {}", self.revision) } else { Ok(()) }
    }
}

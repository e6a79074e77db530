//! Formats the effects of an entry for `wal dump`: one line or one JSON object per effect.
//!
//! An effect consists of the requested operation and the values that the leader assigned to it. The dump prints each
//! field under its own name. For client data it prints only lengths and counts, unless `--values` is given: then
//! [`decode_records`] adds keys and values.

use sequor_client::protocol::{Offset, batch::Batch};
use std::fmt;

use sequor_cli_common::record_json::RecordJsonFields;
use sequor_state::entry_effects::EntryEffect;
use serde::{Serialize, Serializer, ser::SerializeMap as _};
use serde_json::{Map, Value};

/// One effect as printed: its name and its fields.
#[derive(Debug)]
pub(super) struct EvaluatedOpDump {
    name: String,
    fields: Map<String, Value>,
    records: Option<Vec<RecordDump>>,
}

/// One record of a batch, printed with `--values`.
#[derive(Debug)]
struct RecordDump {
    /// `None` for a staged record, which gets its offset from a later placement.
    offset: Option<u64>,
    sequence: u64,
    record: sequor_client::Record,
}

impl EvaluatedOpDump {
    /// Converts an effect for printing. Includes the keys and values of its records if `values` is true.
    pub(super) fn new(effect: &EntryEffect, values: bool) -> Self {
        let name = snake_case(effect.name());
        let mut fields = Map::new();
        let parts = serde_json::to_value(effect).expect("an effect serializes to JSON");
        for part in parts.as_array().into_iter().flatten().filter_map(Value::as_object) {
            fields.extend(part.iter().map(|(name, value)| (name.clone(), bytes_as_hex(value))));
        }

        let records = match effect {
            EntryEffect::Append(written) if values => {
                Some(decode_records(&written.op.batch, Some(written.leader_assignment.offset)))
            }
            EntryEffect::StageBatch(staged) if values => Some(decode_records(&staged.op.batch(), None)),
            _ => None,
        };
        Self { name, fields, records }
    }
}

/// Converts `OpenSession` to `open_session`.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    snake
}

/// Formats a byte array, such as an id, as hex. Returns other values unchanged.
fn bytes_as_hex(value: &Value) -> Value {
    let digits = |byte: &Value| byte.as_u64().map(|byte| format!("{byte:02x}"));
    let hex = value.as_array().and_then(|bytes| bytes.iter().map(digits).collect::<Option<String>>());
    hex.map_or_else(|| value.clone(), Value::String)
}

/// Returns the records of a batch, up to the first one that cannot be decoded.
fn decode_records(batch: &Batch, offset: Option<Offset>) -> Vec<RecordDump> {
    let first = batch.first_sequence();
    let Ok(unpacked) = batch.decompressed() else { return Vec::new() };
    let numbered = (0..).zip(unpacked.records().map_while(Result::ok));
    numbered
        .map(|(at, record)| RecordDump {
            offset: offset.map(|offset| offset.plus(at).0),
            sequence: first.plus(at).0,
            record,
        })
        .collect()
}

impl fmt::Display for EvaluatedOpDump {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "    {}", self.name)?;
        for (name, field) in &self.fields {
            write!(f, " {name}={field}")?;
        }
        f.write_str("\n")?;

        for RecordDump { offset, sequence, record } in self.records.iter().flatten() {
            let timestamp = record.timestamp;
            let offset = offset.map_or_else(|| "staged".into(), |offset| offset.to_string());
            let content = RecordJsonFields::new(record);
            writeln!(f, "      record offset={offset} sequence={sequence} timestamp={timestamp} {content}")?;
        }
        Ok(())
    }
}

impl Serialize for EvaluatedOpDump {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("effect", &self.name)?;
        for (name, field) in &self.fields {
            map.serialize_entry(name, field)?;
        }
        if let Some(records) = &self.records {
            map.serialize_entry("content", records)?;
        }
        map.end()
    }
}

impl Serialize for RecordDump {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct DumpFields<'a> {
            offset: Option<u64>,
            sequence: u64,
            timestamp: i64,
            #[serde(flatten)]
            content: RecordJsonFields<'a>,
        }

        let Self { offset, sequence, record } = self;
        let offset = *offset;
        let sequence = *sequence;
        let timestamp = record.timestamp;
        DumpFields { offset, sequence, timestamp, content: RecordJsonFields::new(record) }
            .serialize(serializer)
    }
}

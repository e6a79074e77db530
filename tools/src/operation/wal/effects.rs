//! What an entry decided, as it is printed: one line or one object for each effect.
//!
//! An effect is its operation, as it was asked, and its stamp, what the leader chose. Their fields are printed under
//! their own names. Of what a client wrote, only lengths and numbers are: keys and values are printed where they were
//! asked for, by [`records`].

use std::fmt;

use serde::{Serialize, Serializer, ser::SerializeMap as _};
use serde_json::{Map, Value};

use sequor_state::effect::{Done, Effect, Place, Write};

use sequor_cli_common::content::Content;

/// One effect: its name, and what it says.
#[derive(Debug)]
pub(super) struct Told {
    name: String,
    fields: Map<String, Value>,
    records: Option<Vec<ToldRecord>>,
}

/// One record of a batch, which was asked for.
#[derive(Debug)]
struct ToldRecord {
    offset: u64,
    sequence: u64,
    record: sequor_client::Record,
}

impl Told {
    /// The effect, with the keys and values of its records if `values` are wanted.
    pub(super) fn new(effect: &Effect, values: bool) -> Self {
        let (name, mut fields) = (snake_case(effect.name()), Map::new());
        let parts = serde_json::to_value(effect).expect("an effect has string keys and goes to memory");
        for part in parts.as_array().into_iter().flatten().filter_map(Value::as_object) {
            fields.extend(part.iter().map(|(name, value)| (name.clone(), readable(value))));
        }
        let records = match effect {
            Effect::Append(written) if values => Some(records(written)),
            _ => None,
        };
        Self { name, fields, records }
    }
}

/// `OpenSession` as `open_session`.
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

/// The bytes of an id as hexadecimal digits; all else as it is.
fn readable(value: &Value) -> Value {
    let digits = |byte: &Value| byte.as_u64().map(|byte| format!("{byte:02x}"));
    let hex = value.as_array().and_then(|bytes| bytes.iter().map(digits).collect::<Option<String>>());
    hex.map_or_else(|| value.clone(), Value::String)
}

/// The records of a batch, as far as they can be read.
fn records(Done { op: Write { batch, .. }, stamp: Place { offset } }: &Done<Write>) -> Vec<ToldRecord> {
    let first = batch.first_sequence();
    let Ok(unpacked) = batch.unpacked() else { return Vec::new() };
    let numbered = (0..).zip(unpacked.records().map_while(Result::ok));
    numbered
        .map(|(at, record)| ToldRecord { offset: offset.plus(at).0, sequence: first.plus(at).0, record })
        .collect()
}

impl fmt::Display for Told {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "    {}", self.name)?;
        for (name, field) in &self.fields {
            write!(f, " {name}={field}")?;
        }
        f.write_str("\n")?;
        for ToldRecord { offset, sequence, record } in self.records.iter().flatten() {
            let (timestamp, content) = (record.timestamp, Content::new(record));
            writeln!(f, "      record offset={offset} sequence={sequence} timestamp={timestamp} {content}")?;
        }
        Ok(())
    }
}

impl Serialize for Told {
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

impl Serialize for ToldRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Fields<'a> {
            offset: u64,
            sequence: u64,
            timestamp: i64,
            #[serde(flatten)]
            content: Content<'a>,
        }
        let Self { offset, sequence, record } = self;
        let (offset, sequence, timestamp) = (*offset, *sequence, record.timestamp);
        Fields { offset, sequence, timestamp, content: Content::new(record) }.serialize(serializer)
    }
}

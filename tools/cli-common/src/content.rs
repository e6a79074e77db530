//! What a record or a key holds, as JSON and people can read it: text as it is, all other bytes in base64 and marked.
//!
//! ```json
//! "key":null,"value":"text"
//! "key":"text","value":"//4=","value_encoding":"base64"
//! "key":"text","value":null,"headers":{"op":"d","seen":["once","twice"]}
//! ```
//!
//! An absent key, and the value of a tombstone, are `null`. A record without headers has no such field. A name that
//! several headers share has a list. If one header is no text, all their names and values are in base64, and
//! `headers_encoding` says so. The headers by which groups know their own results are left out.

use std::{collections::BTreeMap, fmt, str};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, IgnoredAny},
};

use sequor_client::{Record, TailRecord, protocol::GROUP_HEADER};

/// Key, value and headers, as fields of a JSON object.
#[derive(Debug, Serialize)]
pub struct Content<'a> {
    key: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<&'static str>,
    value: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, Values>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers_encoding: Option<&'static str>,
}

/// What the headers of one name have.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "a header has a text, or a list of texts")]
enum Values {
    One(String),
    Several(Vec<String>),
}

impl Values {
    fn all(self) -> Vec<String> {
        match self {
            Self::One(one) => vec![one],
            Self::Several(several) => several,
        }
    }
}

/// Bytes as JSON can hold them.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
enum Text<'a> {
    Utf8(&'a str),
    Base64(String),
}

impl<'a> Text<'a> {
    fn new(bytes: &'a Bytes) -> Self {
        str::from_utf8(bytes).map_or_else(|_| Self::Base64(STANDARD.encode(bytes)), Self::Utf8)
    }

    fn encoding(&self) -> Option<&'static str> {
        matches!(self, Self::Base64(_)).then_some("base64")
    }
}

impl<'a> Content<'a> {
    /// Converts the key, value and headers of a record.
    pub fn new(record: &'a Record) -> Self {
        let shown = || record.headers.iter().filter(|header| header.name != GROUP_HEADER);
        let is_text = shown().all(|it| str::from_utf8(&it.name).and(str::from_utf8(&it.value)).is_ok());
        let text = |bytes: &Bytes| match is_text {
            true => String::from_utf8_lossy(bytes).into_owned(),
            false => STANDARD.encode(bytes),
        };
        let mut headers = BTreeMap::<_, Values>::new();
        for (name, value) in shown().map(|header| (text(&header.name), text(&header.value))) {
            let values = match headers.remove(&name) {
                None => Values::One(value),
                Some(before) => Values::Several([before.all(), vec![value]].concat()),
            };
            headers.insert(name, values);
        }
        let headers_encoding = (!is_text).then_some("base64");
        Self { headers, headers_encoding, ..Self::of(record.key.as_ref(), record.value.as_ref()) }
    }

    /// Converts a key and a value without headers.
    pub fn of(key: Option<&'a Bytes>, value: Option<&'a Bytes>) -> Self {
        let (key, value) = (key.map(Text::new), value.map(Text::new));
        Self {
            key_encoding: key.as_ref().and_then(Text::encoding),
            key,
            value_encoding: value.as_ref().and_then(Text::encoding),
            value,
            headers: BTreeMap::new(),
            headers_encoding: None,
        }
    }
}

/// `key="text" value=base64://4=`, with nothing in it that a terminal would obey.
impl fmt::Display for Content<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let write = |f: &mut fmt::Formatter<'_>, name, text: &Option<Text<'_>>| match text {
            None => write!(f, "{name}=none"),
            Some(Text::Utf8(text)) => write!(f, "{name}={text:?}"),
            Some(Text::Base64(text)) => write!(f, "{name}=base64:{text}"),
        };
        write(f, "key", &self.key)?;
        f.write_str(" ")?;
        write(f, "value", &self.value)
    }
}

/// A record that somebody gives as JSON: its value alone, or an object as `tail` prints it.
#[derive(Debug)]
pub struct Given {
    /// The parsed record.
    pub record: Record,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    #[serde(default)]
    key: Option<String>,
    #[serde(default)]
    key_encoding: Option<Encoding>,
    // It has to be there, if only as null.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    #[serde(default)]
    value_encoding: Option<Encoding>,
    #[serde(default)]
    headers: BTreeMap<String, Values>,
    #[serde(default)]
    headers_encoding: Option<Encoding>,
    // Who copies a record gives these back. The log decides them anew.
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,
    #[serde(default, rename = "producer")]
    _producer: IgnoredAny,
    #[serde(default, rename = "sequence")]
    _sequence: IgnoredAny,
    #[serde(default, rename = "timestamp")]
    _timestamp: IgnoredAny,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Encoding {
    Base64,
}

impl<'de> Deserialize<'de> for Given {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::String(text) => return Ok(Self { record: Record::new(text) }),
            object => Fields::deserialize(object).map_err(D::Error::custom)?,
        };
        let bytes = |text: String, encoding: Option<Encoding>| match encoding {
            None => Ok(Bytes::from(text)),
            Some(Encoding::Base64) => STANDARD.decode(text).map(Bytes::from).map_err(D::Error::custom),
        };
        let mut record = Record::new("");
        record.value = fields.value.map(|value| bytes(value, fields.value_encoding)).transpose()?;
        record.key = fields.key.map(|key| bytes(key, fields.key_encoding)).transpose()?;
        for (name, values) in fields.headers {
            let name = bytes(name, fields.headers_encoding)?;
            if name == GROUP_HEADER {
                return Err(D::Error::custom("sequor itself writes the header `sequor-group`"));
            }
            for value in values.all() {
                record = record.with_header(name.clone(), bytes(value, fields.headers_encoding)?);
            }
        }
        Ok(Self { record })
    }
}

/// One line of `-o json`.
#[derive(Debug, Serialize)]
pub struct Printed<'a> {
    offset: u64,
    producer: &'a str,
    sequence: u64,
    timestamp: i64,
    #[serde(flatten)]
    content: Content<'a>,
}

impl<'a> Printed<'a> {
    /// That of a record.
    #[must_use]
    pub fn new(record: &'a TailRecord) -> Self {
        Self {
            offset: record.offset.0,
            producer: &record.producer,
            sequence: record.sequence.0,
            timestamp: record.record.timestamp,
            content: Content::new(&record.record),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_quoted_and_bytes_are_in_base64() {
        let told = |record: Record| Content::new(&record).to_string();
        assert_eq!(told(Record::new("a\"b\n\u{202e}").with_key("")), r#"key="" value="a\"b\n\u{202e}""#);
        assert_eq!(told(Record::new(vec![0xff, 0xfe])), "key=none value=base64://4=");
        assert_eq!(told(Record::tombstone("k")), r#"key="k" value=none"#);
    }

    #[test]
    fn what_was_printed_is_taken_back() {
        let given = |text: &str| serde_json::from_str::<Given>(text).map(|given| given.record);
        for record in [
            Record::new("text"),
            Record::new("").with_header("op", "i").with_header("seen", "once").with_header("seen", "twice"),
            Record::new("").with_header("sum", vec![0xff]),
            Record::new(vec![0xff, 0xfe]).with_key(vec![0x80]),
            Record { value: None, ..Record::new("").with_key("k") },
        ] {
            let printed = serde_json::to_string(&Content::new(&record)).unwrap();
            assert_eq!(given(&printed).unwrap(), record, "{printed}");
        }
        assert_eq!(given(r#"{"offset":7,"value":"v","timestamp":1}"#).unwrap(), Record::new("v"));
        for (wrong, told) in [
            (r#"{"kye":"eu","value":"v"}"#, "kye"),
            (r#"{"value":"v","headers":{"n":1}}"#, "a header has a text"),
            (r#"{"key":"eu"}"#, "missing field `value`"),
            (r#"{"value":"v","value_encoding":"hex"}"#, "hex"),
        ] {
            let error = given(wrong).unwrap_err().to_string();
            assert!(error.contains(told), "{error}");
        }
    }
}

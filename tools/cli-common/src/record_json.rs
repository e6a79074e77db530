//! Converts the key, value and headers of a record to and from JSON. UTF-8 is kept as text; other bytes are
//! base64-encoded and marked.
//!
//! ```json
//! "key":null,"value":"text"
//! "key":"text","value":"//4=","value_encoding":"base64"
//! "key":"text","value":null,"headers":{"op":"d","seen":["once","twice"]}
//! ```
//!
//! An absent key and the value of a tombstone are `null`. A record without headers has no `headers` field. A header
//! name that occurs several times maps to a list. If any header is not UTF-8, all header names and values are
//! base64-encoded, and `headers_encoding` is set. The provenance headers of consumer groups are omitted.

use std::{collections::BTreeMap, fmt, str};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use sequor_client::{
    Header, Record, TailRecord,
    protocol::{GROUP_HEADER, check_topic_name},
};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, IgnoredAny},
};

/// Key, value and headers, as fields of a JSON object.
#[derive(Debug, Serialize)]
pub struct RecordJsonFields<'a> {
    key: Option<EncodedBytes<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<&'static str>,
    value: Option<EncodedBytes<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, HeaderValues>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers_encoding: Option<&'static str>,
}

/// The values of all headers with the same name.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "a header must be a string, null, or a list of those")]
enum HeaderValues {
    One(Option<String>),
    Several(Vec<Option<String>>),
}

impl HeaderValues {
    fn into_vec(self) -> Vec<Option<String>> {
        match self {
            Self::One(one) => vec![one],
            Self::Several(several) => several,
        }
    }
}

/// Bytes encoded as a JSON string.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
enum EncodedBytes<'a> {
    Utf8(&'a str),
    Base64(String),
}

impl<'a> EncodedBytes<'a> {
    fn new(bytes: &'a Bytes) -> Self {
        str::from_utf8(bytes).map_or_else(|_| Self::Base64(STANDARD.encode(bytes)), Self::Utf8)
    }

    fn encoding(&self) -> Option<&'static str> {
        matches!(self, Self::Base64(_)).then_some("base64")
    }
}

impl<'a> RecordJsonFields<'a> {
    /// Converts the key, value and headers of a record.
    pub fn new(record: &'a Record) -> Self {
        Self::from_key_value(record.key.as_ref(), record.value.as_ref()).with_headers(&record.headers)
    }

    fn with_headers(self, headers: &[Header]) -> Self {
        let user_headers = || headers.iter().filter(|header| header.name != GROUP_HEADER);
        let is_text = user_headers().all(|it| {
            str::from_utf8(&it.name).and(str::from_utf8(it.value.as_deref().unwrap_or_default())).is_ok()
        });
        let text = |bytes: &Bytes| {
            if is_text { String::from_utf8_lossy(bytes).into_owned() } else { STANDARD.encode(bytes) }
        };

        let mut headers = BTreeMap::<_, HeaderValues>::new();
        for (name, value) in
            user_headers().map(|header| (text(&header.name), header.value.as_ref().map(text)))
        {
            let values = match headers.remove(&name) {
                None => HeaderValues::One(value),
                Some(before) => {
                    let mut values = before.into_vec();
                    values.push(value);
                    HeaderValues::Several(values)
                }
            };
            headers.insert(name, values);
        }

        let headers_encoding = (!is_text).then_some("base64");
        Self { headers, headers_encoding, ..self }
    }

    /// Converts a key and a value without headers.
    pub fn from_key_value(key: Option<&'a Bytes>, value: Option<&'a Bytes>) -> Self {
        let key = key.map(EncodedBytes::new);
        let value = value.map(EncodedBytes::new);
        Self {
            key_encoding: key.as_ref().and_then(EncodedBytes::encoding),
            key,
            value_encoding: value.as_ref().and_then(EncodedBytes::encoding),
            value,
            headers: BTreeMap::new(),
            headers_encoding: None,
        }
    }
}

/// Formats as `key="text" value=base64://4=`, with control characters escaped.
impl fmt::Display for RecordJsonFields<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let write = |f: &mut fmt::Formatter<'_>, name, text: &Option<EncodedBytes<'_>>| match text {
            None => write!(f, "{name}=none"),
            Some(EncodedBytes::Utf8(text)) => write!(f, "{name}={text:?}"),
            Some(EncodedBytes::Base64(text)) => write!(f, "{name}=base64:{text}"),
        };
        write(f, "key", &self.key)?;
        f.write_str(" ")?;
        write(f, "value", &self.value)
    }
}

/// A record parsed from JSON: either a string, which is its value, or an object as `tail` prints it.
#[derive(Debug)]
pub struct JsonInputRecord {
    /// The parsed record.
    pub record: Record,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordFields {
    #[serde(default)]
    key: Option<String>,
    #[serde(default)]
    key_encoding: Option<Encoding>,
    // This field is required, but may be null.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    #[serde(default)]
    value_encoding: Option<Encoding>,
    #[serde(default)]
    headers: BTreeMap<String, HeaderValues>,
    #[serde(default)]
    headers_encoding: Option<Encoding>,
    #[serde(default)]
    topic: Option<String>,
    #[serde(default)]
    topic_offset: Option<IgnoredAny>,
    // These fields are accepted so that the output of `tail` can be used as input. They are ignored, because an append
    // assigns new values.
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,

    #[serde(default, rename = "log_offset")]
    _log_offset: IgnoredAny,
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

impl<'de> Deserialize<'de> for JsonInputRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::String(text) => return Ok(Self { record: Record::new(text) }),
            object => RecordFields::deserialize(object).map_err(D::Error::custom)?,
        };
        let bytes = |text: String, encoding: Option<Encoding>| match encoding {
            None => Ok(Bytes::from(text)),
            Some(Encoding::Base64) => STANDARD.decode(text).map(Bytes::from).map_err(D::Error::custom),
        };

        if fields.topic.is_some() && fields.topic_offset.is_some() {
            // A copy of an input record would be appended to the topic that it came from.
            return Err(D::Error::custom(
                "a copied record names its topic: remove `topic`, or remove `topic_offset` to append to it",
            ));
        }

        fields.topic.as_deref().map_or(Ok(()), check_topic_name).map_err(D::Error::custom)?;
        let mut record = Record { topic: fields.topic.map(Into::into), ..Record::default() };
        record.value = fields.value.map(|value| bytes(value, fields.value_encoding)).transpose()?;
        record.key = fields.key.map(|key| bytes(key, fields.key_encoding)).transpose()?;

        for (name, values) in fields.headers {
            let name = bytes(name, fields.headers_encoding)?;
            if name == GROUP_HEADER {
                return Err(D::Error::custom("the header `sequor-group` is reserved for sequor"));
            }
            for value in values.into_vec() {
                let value = value.map(|value| bytes(value, fields.headers_encoding)).transpose()?;
                record.headers.push(Header { name: name.clone(), value });
            }
        }
        Ok(Self { record })
    }
}

/// The JSON form of a record, as `sequor tail -o json` prints it.
#[derive(Debug, Serialize)]
pub struct RecordJson<'a> {
    offset: u64,
    #[serde(flatten)]
    topic: Option<TopicFields<'a>>,
    producer: &'a str,
    sequence: u64,
    timestamp: i64,
    #[serde(flatten)]
    content: RecordJsonFields<'a>,
}

#[derive(Debug, Serialize)]
struct TopicFields<'a> {
    topic: &'a str,
    topic_offset: u64,
    log_offset: u64,
}

impl<'a> RecordJson<'a> {
    /// Converts a record read from the log.
    #[must_use]
    pub fn new(record: &'a TailRecord) -> Self {
        Self {
            offset: record.offset.0,
            topic: record.topic.as_ref().map(|topic| TopicFields {
                topic: &topic.name,
                topic_offset: topic.offset.0,
                log_offset: topic.log_offset.0,
            }),
            producer: &record.producer,
            sequence: record.sequence.0,
            timestamp: record.timestamp,
            content: RecordJsonFields::from_key_value(record.key.as_ref(), record.value.as_ref())
                .with_headers(&record.headers),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_name_may_repeat_as_often_as_a_record_can_hold() {
        let record = Record { headers: vec![Header::default(); 500_000], ..Record::new("") };
        let fields = RecordJsonFields::new(&record);
        assert!(matches!(&fields.headers[""], HeaderValues::Several(all) if all.len() == 500_000));
    }

    #[test]
    fn text_is_quoted_and_bytes_are_in_base64() {
        let display = |record: Record| RecordJsonFields::new(&record).to_string();
        assert_eq!(display(Record::new("a\"b\n\u{202e}").with_key("")), r#"key="" value="a\"b\n\u{202e}""#);
        assert_eq!(display(Record::new(vec![0xff, 0xfe])), "key=none value=base64://4=");
        assert_eq!(display(Record::tombstone("k")), r#"key="k" value=none"#);
    }

    #[test]
    fn printed_json_parses_back_to_the_same_record() {
        let parse = |text: &str| serde_json::from_str::<JsonInputRecord>(text).map(|parse| parse.record);
        for record in [
            Record::new("text"),
            Record::new("").with_header("op", "i").with_header("seen", "once").with_header("seen", "twice"),
            Record::new("").with_header("sum", vec![0xff]),
            Record::new(vec![0xff, 0xfe]).with_key(vec![0x80]),
            Record { value: None, ..Record::new("").with_key("k") },
        ] {
            let printed = serde_json::to_string(&RecordJsonFields::new(&record)).unwrap();
            assert_eq!(parse(&printed).unwrap(), record, "{printed}");
        }

        assert_eq!(parse(r#"{"offset":7,"value":"v","timestamp":1}"#).unwrap(), Record::new("v"));
        for (invalid, display) in [
            (r#"{"kye":"eu","value":"v"}"#, "kye"),
            (r#"{"value":"v","headers":{"n":1}}"#, "a header must be a string"),
            (r#"{"key":"eu"}"#, "missing field `value`"),
            (r#"{"value":"v","value_encoding":"hex"}"#, "hex"),
        ] {
            let error = parse(invalid).unwrap_err().to_string();
            assert!(error.contains(display), "{error}");
        }
    }
}

//! The names of Kafka's groups and transactional ids in keys and ACL rules: `kafka/` and the percent-encoded name.

use kafka_protocol::ResponseError;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use regex::{Regex, RegexBuilder};

use super::error::{KafkaError, Result};

pub(super) const PREFIX: &str = "kafka/";
/// The characters that are percent-encoded, apart from those that are not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'/').add(b'*').add(b',').add(b' ');
/// Maximum size of a compiled pattern in bytes.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// Returns `None` if the name is empty, or has more than `bytes_max` bytes after percent-encoding.
pub(super) fn encode(kafka_name: &str, bytes_max: usize) -> Option<String> {
    let encoded = utf8_percent_encode(kafka_name, ESCAPED).to_string();
    (1..=bytes_max).contains(&encoded.len()).then(|| format!("{PREFIX}{encoded}"))
}

/// Returns the name as Kafka clients know it.
pub(super) fn decode(name: &str) -> String {
    percent_decode_str(name.strip_prefix(PREFIX).unwrap_or(name)).decode_utf8_lossy().into_owned()
}

/// Compiles a client's regular expression for whole names, or returns `InvalidRegularExpression`.
pub(super) fn compile_pattern(pattern: &str) -> Result<Regex> {
    let compiled = RegexBuilder::new(&format!("^(?:{pattern})$")).size_limit(PATTERN_BYTES_MAX).build();
    compiled.map_err(|error| KafkaError::new(ResponseError::InvalidRegularExpression, error.to_string()))
}

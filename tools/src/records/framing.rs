//! The framing of records in a byte stream: what `append` reads, and what `tail -o raw` writes.
//!
//! ```text
//! lines             "a\n"  "\n"  "b\r\n"  "c"        a record is a line without its line feed; the last may lack it
//! length-prefixed   | length u32 | bytes … |         big endian; any bytes, line feeds too
//!
//! with a key separator, such as ':'
//!   "k:v"    key "k", value "v"          ":v"   key "" (which is not the same as none), value "v"
//!   "k:v:w"  key "k", value "v:w"        "v"    no key, value "v"
//! ```
//!
//! Writing in *exact* mode with the same framing reproduces the input byte for byte. In other modes every line gets a
//! newline, so that records of different inputs stay separate and a line-based reader sees each one immediately.
//! Records from other sources may not round-trip: a key that contains the separator, or a keyless value that contains
//! it, is parsed differently.

use bytes::{Bytes, BytesMut};
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_client::Record;

/// Size in bytes of the length prefix.
pub(crate) const LENGTH_BYTES: usize = 4;

/// Name of the header that marks a line without a newline.
const LINE_END_HEADER: &[u8] = b"line-end";
/// Value of the `line-end` header.
const LINE_END_NONE: &[u8] = b"none";

/// Returns whether a record is marked as a last line without a newline.
pub(crate) fn is_partial_line(record: &Record) -> bool {
    record.headers.iter().any(|header| {
        header.name == LINE_END_HEADER && header.value.as_ref().is_some_and(|value| value == LINE_END_NONE)
    })
}

/// Marks a record as a last line without a newline.
pub(crate) fn mark_partial_line(record: Record) -> Record {
    if is_partial_line(&record) { record } else { record.with_header(LINE_END_HEADER, LINE_END_NONE) }
}

// The flags that select the framing of records in a byte stream.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct RecordFraming {
    /// Use binary records instead of lines: a length (4 bytes, big-endian), followed by that many bytes.
    #[arg(long)]
    pub(crate) length_prefixed: bool,

    /// Split each line at the first C into key and value. A line without C has no key.
    ///
    /// C is one character, or \t, \0, or \xHH for the byte HH.
    #[arg(long, value_name = "C", value_parser = parse_separator)]
    key_separator: Option<KeyValueSeparator>,
}

/// The bytes between a key and its value. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyValueSeparator(Bytes);

fn parse_separator(text: &str) -> Result<KeyValueSeparator, String> {
    let invalid = || "expected one character, \\t, \\0, or \\xHH with two hexadecimal digits".to_owned();
    let bytes = match text {
        r"\t" => Bytes::from_static(b"\t"),
        r"\0" => Bytes::from_static(b"\0"),
        _ => match text.strip_prefix(r"\x") {
            Some(digits) if digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
                Bytes::from(vec![u8::from_str_radix(digits, 16).map_err(|_| invalid())?])
            }
            _ if text.chars().count() == 1 => Bytes::copy_from_slice(text.as_bytes()),
            _ => return Err(invalid()),
        },
    };
    Ok(KeyValueSeparator(bytes))
}

impl RecordFraming {
    /// Returns the default framing: lines without keys.
    pub(crate) fn plain_lines() -> Self {
        Self::default()
    }

    /// Returns whether no framing flag was given.
    pub(crate) fn is_default(&self) -> bool {
        !self.length_prefixed && self.key_separator.is_none()
    }

    /// Returns the noun for an input record in messages: "line" or "record".
    pub(crate) fn record_noun(&self) -> &'static str {
        if self.length_prefixed { "record" } else { "line" }
    }

    /// Checks that the flags are consistent.
    ///
    /// # Errors
    /// Fails if the key separator is a newline, which cannot occur within a line.
    pub(crate) fn validate(&self) -> Result<(), CliError> {
        match &self.key_separator {
            Some(KeyValueSeparator(separator)) if !self.length_prefixed && separator[..] == *b"\n" => {
                Err(CliExitCode::Usage.with_message(
                    "--key-separator: a line cannot contain a newline; use --length-prefixed, or another separator",
                ))
            }
            _ => Ok(()),
        }
    }

    /// Splits the bytes of one record into its key, if it has one, and its value.
    pub(crate) fn split_key_value(&self, content: Bytes) -> (Option<Bytes>, Bytes) {
        let Some(KeyValueSeparator(separator)) = &self.key_separator else { return (None, content) };
        match content.windows(separator.len()).position(|window| window == separator) {
            Some(at) => (Some(content.slice(..at)), content.slice(at + separator.len()..)),
            None => (None, content),
        }
    }

    #[cfg(test)]
    pub(crate) fn new(length_prefixed: bool, key_separator: Option<&str>) -> Self {
        Self { length_prefixed, key_separator: key_separator.map(|text| parse_separator(text).unwrap()) }
    }
}

/// Writes records to a byte stream with a given framing.
#[derive(Debug)]
pub(crate) struct FramedWriter<'a> {
    framing: &'a RecordFraming,
    /// Whether to reproduce the input of one `append` byte for byte, including a last line without a newline.
    is_byte_exact: bool,
    /// Whether the previous line still lacks its newline.
    newline_pending: bool,
}

impl<'a> FramedWriter<'a> {
    pub(crate) fn new(framing: &'a RecordFraming, is_byte_exact: bool) -> Self {
        Self { framing, is_byte_exact, newline_pending: false }
    }

    /// Appends a record to `out`. A tombstone has no value, and writes nothing.
    ///
    /// The partial-line marker only describes the end of one input. If another record follows in the log, the missing
    /// newline is written before it.
    pub(crate) fn write(&mut self, record: &Record, out: &mut Vec<u8>) {
        let Some(value) = &record.value else { return };
        if std::mem::take(&mut self.newline_pending) {
            out.push(b'\n');
        }

        let mut key = BytesMut::new();
        if let (Some(found), Some(KeyValueSeparator(separator))) = (&record.key, &self.framing.key_separator)
        {
            key.extend_from_slice(found);
            key.extend_from_slice(separator);
        }

        if self.framing.length_prefixed {
            let length = u32::try_from(key.len() + value.len()).expect("a record fits a batch");
            out.extend_from_slice(&length.to_be_bytes());
        }

        out.extend_from_slice(&key);
        out.extend_from_slice(value);
        if !self.framing.length_prefixed {
            self.newline_pending = self.is_byte_exact && is_partial_line(record);
            if !self.newline_pending && !value.ends_with(b"\n") {
                out.push(b'\n');
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separator_is_one_character_or_an_escape_sequence() {
        for (text, bytes) in [
            (":", &b":"[..]),
            ("\t", b"\t"),
            (r"\t", b"\t"),
            (r"\0", b"\0"),
            (r"\x1f", b"\x1f"),
            (r"\xFF", b"\xff"),
            (r"\", b"\\"),
            ("→", "→".as_bytes()),
        ] {
            assert_eq!(parse_separator(text), Ok(KeyValueSeparator(Bytes::copy_from_slice(bytes))), "{text}");
        }

        for invalid in ["", "::", r"\n", r"\x", r"\x1", r"\x123", r"\xg0", r"\x+1"] {
            assert!(parse_separator(invalid).is_err(), "{invalid}");
        }
        assert!(RecordFraming::new(false, Some("\n")).validate().is_err());
        assert!(RecordFraming::new(true, Some("\n")).validate().is_ok());
    }

    #[test]
    fn key_ends_at_the_first_separator() {
        let split = |separator, content: &'static str| {
            let (key, value) = RecordFraming::new(false, Some(separator))
                .split_key_value(Bytes::from_static(content.as_bytes()));
            (
                key.map(|key| String::from_utf8(key.to_vec()).unwrap()),
                String::from_utf8(value.to_vec()).unwrap(),
            )
        };

        let key = |key: &str| Some(key.to_owned());
        assert_eq!(split(":", "k:v:w"), (key("k"), "v:w".into()));
        assert_eq!(split(":", ":v"), (key(""), "v".into()));
        assert_eq!(split(":", "k:"), (key("k"), String::new()));
        assert_eq!(split(":", "v"), (None, "v".into()));
        assert_eq!(split("→", "k→v"), (key("k"), "v".into()));
        assert_eq!(RecordFraming::plain_lines().split_key_value("k:v".into()), (None, "k:v".into()));
    }

    #[test]
    fn key_is_written_only_with_a_separator_and_tombstones_are_omitted() {
        let written = |framing: RecordFraming, record: &Record| {
            let mut out = Vec::new();
            FramedWriter::new(&framing, false).write(record, &mut out);
            out
        };
        let record = Record::new("v").with_key("k");
        assert_eq!(written(RecordFraming::plain_lines(), &record), b"v\n");
        assert_eq!(written(RecordFraming::new(false, Some(":")), &record), b"k:v\n");
        assert_eq!(written(RecordFraming::new(true, None), &record), b"\0\0\0\x01v");
        assert_eq!(written(RecordFraming::new(true, Some(":")), &record), b"\0\0\0\x03k:v");
        assert_eq!(written(RecordFraming::new(true, Some(":")), &Record::tombstone("k")), b"");
    }

    #[test]
    fn lines_stay_separate_regardless_of_their_endings() {
        let partial = |value: &'static str| Record::new(value).with_header("line-end", "none");
        let records = [partial("a"), partial("b"), Record::new("c\n"), Record::new(""), partial("d")];
        let written = |exact, records: &[Record]| {
            let framing = RecordFraming::plain_lines();
            let mut out = Vec::new();
            let mut writer = FramedWriter::new(&framing, exact);
            records.iter().for_each(|record| writer.write(record, &mut out));
            String::from_utf8(out).unwrap()
        };
        assert_eq!(written(false, &records), "a\nb\nc\n\nd\n");
        assert_eq!(written(true, &records), "a\nb\nc\n\nd", "the last line ends as in its input");
    }
}

//! A record and its encoding within a batch.
//!
//! ```text
//!   flags u8 | key length, key                                    if KEY
//!            | number of headers, then for each:                  if HEADERS
//!            |     name length, name, value length + 1, value         or 0 for a null value
//!            | value length, value                                unless TOMBSTONE
//! ```
//!
//! Every integer is an unsigned LEB128 varint of at most 32 bits. The encoding is canonical: overlong varints and
//! unknown flags are rejected. Equal records therefore have equal bytes, and the digest of a batch is a digest of its
//! content.
//!
//! An absent key differs from an empty key, and an absent value (a tombstone) from an empty value. Timestamps are not
//! part of the content, so the batch stores them separately.

use std::{ops::Range, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    IntoBytes, IntoTopicName, InvalidRequestPart, ProtocolFeature, Rejection,
    limits::{BATCH_BYTES_MAX, check_limit},
};

const KEY: u8 = 1;
const TOMBSTONE: u8 = 1 << 1;
const HEADERS: u8 = 1 << 2;
const KNOWN_FLAGS: u8 = KEY | TOMBSTONE | HEADERS;

/// A message in the log: a value with an optional key, headers and a timestamp.
///
/// Only the total size is limited: the record must fit into a batch of [`BATCH_BYTES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The creation time set by the producer, in milliseconds since the Unix epoch. The client replaces 0
    /// with the current time when it sends the record.
    pub timestamp: i64,
    /// The key. `None` differs from an empty key.
    pub key: Option<Bytes>,
    /// The headers, in the producer's order.
    pub headers: Vec<Header>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Bytes>,
    /// The topic, if the record has one. The first record creates the topic if it does not exist.
    pub topic: Option<Arc<str>>,
}

/// A [`Record`] that borrows from its batch, without copying or reference counting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// The creation time in milliseconds since the Unix epoch. See [`Record::timestamp`].
    pub timestamp: i64,
    /// The record's key, if any. See [`Record::key`].
    pub key: Option<&'a [u8]>,
    /// The record's value, or `None` for a tombstone. See [`Record::value`].
    pub value: Option<&'a [u8]>,
    header_count: usize,
    headers: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Returns the names and values of the headers, in the producer's order.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let bytes = self.headers;
        let count = self.header_count;
        header_ranges(bytes, 0, count).map(|(name, value)| (&bytes[name], value.map(|value| &bytes[value])))
    }
}

/// A record header: a name and a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The name, by convention UTF-8.
    pub name: Bytes,
    /// The value. As in Kafka, `None` differs from an empty value.
    pub value: Option<Bytes>,
}

impl Header {
    /// Returns the memory of the header in bytes. Even an empty header takes some, and a record can have many.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.content_bytes()
    }

    fn content_bytes(&self) -> usize {
        self.name.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the integer that precedes the value in a batch.
    fn value_prefix(&self) -> usize {
        self.value.as_ref().map_or(0, |value| value.len() + 1)
    }

    fn encoded_len(&self) -> usize {
        varint_len(self.name.len()) + varint_len(self.value_prefix()) + self.content_bytes()
    }
}

impl Record {
    /// Returns the value as a string, or `None` if the record is a tombstone or the value is not UTF-8.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        std::str::from_utf8(self.value.as_ref()?).ok()
    }

    /// Creates a record with only a value.
    #[must_use]
    pub fn new(value: impl IntoBytes) -> Self {
        Self { value: Some(value.into_bytes()), ..Self::default() }
    }

    /// Creates a record whose value is `value` as JSON.
    ///
    /// # Errors
    ///
    /// Fails if `value` has a map whose keys are not strings or numbers, or if its `Serialize` implementation fails.
    pub fn json(value: &(impl serde::Serialize + ?Sized)) -> Result<Self, serde_json::Error> {
        serde_json::to_vec(value).map(Self::new)
    }

    /// Creates a tombstone: a record without a value, which marks its key as deleted.
    #[must_use]
    pub fn tombstone(key: impl IntoBytes) -> Self {
        Self { key: Some(key.into_bytes()), ..Self::default() }
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(mut self, key: impl IntoBytes) -> Self {
        self.key = Some(key.into_bytes());
        self
    }

    /// Sets the topic: 1 to 255 bytes without spaces, control characters or `*`.
    ///
    /// A batch has one topic, and a producer keeps its records in order. So each change of the topic starts a new
    /// batch: send runs of records with the same topic if throughput matters.
    #[must_use]
    pub fn with_topic(mut self, topic: impl IntoTopicName) -> Self {
        self.topic = Some(topic.into_topic_name());
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, name: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.headers.push(Header { name: name.into_bytes(), value: Some(value.into_bytes()) });
        self
    }

    /// Sets the timestamp, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn with_timestamp(mut self, timestamp: i64) -> Self {
        self.timestamp = timestamp;
        self
    }

    /// Returns the approximate size of the record in a batch, in bytes.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        let parts = self.key.iter().chain(&self.value).map(|part| length_prefixed_size(part));
        let content = parts.chain(self.headers.iter().map(Header::encoded_len));
        let header_count = if self.headers.is_empty() { 0 } else { varint_len(self.headers.len()) };
        1 + header_count + content.sum::<usize>()
    }

    pub(super) fn parts(&self) -> RecordParts<'_> {
        RecordParts { key: self.key.as_deref(), headers: &self.headers, value: self.value.as_deref() }
    }
}

/// The content of a record, borrowed.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordParts<'a> {
    pub(super) key: Option<&'a [u8]>,
    pub(super) headers: &'a [Header],
    pub(super) value: Option<&'a [u8]>,
}

impl RecordParts<'_> {
    /// Returns the encoded length in bytes, or the limit that the record exceeds.
    pub(super) fn encoded_len(&self) -> Result<usize, Rejection> {
        let mut len = 1;
        if let Some(key) = self.key {
            check_limit(InvalidRequestPart::Key, key.len(), BATCH_BYTES_MAX)?;
            len += length_prefixed_size(key);
        }
        if !self.headers.is_empty() {
            len += varint_len(self.headers.len());
        }

        for header in self.headers {
            check_limit(InvalidRequestPart::Headers, header.content_bytes(), BATCH_BYTES_MAX)?;
            len += header.encoded_len();
        }

        if let Some(value) = self.value {
            check_limit(InvalidRequestPart::Records, value.len(), BATCH_BYTES_MAX)?;
            len += length_prefixed_size(value);
        }
        Ok(len)
    }

    /// Appends the encoded record to `out`. `encoded_len` must have succeeded before.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        let key = if self.key.is_some() { KEY } else { 0 };
        let tombstone = if self.value.is_none() { TOMBSTONE } else { 0 };
        let headers = if self.headers.is_empty() { 0 } else { HEADERS };
        out.put_u8(key | tombstone | headers);
        if let Some(key) = self.key {
            put_length_prefixed(out, key);
        }
        if !self.headers.is_empty() {
            put_varint(out, self.headers.len());
        }

        for header in self.headers {
            put_length_prefixed(out, &header.name);
            put_varint(out, header.value_prefix());
            out.put_slice(header.value.as_deref().unwrap_or_default());
        }

        if let Some(value) = self.value {
            put_length_prefixed(out, value);
        }
    }
}

/// The byte ranges of the parts of an encoded record.
#[derive(Debug)]
pub(super) struct RecordLayout {
    key: Option<Range<usize>>,
    header_count: usize,
    headers_start: usize,
    value: Option<Range<usize>>,
    /// The position after the record's last byte.
    pub(super) end_position: usize,
}

impl RecordLayout {
    /// Parses the layout of the record at `at`, which must end within `bytes`. Does not allocate.
    #[inline(always)]
    pub(super) fn parse(bytes: &[u8], at: usize) -> Result<Self, Rejection> {
        let mut cursor = RecordCursor { bytes, position: at };
        let flags = cursor.read_byte(InvalidRequestPart::Records)?;
        if flags & !KNOWN_FLAGS != 0 {
            return Err(Rejection::Unsupported { what: ProtocolFeature::Flags(flags.into()) });
        }

        let key =
            if flags & KEY != 0 { Some(cursor.read_length_prefixed(InvalidRequestPart::Key)?) } else { None };
        let header_count =
            if flags & HEADERS != 0 { cursor.read_varint(InvalidRequestPart::Headers)? } else { 0 };
        if flags & HEADERS != 0 && header_count == 0 {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Headers });
        }

        let headers_at = cursor.position;
        for _ in 0..header_count {
            cursor.read_header()?;
        }

        let value = if flags & TOMBSTONE == 0 {
            Some(cursor.read_length_prefixed(InvalidRequestPart::Records)?)
        } else {
            None
        };
        Ok(Self { key, header_count, headers_start: headers_at, value, end_position: cursor.position })
    }

    /// Returns the key. `bytes` must be the buffer that the layout was parsed from.
    pub(super) fn key<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        self.key.clone().map(|range| &bytes[range])
    }

    /// Returns the record as slices of `bytes`, which must be the buffer that the layout was parsed from.
    pub(super) fn to_record(&self, bytes: &Bytes, timestamp: i64, topic: Option<Arc<str>>) -> Record {
        Record {
            timestamp,
            topic,
            key: self.key.clone().map(|range| bytes.slice(range)),
            headers: self.headers(bytes),
            value: self.value.clone().map(|range| bytes.slice(range)),
        }
    }

    /// Returns the record, borrowed from `bytes`, which must be the buffer that the layout was parsed from.
    pub(super) fn to_record_ref<'a>(&self, bytes: &'a [u8], timestamp: i64) -> RecordRef<'a> {
        RecordRef {
            timestamp,
            key: self.key(bytes),
            value: self.value.clone().map(|range| &bytes[range]),
            header_count: self.header_count,
            headers: &bytes[self.headers_start..self.end_position],
        }
    }

    fn headers(&self, bytes: &Bytes) -> Vec<Header> {
        if self.header_count == 0 {
            return Vec::new();
        }
        header_ranges(bytes, self.headers_start, self.header_count)
            .map(|(name, value)| Header {
                name: bytes.slice(name),
                value: value.map(|value| bytes.slice(value)),
            })
            .collect()
    }
}

/// The byte ranges of a header's name and value.
type HeaderRanges = (Range<usize>, Option<Range<usize>>);

/// Returns the byte ranges of the header names and values of a record that has already been validated.
fn header_ranges(bytes: &[u8], at: usize, count: usize) -> impl Iterator<Item = HeaderRanges> {
    let mut cursor = RecordCursor { bytes, position: at };
    (0..count).map(move |_| cursor.read_header().expect("the headers were validated with the record layout"))
}

struct RecordCursor<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl RecordCursor<'_> {
    #[inline(always)]
    fn read_byte(&mut self, what: InvalidRequestPart) -> Result<u8, Rejection> {
        // Avoid `ok_or` here: it would build and drop a rejection for every byte.
        let Some(&byte) = self.bytes.get(self.position) else { return Err(Rejection::Malformed { what }) };
        self.position += 1;
        Ok(byte)
    }

    #[inline(always)]
    fn read_varint(&mut self, what: InvalidRequestPart) -> Result<usize, Rejection> {
        let mut value = 0u64;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.read_byte(what)?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                let overlong = byte == 0 && shift != 0;
                return match u32::try_from(value) {
                    Ok(value) if !overlong => Ok(value as usize),
                    _ => Err(Rejection::Malformed { what }),
                };
            }
        }
        Err(Rejection::Malformed { what })
    }

    /// Reads a length prefix, and returns the range of that many following bytes.
    #[inline(always)]
    fn read_length_prefixed(&mut self, what: InvalidRequestPart) -> Result<Range<usize>, Rejection> {
        let len = self.read_varint(what)?;
        check_limit(what, len, BATCH_BYTES_MAX)?;
        self.read_range(what, len)
    }

    fn read_header(&mut self) -> Result<HeaderRanges, Rejection> {
        let what = InvalidRequestPart::Headers;
        let name = self.read_length_prefixed(what)?;
        let value = self.read_varint(what)?.checked_sub(1).map(|len| self.read_range(what, len));
        Ok((name, value.transpose()?))
    }

    #[inline(always)]
    fn read_range(&mut self, what: InvalidRequestPart, len: usize) -> Result<Range<usize>, Rejection> {
        let start = self.position;
        if len > self.bytes.len() - start {
            return Err(Rejection::Malformed { what });
        }
        self.position += len;
        Ok(start..self.position)
    }
}

fn length_prefixed_size(bytes: &[u8]) -> usize {
    varint_len(bytes.len()) + bytes.len()
}

fn put_length_prefixed(out: &mut BytesMut, bytes: &[u8]) {
    put_varint(out, bytes.len());
    out.put_slice(bytes);
}

fn varint_len(value: usize) -> usize {
    let bits = usize::BITS - (value | 1).leading_zeros();
    bits.div_ceil(7) as usize
}

fn put_varint(out: &mut BytesMut, mut value: usize) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_layout(bytes: &[u8]) -> Result<RecordLayout, Rejection> {
        RecordLayout::parse(bytes, 0)
    }

    #[test]
    fn overlong_varint_is_rejected() {
        assert!(parse_layout(&[0, 1, b'x']).is_ok());
        assert_eq!(
            parse_layout(&[0, 0x81, 0, b'x']).unwrap_err(),
            Rejection::Malformed { what: InvalidRequestPart::Records }
        );
    }

    #[test]
    fn a_varint_beyond_32_bits_is_rejected() {
        assert_eq!(
            parse_layout(&[0, 0xff, 0xff, 0xff, 0xff, 0x1f]).unwrap_err(),
            Rejection::Malformed { what: InvalidRequestPart::Records }
        );
        assert_eq!(
            parse_layout(&[0, 0xff, 0xff, 0xff, 0xff, 0xff]).unwrap_err(),
            Rejection::Malformed { what: InvalidRequestPart::Records }
        );
    }

    #[test]
    fn unknown_flag_is_rejected_and_reported() {
        assert_eq!(
            parse_layout(&[8, 0]).unwrap_err(),
            Rejection::Unsupported { what: ProtocolFeature::Flags(8) }
        );
    }

    #[test]
    fn the_header_flag_without_headers_is_rejected() {
        assert_eq!(
            parse_layout(&[HEADERS, 0, 0]).unwrap_err(),
            Rejection::Malformed { what: InvalidRequestPart::Headers }
        );
    }

    #[test]
    fn length_is_checked_against_its_limit_before_the_data_is_read() {
        let mut bytes = BytesMut::new();
        bytes.put_u8(KEY);
        put_varint(&mut bytes, BATCH_BYTES_MAX + 1);
        assert!(matches!(
            parse_layout(&bytes).unwrap_err(),
            Rejection::TooLarge { what: InvalidRequestPart::Key, .. }
        ));
    }

    proptest! {
        #[test]
        fn varint_round_trips_with_the_predicted_length(value in 0..=u32::MAX as usize) {
            let mut bytes = BytesMut::new();
            put_varint(&mut bytes, value);
            prop_assert_eq!(bytes.len(), varint_len(value));
            let mut cursor = RecordCursor { bytes: &bytes, position: 0 };
            prop_assert_eq!(cursor.read_varint(InvalidRequestPart::Records).unwrap(), value);
        }
    }
}

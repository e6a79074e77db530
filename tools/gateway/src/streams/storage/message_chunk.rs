//! A chunk: the messages that one transaction appended to a stream, with their producers.
//!
//! ```text
//!   1 (format version) | header, encoded with postcard | data
//! ```
//!
//! The data is the concatenated request bodies. JSON messages are separated by commas, without enclosing brackets. Data
//! that does not fit into a transaction is written first, to separate keys (`multipart_chunks.rs`).
//!
//! The header contains the producers' sequence numbers. So a message and its sequence number are written atomically,
//! and a gateway that starts writing to a stream recovers the sequence numbers from its last chunks.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The format version, which is the first byte of a chunk.
const FORMAT: u8 = 1;
/// Maximum size in bytes of a chunk's inline data, and of each part of a larger chunk.
pub(crate) const PART_BYTES_MAX: usize = 768 << 10;

/// The metadata of a chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkHeader {
    /// The position of the chunk's first message.
    pub(crate) first: u64,
    /// The stream position up to which the producers' state keys are up to date. Later sequence numbers are stored only
    /// in the chunks.
    pub(crate) summarized_until: u64,
    /// The highest `Stream-Seq` so far.
    pub(crate) seq: Option<String>,
    /// A random tag by which the writing gateway recognizes its own chunk.
    pub(crate) tag: u64,
    /// Number of keys that store the data. 0 means inline data.
    pub(crate) parts: u32,
    /// The append requests in this chunk, in order.
    pub(crate) requests: Vec<RequestSummary>,
}

/// The summary of one request in a chunk. The request appended data, or closed the stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestSummary {
    /// Number of messages, or of bytes if the stream is not JSON.
    pub(crate) count: u64,
    /// The size of the request's data in bytes.
    pub(crate) bytes: u32,
    pub(crate) sequenced: Option<ProducerSeq>,
}

/// The producer, epoch and sequence number of an idempotent request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProducerSeq {
    pub(crate) producer: String,
    pub(crate) epoch: u64,
    pub(crate) sequence: u64,
    /// A hash of the request body.
    pub(crate) digest: u64,
}

impl ProducerSeq {
    /// Returns whether `self` and `other` have the same producer, epoch and sequence number. Their request bodies may
    /// differ.
    pub(crate) fn has_same_sequence(&self, other: &Self) -> bool {
        (&self.producer, self.epoch, self.sequence) == (&other.producer, other.epoch, other.sequence)
    }
}

/// A decoded chunk.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) header: ChunkHeader,
    pub(crate) data: Bytes,
    /// Whether the messages are JSON.
    is_json: bool,
}

/// The error for a value that cannot be decoded as a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot decode a chunk of this stream: a newer gateway may have written it, or another client has overwritten \
     its key"
)]
pub(crate) struct InvalidChunk;

impl ChunkHeader {
    /// Encodes this header and `data` as the value of a chunk key.
    pub(crate) fn encode(&self, data: &[&[u8]], is_json: bool) -> Bytes {
        let length: usize = data.iter().map(|part| part.len() + 1).sum();
        let mut out = Vec::with_capacity(length + 32 + 64 * self.requests.len());
        out.push(FORMAT);
        let mut out = postcard::to_extend(self, out).expect("a header is serializable");
        for (number, part) in data.iter().enumerate() {
            if is_json && number > 0 {
                out.push(b',');
            }
            out.extend_from_slice(part);
        }
        out.into()
    }

    /// Returns the position after the chunk's last message.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.requests.iter().map(|request| request.count).sum::<u64>()
    }
}

impl Chunk {
    /// Builds a chunk from JSON messages, as if one request had sent them.
    pub(crate) fn from_messages(first: u64, messages: impl Iterator<Item = String>) -> Self {
        let messages: Vec<String> = messages.collect();
        let data = Bytes::from(messages.join(","));
        let bytes = u32::try_from(data.len()).expect("a batch is bounded");
        let requests = vec![RequestSummary { count: messages.len() as u64, bytes, sequenced: None }];
        Self { header: ChunkHeader { first, requests, ..ChunkHeader::default() }, data, is_json: true }
    }

    /// Decodes the value of a chunk key.
    ///
    /// # Errors
    /// Fails if the value has an unknown format or an inconsistent length.
    pub(crate) fn decode(value: &Bytes, is_json: bool) -> Result<Self, InvalidChunk> {
        let (format, rest) = value.split_first().ok_or(InvalidChunk)?;
        if *format != FORMAT {
            return Err(InvalidChunk);
        }
        let (header, data): (ChunkHeader, _) = postcard::take_from_bytes(rest).map_err(|_| InvalidChunk)?;
        let data = value.slice_ref(data);
        let commas = if is_json {
            header.requests.iter().filter(|request| request.bytes > 0).count().max(1) - 1
        } else {
            0
        };
        let length: usize = header.requests.iter().map(|request| request.bytes as usize).sum();
        if data.len() != if header.parts > 0 { 0 } else { length + commas } {
            return Err(InvalidChunk);
        }
        Ok(Self { header, data, is_json })
    }

    /// Returns the data between two positions, clamped to this chunk.
    pub(crate) fn slice(&self, from: u64, until: u64) -> Bytes {
        let (from, until) = (from.max(self.header.first), until.min(self.header.end()));
        if from >= until {
            return Bytes::new();
        }
        let start = self.byte_at(from);
        let end = if until == self.header.end() {
            self.data.len()
        } else {
            // Exclude the comma before the next message.
            self.byte_at(until) - usize::from(self.is_json)
        };
        self.data.slice(start..end)
    }

    /// Returns the byte offset of the message at `position`, which must be in this chunk.
    fn byte_at(&self, position: u64) -> usize {
        let (mut first, mut byte) = (self.header.first, 0);
        for request in &self.header.requests {
            let bytes = request.bytes as usize;
            if position < first + request.count {
                let within = position - first;
                return byte
                    + if self.is_json {
                        message_at(&self.data[byte..byte + bytes], within)
                    } else {
                        within as usize
                    };
            }
            first += request.count;
            byte += bytes + usize::from(self.is_json && bytes > 0);
        }
        self.data.len()
    }

    /// Returns the first request boundary after `position`.
    pub(crate) fn boundary_after(&self, position: u64) -> u64 {
        let mut end = self.header.first;
        for request in &self.header.requests {
            end += request.count;
            if end > position {
                break;
            }
        }
        end
    }
}

/// Returns the byte offset of the message with index `number` in comma-separated JSON messages.
fn message_at(messages: &[u8], number: u64) -> usize {
    if number == 0 {
        return 0;
    }
    let array = [b"[", messages, b"]"].concat();
    let parsed: Vec<&RawValue> = serde_json::from_slice(&array).expect("it was parsed before it was written");
    let message = parsed[number as usize].get();
    // The parsed value borrows from `array`, so the pointer difference is its offset.
    message.as_ptr() as usize - array.as_ptr() as usize - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(count: u64, bytes: usize) -> RequestSummary {
        RequestSummary { count, bytes: bytes.try_into().unwrap(), sequenced: None }
    }

    #[test]
    fn json_chunk_is_sliced_at_message_boundaries() {
        let parts: [&[u8]; 2] = [br#"{"a":[1,2]},"x,y""#, b"3"];
        let requests = vec![request(2, parts[0].len()), request(1, 1)];
        let header = ChunkHeader { first: 10, requests, ..ChunkHeader::default() };
        let chunk = Chunk::decode(&header.encode(&parts, true), true).unwrap();
        assert_eq!(chunk.header, header);
        assert_eq!(chunk.slice(0, 99), &br#"{"a":[1,2]},"x,y",3"#[..]);
        assert_eq!(chunk.slice(11, 99), &br#""x,y",3"#[..]);
        assert_eq!(chunk.slice(11, 12), &br#""x,y""#[..]);
        assert_eq!(chunk.slice(10, 11), &br#"{"a":[1,2]}"#[..]);
        assert_eq!(chunk.slice(12, 99), &b"3"[..]);
        assert_eq!(chunk.slice(13, 99), &b""[..]);
        assert_eq!((chunk.boundary_after(10), chunk.boundary_after(12)), (12, 13));
    }

    #[test]
    fn byte_chunk_is_sliced_at_any_position() {
        let header =
            ChunkHeader { first: 5, requests: vec![request(3, 3), request(2, 2)], ..ChunkHeader::default() };
        let chunk = Chunk::decode(&header.encode(&[b"abc", b"de"], false), false).unwrap();
        assert_eq!(chunk.slice(6, 9), &b"bcd"[..]);
        assert_eq!(chunk.slice(0, 10), &b"abcde"[..]);
    }

    #[test]
    fn malformed_chunk_is_rejected() {
        let header = ChunkHeader { requests: vec![request(3, 3)], ..ChunkHeader::default() };
        let encoded = header.encode(&[b"abc"], false);
        for bad in [&b""[..], b"\x02", &encoded[..encoded.len() - 1], &[&encoded[..], b"x"].concat()] {
            assert!(Chunk::decode(&Bytes::copy_from_slice(bad), false).is_err());
        }
    }

    /// Pins the encoding of format version 1, because stored chunks must stay readable.
    #[test]
    fn format_version_1_encoding_is_stable() {
        let sequenced = ProducerSeq { producer: "shop".to_owned(), epoch: 1, sequence: 300, digest: 5 };
        let requests = vec![RequestSummary { count: 1, bytes: 2, sequenced: Some(sequenced) }];
        let header = ChunkHeader {
            first: 7,
            summarized_until: 3,
            seq: Some("b".to_owned()),
            tag: 9,
            parts: 0,
            requests,
        };
        let bytes = header.encode(&[b"{}"], true);
        assert_eq!(bytes, &b"\x01\x07\x03\x01\x01b\x09\x00\x01\x01\x02\x01\x04shop\x01\xac\x02\x05{}"[..]);
    }
}

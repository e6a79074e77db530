//! A chunk: the messages that one transaction has added to a stream, and who sent them.
//!
//! ```text
//!   1 (the format) | header, in postcard form | data
//! ```
//!
//! The data are the bodies of the requests, one after the other. Messages of JSON have a comma between them, and no
//! brackets around them. Data that do not fit into a transaction lie in keys of their own, which are written before
//! (`parts.rs`).
//!
//! The header has the producers' numbers. So a message is written together with its number, or not at all, and a
//! gateway that begins to write to a stream learns the numbers from its last chunks.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The first byte.
const FORMAT: u8 = 1;
/// Stands for the log, which has the data of this chunk.
pub(crate) const IN_LOG: u32 = u32::MAX;
/// What a chunk can hold itself, and what each key with a part of its data has. Bytes.
pub(crate) const PART_BYTES_MAX: usize = 768 << 10;

/// A chunk without its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The position of its first message.
    pub(crate) first: u64,
    /// The producers' own keys know all that chunks up to this position say of them.
    pub(crate) summed_up: u64,
    /// The highest `Stream-Seq` so far.
    pub(crate) seq: Option<String>,
    /// Drawn by the gateway that has written it, so that it knows its own chunk again.
    pub(crate) tag: u64,
    /// How many keys have the data. 0: they are here. [`IN_LOG`]: they are records.
    pub(crate) parts: u32,
    /// The requests, in order.
    pub(crate) requests: Vec<Request>,
}

/// A request that has added something, or closed the stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// How many messages, or bytes if the stream is not JSON.
    pub(crate) count: u64,
    /// Length of its data.
    pub(crate) bytes: u32,
    pub(crate) numbered: Option<Numbered>,
}

/// Who sent a request, and which of its requests it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Numbered {
    pub(crate) producer: String,
    pub(crate) epoch: u64,
    pub(crate) number: u64,
    /// Of its body.
    pub(crate) digest: u64,
}

impl Numbered {
    /// Whether both have one producer, epoch and number. Their bodies may differ.
    pub(crate) fn has_number_of(&self, other: &Self) -> bool {
        (&self.producer, self.epoch, self.number) == (&other.producer, other.epoch, other.number)
    }
}

/// A chunk that was read.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) header: Header,
    pub(crate) data: Bytes,
    /// Whether the messages are JSON.
    is_json: bool,
}

/// The value of a key below a stream is no chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this chunk of a stream cannot be read: a newer gateway may have written it, or somebody else its key"
)]
pub(crate) struct Unreadable;

impl Header {
    /// The value of a chunk.
    pub(crate) fn encode(&self, data: &[&[u8]], is_json: bool) -> Bytes {
        let length: usize = data.iter().map(|part| part.len() + 1).sum();
        let mut out = Vec::with_capacity(length + 32 + 64 * self.requests.len());
        out.push(FORMAT);
        let mut out = postcard::to_extend(self, out).expect("a header has a postcard form");
        for (number, part) in data.iter().enumerate() {
            if is_json && number > 0 {
                out.push(b',');
            }
            out.extend_from_slice(part);
        }
        out.into()
    }

    /// The position behind it.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.requests.iter().map(|request| request.count).sum::<u64>()
    }
}

impl Chunk {
    /// Messages of JSON, as if one request had sent them.
    pub(crate) fn of_messages(first: u64, messages: impl Iterator<Item = String>) -> Self {
        let messages: Vec<String> = messages.collect();
        let data = Bytes::from(messages.join(","));
        let bytes = u32::try_from(data.len()).expect("a batch is bounded");
        let requests = vec![Request { count: messages.len() as u64, bytes, numbered: None }];
        Self { header: Header { first, requests, ..Header::default() }, data, is_json: true }
    }

    /// Reads the value of a chunk.
    ///
    /// # Errors
    /// If it is none.
    pub(crate) fn decode(value: &Bytes, is_json: bool) -> Result<Self, Unreadable> {
        let (format, rest) = value.split_first().ok_or(Unreadable)?;
        if *format != FORMAT {
            return Err(Unreadable);
        }
        let (header, data): (Header, _) = postcard::take_from_bytes(rest).map_err(|_| Unreadable)?;
        let data = value.slice_ref(data);
        let commas =
            if is_json { header.requests.iter().filter(|one| one.bytes > 0).count().max(1) - 1 } else { 0 };
        let length: usize = header.requests.iter().map(|request| request.bytes as usize).sum();
        if data.len() != if header.parts > 0 { 0 } else { length + commas } {
            return Err(Unreadable);
        }
        Ok(Self { header, data, is_json })
    }

    /// The data from a position on, up to another. Both may lie outside.
    pub(crate) fn between(&self, from: u64, until: u64) -> Bytes {
        let (from, until) = (from.max(self.header.first), until.min(self.header.end()));
        if from >= until {
            return Bytes::new();
        }
        let begin = self.byte_at(from);
        let end = if until == self.header.end() {
            self.data.len()
        } else {
            // The comma before the next message belongs to nobody.
            self.byte_at(until) - usize::from(self.is_json)
        };
        self.data.slice(begin..end)
    }

    /// Where the message at a position begins. It has to be one of the chunk.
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

    /// The next end of a request behind a position.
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

/// Where a message begins in a row of messages.
fn message_at(messages: &[u8], number: u64) -> usize {
    if number == 0 {
        return 0;
    }
    let array = [b"[", messages, b"]"].concat();
    let parsed: Vec<&RawValue> = serde_json::from_slice(&array).expect("it was parsed before it was written");
    let message = parsed[number as usize].get();
    // What was parsed lies within what it was parsed from.
    message.as_ptr() as usize - array.as_ptr() as usize - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(count: u64, bytes: usize) -> Request {
        Request { count, bytes: bytes.try_into().unwrap(), numbered: None }
    }

    #[test]
    fn a_chunk_of_json_is_cut_between_its_messages() {
        let parts: [&[u8]; 2] = [br#"{"a":[1,2]},"x,y""#, b"3"];
        let requests = vec![request(2, parts[0].len()), request(1, 1)];
        let header = Header { first: 10, requests, ..Header::default() };
        let chunk = Chunk::decode(&header.encode(&parts, true), true).unwrap();
        assert_eq!(chunk.header, header);
        assert_eq!(chunk.between(0, 99), &br#"{"a":[1,2]},"x,y",3"#[..]);
        assert_eq!(chunk.between(11, 99), &br#""x,y",3"#[..]);
        assert_eq!(chunk.between(11, 12), &br#""x,y""#[..]);
        assert_eq!(chunk.between(10, 11), &br#"{"a":[1,2]}"#[..]);
        assert_eq!(chunk.between(12, 99), &b"3"[..]);
        assert_eq!(chunk.between(13, 99), &b""[..]);
        assert_eq!((chunk.boundary_after(10), chunk.boundary_after(12)), (12, 13));
    }

    #[test]
    fn a_chunk_of_bytes_is_cut_anywhere() {
        let header = Header { first: 5, requests: vec![request(3, 3), request(2, 2)], ..Header::default() };
        let chunk = Chunk::decode(&header.encode(&[b"abc", b"de"], false), false).unwrap();
        assert_eq!(chunk.between(6, 9), &b"bcd"[..]);
        assert_eq!(chunk.between(0, 10), &b"abcde"[..]);
    }

    #[test]
    fn what_is_no_chunk_is_refused() {
        let header = Header { requests: vec![request(3, 3)], ..Header::default() };
        let whole = header.encode(&[b"abc"], false);
        for bad in [&b""[..], b"\x02", &whole[..whole.len() - 1], &[&whole[..], b"x"].concat()] {
            assert!(Chunk::decode(&Bytes::copy_from_slice(bad), false).is_err());
        }
    }

    /// Bytes that were written stay readable.
    #[test]
    fn the_first_format_stays() {
        let numbered = Numbered { producer: "shop".to_owned(), epoch: 1, number: 300, digest: 5 };
        let requests = vec![Request { count: 1, bytes: 2, numbered: Some(numbered) }];
        let header = Header { first: 7, summed_up: 3, seq: Some("b".to_owned()), tag: 9, parts: 0, requests };
        let bytes = header.encode(&[b"{}"], true);
        assert_eq!(bytes, &b"\x01\x07\x03\x01\x01b\x09\x00\x01\x01\x02\x01\x04shop\x01\xac\x02\x05{}"[..]);
    }
}

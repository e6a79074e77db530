//! The key layout of streams. They are stored as ordinary keys under `streams/`.
//!
//! ```text
//!   streams/about/NAME                               the stream's metadata (`metadata.rs`)
//!   streams/data/NAME//ID/                           the liveness key, attached to the stream's lease
//!   streams/data/NAME//ID/POSITION                   a chunk of messages that ends at POSITION (`message_chunk.rs`)
//!   streams/data/NAME//ID/POSITIONc                  marks the stream as closed
//!   streams/parts/NAME//ID/TAG/NUMBER                a chunk too large for one transaction (`multipart_chunks.rs`)
//!   streams/producers/NAME//ID/PRODUCER              a producer's last sequence number (`producer_state.rs`)
//!   streams/numbers/NAME//ID/PRODUCER 0 EPOCH/BLOCK  digests of the producer's older requests
//!   streams/forks/NAME//ID/FORK//ID                  a fork that needs the data of this stream
//!   streams/ends/NAME//ID/                           the stream has an expiry in the future; attached to the lease
//! ```
//!
//! A chunk's key contains its end position. So one range read finds the chunk that contains a position, and the last
//! key gives the stream's length without reading its value. Each creation gets a new random ID, so the remains of a
//! deleted stream never mix with a new stream of the same name.

use bytes::Bytes;
use sequor_client::KeyRange;

use crate::streams::stream_name::StreamName;

/// The suffix of the key that marks a stream as closed.
const CLOSED: u8 = b'c';

/// The prefix of all keys that gateways write for streams.
pub(crate) const STREAMS_PREFIX: &str = "streams/";
/// The prefix of the keys that store [`StreamMetadata`](super::metadata::StreamMetadata).
pub(crate) const METADATA_PREFIX: &str = "streams/about/";
/// The prefix of the expiry keys. They are deleted with a stream's lease, which triggers the cleanup.
pub(crate) const EXPIRY_PREFIX: &str = "streams/ends/";

/// Returns the key that stores a stream's [`StreamMetadata`](super::metadata::StreamMetadata).
pub(crate) fn metadata(name: &StreamName) -> Bytes {
    format!("{METADATA_PREFIX}{name}").into()
}

/// Builds the keys of one stream. The stream is identified by its name and a random ID, which changes if the stream is
/// recreated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct StreamKeys {
    pub(crate) name: StreamName,
    pub(crate) id: u64,
}

impl StreamKeys {
    /// Returns whether these keys stand for the cluster's log or a topic, rather than an ordinary stream.
    pub(crate) fn is_log(&self) -> bool {
        self.name.is_log()
    }

    fn prefix(&self, what: &str) -> String {
        format!("streams/{what}/{}//{:016}/", self.name, self.id)
    }

    /// Returns the liveness key, which exists until the stream expires or is deleted.
    pub(crate) fn liveness_key(&self) -> Bytes {
        self.prefix("data").into()
    }

    /// Returns the expiry key, whose deletion signals that the stream has expired.
    pub(crate) fn expiry(&self) -> Bytes {
        self.prefix("ends").into()
    }

    /// Parses the stream from an expiry key.
    pub(crate) fn from_expiry_key(key: &[u8]) -> Option<Self> {
        let (name, id) = str::from_utf8(key).ok()?.strip_prefix(EXPIRY_PREFIX)?.split_once("//")?;
        Some(Self { name: StreamName::new(name).ok()?, id: id.strip_suffix('/')?.parse().ok()? })
    }

    /// Returns the range with the liveness key and all chunks.
    pub(crate) fn data(&self) -> KeyRange {
        KeyRange::prefix(self.prefix("data"))
    }

    /// Returns the key of the chunk that ends at position `end`.
    pub(crate) fn chunk(&self, end: u64) -> Bytes {
        format!("{}{end:016}", self.prefix("data")).into()
    }

    /// Returns the key that marks the stream as closed at position `end`.
    pub(crate) fn close_marker(&self, end: u64) -> Bytes {
        [&self.chunk(end)[..], &[CLOSED]].concat().into()
    }

    /// Returns the range with all chunks that end after `position`, and the close marker.
    pub(crate) fn chunks_after(&self, position: u64) -> KeyRange {
        self.after_key(&self.chunk(position))
    }

    /// Returns the range of data keys after the close marker at `end`.
    pub(crate) fn after_close_marker(&self, end: u64) -> KeyRange {
        self.after_key(&self.close_marker(end))
    }

    fn after_key(&self, key: &[u8]) -> KeyRange {
        let from = [key, &[0]].concat();
        match self.data() {
            KeyRange::Between { until, .. } => KeyRange::Between { from: from.into(), until },
            KeyRange::One(_) => unreachable!("a prefix is an interval"),
        }
    }

    /// Parses a key in [`StreamKeys::data`] into its end position and whether it is the close marker. Returns `None`
    /// for the liveness key.
    pub(crate) fn parse_data_key(&self, key: &[u8]) -> Option<(u64, bool)> {
        let end = key.strip_prefix(self.prefix("data").as_bytes())?;
        let (digits, closes) = match end.strip_suffix(&[CLOSED]) {
            Some(digits) => (digits, true),
            None => (end, false),
        };
        Some((str::from_utf8(digits).ok()?.parse().ok()?, closes))
    }

    /// Returns the key of one part of a large chunk.
    pub(crate) fn part(&self, tag: u64, number: u32) -> Bytes {
        format!("{}{tag:016x}/{number:04}", self.prefix("parts")).into()
    }

    /// Returns the range with all parts of one large chunk.
    pub(crate) fn parts_of(&self, tag: u64) -> KeyRange {
        KeyRange::prefix(format!("{}{tag:016x}/", self.prefix("parts")))
    }

    /// Returns the range with the parts of all large chunks.
    pub(crate) fn parts(&self) -> KeyRange {
        KeyRange::prefix(self.prefix("parts"))
    }

    /// Returns the key of a producer's state.
    pub(crate) fn producer(&self, producer: &str) -> Bytes {
        (self.prefix("producers") + producer).into()
    }

    /// Returns the range with the states of all producers.
    pub(crate) fn producers(&self) -> KeyRange {
        KeyRange::prefix(self.prefix("producers"))
    }

    /// Returns the key of one block of digests of a producer's older requests.
    pub(crate) fn digest_block(&self, producer: &str, epoch: u64, block: u64) -> Bytes {
        format!("{}{producer}\0{epoch:016}/{block:016}", self.prefix("numbers")).into()
    }

    /// Returns the range with all digest blocks.
    pub(crate) fn digest_blocks(&self) -> KeyRange {
        KeyRange::prefix(self.prefix("numbers"))
    }

    /// Returns the key that records that `fork` needs this stream's data.
    pub(crate) fn fork(&self, fork: &Self) -> Bytes {
        format!("{}{}//{:016}", self.prefix("forks"), fork.name, fork.id).into()
    }

    /// Returns the range with the references of all forks.
    pub(crate) fn forks(&self) -> KeyRange {
        KeyRange::prefix(self.prefix("forks"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_ranges_contain_the_right_keys() {
        let keys = StreamKeys { name: StreamName::new("chats/42").unwrap(), id: 7 };
        assert_eq!(keys.parse_data_key(&keys.chunk(5)), Some((5, false)));
        assert_eq!(keys.parse_data_key(&keys.close_marker(5)), Some((5, true)));
        assert_eq!(keys.parse_data_key(&keys.liveness_key()), None);
        assert_eq!(StreamKeys::from_expiry_key(&keys.expiry()), Some(keys.clone()));
        let after = keys.chunks_after(5);
        assert!(after.contains(&keys.close_marker(5)) && after.contains(&keys.chunk(6)));
        assert!(!after.contains(&keys.chunk(5)) && !after.contains(&keys.liveness_key()));
        assert!(!keys.after_close_marker(5).contains(&keys.close_marker(5)));
        let other = StreamKeys { name: StreamName::new("chats/42/a").unwrap(), id: 7 };
        assert!(!keys.data().contains(&other.chunk(1)), "streams do not mix");
    }
}

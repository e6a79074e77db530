//! Consecutive log entries, serialized as plain bytes outside of a data directory. A backup consists of such *log
//! slices*.
//!
//! ```text
//!   | entry | entry | … |     each as in a block (`entry.rs`), without padding
//! ```
//!
//! A log slice needs no checksum of its own. Its entries carry the chained checksum, which links them to each other and
//! to the preceding entry, so a log slice cannot be read at the wrong position.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::{
    Entry, EntryId, Index, ReadError,
    format::entry::{ENTRY_HEADER_BYTES, EntryHeader},
    log::entry_lookup::SegmentExtents,
};

/// A task that serializes a range of log entries into a log slice, for a backup. Like a
/// [`PrefetchTask`](crate::PrefetchTask), it can run on any thread, while the log is appended to or trimmed.
#[derive(Debug)]
pub struct SerializeEntriesTask {
    /// The id of the entry before the range, if the range starts at the log's first index. Otherwise that entry is read
    /// from disk.
    pub(crate) prev_entry: Option<EntryId>,
    pub(crate) extents: SegmentExtents,
    pub(crate) index_range: Range<Index>,
    pub(crate) bytes_max: usize,
}

impl SerializeEntriesTask {
    /// Reads as many entries as fit the size limit, but at least one if the range is not empty. Blocks on the disk.
    /// Returns the id of the entry before the first one, the index after the last one, and the serialized entries.
    ///
    /// # Errors
    /// Returns [`ReadError::Corrupt`] if an entry is corrupt, and [`ReadError::Io`] if it cannot be read.
    pub fn run(&self) -> Result<(EntryId, Index, Bytes), ReadError> {
        let first = self.index_range.start;
        let before = match self.prev_entry {
            Some(start) => start,
            None => self.extents.read(first - 1)?.1,
        };

        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in self.index_range.clone() {
            let (entry, _) = self.extents.read(index)?;
            bytes += entry.encoded_bytes();
            if bytes > self.bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok((before, first + entries.len() as u64, serialize_entries(before, &entries)))
    }
}

/// Serialized entries are corrupt, or do not continue the log at the expected position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid log data: expected entry {expected_index}, found {found}")]
pub struct SerializedEntriesError {
    /// Byte offset in the serialized data at which the expected entry should start.
    pub byte_offset: usize,
    /// The index of the entry that was expected.
    pub expected_index: u64,
    /// Description of what was found instead.
    pub found: String,
}

/// Serializes `entries`, which follow the position `before`.
fn serialize_entries(before: EntryId, entries: &[Entry]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(entries.iter().map(Entry::encoded_bytes).sum());
    let mut last = before;
    for entry in entries {
        last = last.successor(entry);
        EntryHeader::for_entry(entry, last.chained_crc).encode(&mut bytes);
        bytes.extend_from_slice(&entry.data);
    }
    bytes.freeze()
}

/// Decodes and verifies serialized entries, which must directly follow the entry `before`. Their payloads are zero-copy
/// slices of the input.
///
/// # Errors
/// Returns [`SerializedEntriesError`] if an entry is incomplete or malformed, or if its index, term or chained checksum
/// does not continue from the previous entry.
pub fn deserialize_entries(
    before: EntryId,
    serialized: &Bytes,
) -> Result<Vec<Entry>, SerializedEntriesError> {
    let mut entries = Vec::new();
    let mut last = before;
    let mut at = 0;
    while at < serialized.len() {
        let wrong = |found| SerializedEntriesError { byte_offset: at, expected_index: last.index + 1, found };
        let header = EntryHeader::decode(&serialized[at..]).ok_or_else(|| wrong("no entry".into()))?;
        let begin = at + ENTRY_HEADER_BYTES;
        let length = header.payload_bytes as usize;
        if length > serialized.len() - begin {
            return Err(wrong(format!("{length} bytes of data where {} are left", serialized.len() - begin)));
        }
        let EntryHeader { index, term, kind, chained_crc, .. } = header;
        if index != last.index + 1 || term < last.term {
            return Err(wrong(format!("entry {index} of term {term}")));
        }

        let entry = Entry { index, term, kind, data: serialized.slice(begin..begin + length) };
        let next = last.successor(&entry);
        if next.chained_crc != chained_crc {
            return Err(wrong(format!("checksum {chained_crc:#010x} instead of {:#010x}", next.chained_crc)));
        }

        last = next;
        at = begin + length;
        entries.push(entry);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EntryKind;

    const BEFORE: EntryId = EntryId { index: 7, term: 2, chained_crc: 99 };

    fn entry(index: u64, data: &'static [u8]) -> Entry {
        Entry { index, term: 3, kind: EntryKind::Normal, data: Bytes::from_static(data) }
    }

    #[test]
    fn extract_decodes_only_at_its_original_position() {
        let entries = vec![entry(8, b"eight"), entry(9, b""), entry(10, b"ten")];
        let serialized = serialize_entries(BEFORE, &entries);
        assert_eq!(deserialize_entries(BEFORE, &serialized), Ok(entries));
        assert_eq!(deserialize_entries(BEFORE, &Bytes::new()), Ok(Vec::new()));

        for other in [
            EntryId { index: 8, ..BEFORE },
            EntryId { chained_crc: 98, ..BEFORE },
            EntryId { term: 4, ..BEFORE },
        ] {
            assert_eq!(deserialize_entries(other, &serialized).unwrap_err().byte_offset, 0, "{other:?}");
        }
    }

    #[test]
    fn flipped_or_missing_bytes_are_detected() {
        let serialized = serialize_entries(BEFORE, &[entry(8, b"eight"), entry(9, b"nine")]);
        for at in 0..serialized.len() {
            let mut changed = serialized.to_vec();
            changed[at] ^= 1;
            assert!(deserialize_entries(BEFORE, &changed.into()).is_err(), "byte {at}");
        }

        let second = ENTRY_HEADER_BYTES + 5;
        for end in second + 1..serialized.len() {
            let error = deserialize_entries(BEFORE, &serialized.slice(..end)).unwrap_err();
            assert_eq!((error.byte_offset, error.expected_index), (second, 9), "cut at {end}");
        }
    }
}
